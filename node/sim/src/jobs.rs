//! Delivery state alone, in every order, with J1 to J3 checked after every step: calls and answers
//! come late or twice, a former owner goes on serving, and a log may lose a record that it has
//! shown.
//!
//! Invariants: a consumer may settle its lease at any time, and at either owner.

use crate::bound::{Bound, Bound::*, Bounds};
use crate::check::{Check, Lease, Ledger, Violation};
use crate::delivery::Rules;
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{End, Event, Owner, Partition, Settings, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::leases::Settle;

/// Shorter than the grace after a start, so that the grace shows.
const VISIBILITY_MS: u64 = 3_000;
/// Longer than a lease, which is what a tick lets run out.
const DELAY_MS: u64 = 7_000;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "jobs",
    models: &[
        ("torn tails", &[(Consumes, 2), (Produces, 1), (Tears, 1), (Restarts, 1), (Saves, 1)], explore),
        ("restarts", &[(Consumes, 3), (Extensions, 1), (Ticks, 1), (Saves, 1), (Restarts, 1)], explore),
        ("long saves", &[(Consumes, 3), (Produces, 1), (Saves, 1), (Restarts, 1)], explore),
        ("reopenings", &[(Consumes, 3), (Extensions, 1), (Ticks, 1), (Saves, 1), (Reopenings, 1)], explore),
        ("shorter logs", &[(Consumes, 2), (Produces, 1), (Saves, 1), (Shortenings, 1), (Restarts, 1)], explore),
        ("reopenings in moves", &[(Consumes, 2), (Follows, 1), (Freezes, 1), (Reopenings, 1)], explore),
        ("sessions", &[(Consumes, 2), (Produces, 1), (Tears, 1), (Follows, 1), (Moves, 1)], explore),
        ("failures", &[(Consumes, 3), (Produces, 1), (Follows, 2), (Failures, 1)], explore),
        ("calls", &[(Consumes, 2), (Ticks, 1), (Follows, 2), (Mishaps, 1), (Moves, 1)], explore),
        ("handovers", &[(Consumes, 2), (Mishaps, 1), (Restarts, 1), (Failures, 1), (Moves, 1)], explore),
        ("saved handovers", &[(Consumes, 2), (Produces, 1), (Saves, 1), (Restarts, 1), (Moves, 1)], explore),
        ("there and back", &[(Consumes, 3), (Extensions, 1), (Ticks, 1), (Moves, 2)], explore),
    ],
    rules: &[
        (Mutation::UnlistedIsDone, "restarts", Check::J1, "nobody has acked"),
        (Mutation::NoGrace, "restarts", Check::J1, "second consumer"),
        (Mutation::NoncesRepeat, "restarts", Check::J1, "has ended"),
        (Mutation::AckWithAnyNonce, "restarts", Check::J1, "has ended"),
        (Mutation::WaitingCountsAsLease, "restarts", Check::J3, "held back"),
        (Mutation::JournalNotCut, "torn tails", Check::J1, "beyond"),
        (Mutation::JournalCutInMemory, "torn tails", Check::J3, "held back"),
        (Mutation::ReopeningForgets, "reopenings", Check::J1, "second consumer"),
        (Mutation::ReopeningForgets, "reopenings in moves", Check::J1, "second consumer"),
        (Mutation::ReopeningReadsJournal, "reopenings", Check::J1, "before its retry"),
        (Mutation::ReopeningGivesGrace, "reopenings", Check::J3, "held back"),
        (Mutation::ReopeningNotCut, "shorter logs", Check::J1, "beyond"),
        (Mutation::ReopeningSavesChanges, "shorter logs", Check::J1, "second consumer"),
        (Mutation::SavesOneUpdate, "long saves", Check::J1, "second consumer"),
        (Mutation::ServesAfterHandover, "there and back", Check::J2, "second consumer"),
        (Mutation::UncertainDelivered, "there and back", Check::J2, "second consumer"),
        (Mutation::UncertainLeasesStale, "there and back", Check::J2, "called stale"),
        (Mutation::LostAnswerNotRepeated, "calls", Check::J2, "second consumer"),
        (Mutation::LateAnswerApplied, "calls", Check::J2, "before its retry"),
        (Mutation::StandbyNotCut, "failures", Check::J1, "beyond"),
        (Mutation::StandbyOfOtherSession, "sessions", Check::J1, "nobody has acked"),
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    search(&[Model::new(2, off)], bounds)
}

/// Makes so many records wait for a retry through a stop and two moves, and then delivers the one
/// behind them.
///
/// # Errors
/// The first promise that is broken.
pub fn deliver_behind(waiting: Record) -> Result<(), Violation> {
    let mut model = Model::new(waiting + 1, None);
    for _ in 0..waiting {
        model.act(Action::Consume(Side::Owner))?;
        model.settle(Side::Owner, 0, Settle::Nack { delay_ms: 60_000 })?;
    }
    model.audit()?;
    for event in [Event::Restart(End::Stop), Event::Move, Event::Move] {
        model.undergo(event);
        model.partition.finish_handover();
        model.audit()?;
    }
    model.act(Action::Consume(Side::Owner))?;
    model.audit()
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce,
    Consume(Side),
    /// With the index of a lease.
    Settle(Side, usize, Settle),
    Tick,
}

#[derive(Clone, Hash)]
struct Model {
    partition: Partition,
    held: Vec<Lease>,
    next_record: Record,
}

impl Model {
    fn new(records: Record, off: Option<Mutation>) -> Self {
        let settings = Settings {
            rules: Rules::without(off),
            former_serves: true,
            ..Settings::default()
        };
        let mut partition = Partition::new(settings, 0);
        let mut ledger = Ledger::default();
        let Owner { epoch, table, .. } = &partition.owner;
        ledger.opened(*epoch, table, partition.mono(Side::Owner));
        partition.ledger = Some(ledger.into());
        (0..records).for_each(|record| partition.append(record));
        Self {
            partition,
            held: Vec::new(),
            next_record: records,
        }
    }

    fn ledger(&mut self) -> &mut Ledger {
        self.partition.ledger.as_mut().expect("there is a ledger")
    }

    fn settle(&mut self, side: Side, held: usize, how: Settle) -> Result<(), Violation> {
        let now = self.partition.mono(side);
        let lease = self.held[held];
        let owner = self.partition.at(side);
        // A frozen source leaves leases beyond its log to the next owner.
        if side == Side::Other && lease.offset.0 >= owner.copy.hwm {
            return Ok(());
        }
        let Some(is_valid) = owner.table.settle(lease.offset, lease.nonce, how, now) else {
            return Ok(());
        };
        if !matches!(how, Settle::Extend { .. }) {
            self.held.remove(held);
        }
        let epoch = owner.epoch;
        self.ledger().settled(epoch, lease, how, is_valid, now)
    }
}

impl Feature for Model {
    type Action = Action;
    const UNCOUNTED: &[Bound] = &[Promotions];

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn allows(&self, event: Event) -> bool {
        event != Event::Restart(End::LostJournal)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        offers.add(Produces, [Action::Produce]);
        offers.add(Ticks, [Action::Tick]);
        let delay_ms = DELAY_MS;
        let visibility_ms = DELAY_MS;
        for (side, _) in self.partition.owners() {
            let has_work = self.partition.has_work(side);
            offers.add(Consumes, has_work.then_some(Action::Consume(side)));
            for lease in 0..self.held.len() {
                let settle = |how| Action::Settle(side, lease, how);
                offers.free(settle(Settle::Ack), true);
                offers.free(settle(Settle::Nack { delay_ms }), true);
                offers.add(Extensions, [settle(Settle::Extend { visibility_ms })]);
            }
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce => {
                self.partition.append(self.next_record);
                self.next_record += 1;
            }
            Action::Consume(side) => {
                let (offset, record, grant) = self.partition.deliver(side, 1, VISIBILITY_MS)?[0];
                let epoch = self.partition.at(side).epoch;
                let lease = self.ledger().granted(epoch, offset, record, grant);
                self.held.push(lease);
            }
            Action::Settle(side, lease, how) => self.settle(side, lease, how)?,
            Action::Tick => self.partition.now.0 += VISIBILITY_MS,
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let ledger = self.partition.ledger.as_ref().expect("there is a ledger");
        for (side, Owner { epoch, copy, table }) in self.partition.owners() {
            ledger.audit(*epoch, table, copy, |_| false, self.partition.mono(side))?;
        }
        Ok(())
    }
}
