//! Records with a due time, in every order, on two nodes whose clocks differ. J4 is checked at
//! every delivery, and J1 and J3 after every step.
//!
//! Invariants: the checks know a due time only from the producer, and look ahead only in a copy of
//! the model.

use crate::bound::{Bound, Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::delivery::Rules;
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{Event, Partition, START, Settings, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::defaults::{LEASES_MAX, RESTORED_LEASE_GRACE_MS};
use narad_core::ids::WallMs;
use narad_core::leases::Settle;
use std::collections::BTreeSet;

/// The time that a tick lets pass, and by which one trusted clock is ahead of the other.
const TICK_MS: u64 = 30_000;
/// How wrong a doubted clock may be: more than any delay of the model.
const LEAP_MS: i64 = 3_600_000;
const VISIBILITY_MS: u64 = 1_000;
/// The tick at which each record is due: the first is the latest, and the second is ready.
const DUE_TICKS: [Option<u64>; 3] = [Some(3), None, Some(2)];
/// Set in a record of a log that has lost its due time.
const STRIPPED: Record = 1 << 8;

/// The due time that the producer gives a record.
fn due(record: Record) -> Option<WallMs> {
    let ticks = (*DUE_TICKS.get(record as usize)?)?;
    Some(WallMs(START.0 + ticks * TICK_MS))
}

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "due times",
    models: &[
        ("restarts", &[(Produces, 1), (Consumes, 2), (Ticks, 2), (Saves, 1), (Restarts, 1)], explore),
        ("there and back", &[(Consumes, 2), (Ticks, 2), (Follows, 1), (Moves, 2)], explore),
        ("saved moves", &[(Consumes, 2), (Ticks, 2), (Restarts, 1), (Moves, 1)], explore),
        ("copies", &[(Produces, 1), (Consumes, 2), (Ticks, 2), (Follows, 1), (Promotions, 1), (Children, 1)], explore),
        ("adjustments", &[(Consumes, 1), (Ticks, 2), (Restarts, 1), (Moves, 1), (Adjustments, 1)], explore),
        ("doubts", &[(Consumes, 1), (Ticks, 2), (Restarts, 1), (Moves, 1), (Doubts, 1)], explore),
        ("leaps", &[(Produces, 1), (Consumes, 1), (Restarts, 1), (Moves, 1), (Leaps, 1)], explore),
        ("setbacks", &[(Produces, 1), (Consumes, 1), (Restarts, 1), (Moves, 1), (Setbacks, 1)], explore),
    ],
    rules: &[
        (Mutation::DueOnlyInTable, "restarts", Check::J4, "early"),
        (Mutation::ScheduledIsDone, "restarts", Check::J1, "without an ack"),
        (Mutation::NotDueWaitsAsRetry, "restarts", Check::J3, "held back"),
        (Mutation::DoubtedClockReleases, "doubts", Check::J4, "a doubted clock"),
        (Mutation::TableIgnoresClock, "doubts", Check::J3, "has not come"),
        (Mutation::SalvageLosesDueTime, "copies", Check::J4, "early"),
        (Mutation::ChildLosesDueTime, "copies", Check::J4, "early"),
    ],
};

/// Explores from two records, with one lease and with the usual bound.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let sets_clock = bounds
        .iter()
        .any(|(bound, _)| matches!(bound, Adjustments | Leaps | Setbacks));
    let firsts = [1, LEASES_MAX as u32].map(|max_leases| {
        let mut settings = Settings {
            rules: Rules::without(off),
            due_times: (0..3)
                .filter_map(|record| Some((record, due(record)?)))
                .collect(),
            reboots: true,
            ..Settings::default()
        };
        settings.rules.policy.max_leases = max_leases;

        let mut partition = Partition::new(settings, TICK_MS);
        (0..2).for_each(|record| partition.append(record));
        Model {
            partition,
            late_max_ms: if sets_clock { TICK_MS } else { 0 },
            next_record: 2,
            acked: BTreeSet::new(),
        }
    });

    search(&firsts, bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce,
    /// The consumer answers at once, or never.
    Consume(Option<Settle>),
    Tick,
    Salvage,
    /// Every record goes to a child on the other node, and the model goes on with the child's
    /// partition.
    FeedChild,
    Adjust,
    /// The owner's clock reads so many ms wrong from now on.
    Doubt(i64),
    SetRight,
}

#[derive(Clone, Hash)]
struct Model {
    partition: Partition,
    /// How long after its time a record may come.
    late_max_ms: u64,
    next_record: Record,
    acked: BTreeSet<Record>,
}

impl Model {
    fn pass_on(&mut self, records: Vec<Record>, strips: Mutation) {
        let mark = STRIPPED * Record::from(self.partition.is_off(strips));
        for record in records {
            self.partition.append(record | mark);
        }
    }

    /// Leases the next ready record, and returns whether there was one.
    fn consume(&mut self, how: Option<Settle>) -> Result<bool, Violation> {
        let delivered = self.partition.deliver(Side::Owner, 1, VISIBILITY_MS)?;
        for &(offset, record, grant) in &delivered {
            let record = record & !STRIPPED;
            self.check_delivery(record)?;
            if let Some(how) = how {
                assert!(self.partition.settle(offset, grant.nonce, how));
                self.acked.extend((how == Settle::Ack).then_some(record));
            }
        }
        Ok(!delivered.is_empty())
    }

    /// J4. The owner's clock is ahead of the true time by no more than two clocks differ.
    fn check_delivery(&self, record: Record) -> Result<(), Violation> {
        let skew = self.partition.skews[0];
        let now = self.partition.now.0 + skew.ahead_ms;
        let when = match due(record) {
            Some(_) if skew.wrong_ms.is_some() => "by a doubted clock".into(),
            Some(at) if at.0 > now => format!("{} ms early", at.0 - now),
            _ => return Ok(()),
        };
        broken(Check::J4, format!("record {record} comes {when}"))
    }

    /// The records of the log that nobody has acked, with their offsets.
    fn unacked(&self) -> impl Iterator<Item = (u64, Record)> {
        let all = self.partition.owner.copy.segments.iter();
        all.map(|(offset, record)| (offset, record & !STRIPPED))
            .filter(|(_, record)| !self.acked.contains(record))
    }

    /// Consumers get the ready records at once, and each of the others by `late_max_ms` after its
    /// time.
    fn check_progress(mut self) -> Result<(), Violation> {
        let late_max_ms = self.late_max_ms;
        self.partition.finish_handover();
        self.partition.now.0 += RESTORED_LEASE_GRACE_MS;
        self.work_off()?;
        if let Some((_, record)) = self.unacked().find(|(_, record)| due(*record).is_none()) {
            return broken(Check::J3, format!("the ready record {record} is held back"));
        }

        self.partition.skews[0].wrong_ms = None;
        let mut waiting: Vec<_> = self
            .unacked()
            .map(|(_, record)| (due(record), record))
            .collect();
        waiting.sort_unstable();
        for (at, record) in waiting {
            let latest = WallMs(at.unwrap_or_default().0 + late_max_ms);
            self.partition.now = self.partition.now.max(latest);
            self.work_off()?;
            if !self.acked.contains(&record) {
                let message =
                    format!("record {record} has not come {late_max_ms} ms after its time");
                return broken(Check::J3, message);
            }
        }
        Ok(())
    }

    fn work_off(&mut self) -> Result<(), Violation> {
        while self.consume(Some(Settle::Ack))? {}
        Ok(())
    }
}

impl Feature for Model {
    type Action = Action;
    const UNCOUNTED: &[Bound] = &[Failures];

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let nack = Settle::Nack { delay_ms: 0 };
        offers.add(Produces, [Produce]);
        offers.add(Ticks, [Tick]);
        offers.add(Children, [FeedChild]);
        offers.add(Adjustments, [Adjust]);
        offers.add(Consumes, [Some(Settle::Ack), Some(nack), None].map(Consume));
        let is_trusted = self.partition.skews[0].wrong_ms.is_none();
        for (cost, wrong_ms) in [(Doubts, 0), (Leaps, LEAP_MS), (Setbacks, -LEAP_MS)] {
            offers.add(cost, is_trusted.then_some(Doubt(wrong_ms)));
        }
        offers.free(SetRight, !is_trusted);
        offers.free(Salvage, !self.partition.unsalvaged.is_empty());
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        let skew = &mut self.partition.skews[0];
        match action {
            Action::Produce => {
                self.partition.append(self.next_record);
                self.next_record += 1;
            }
            Action::Consume(how) => return self.consume(how).map(drop),
            Action::Tick => self.partition.now.0 += TICK_MS,
            Action::Salvage => {
                let records = std::mem::take(&mut self.partition.unsalvaged);
                self.pass_on(records, Mutation::SalvageLosesDueTime);
            }
            Action::FeedChild => {
                let records = self.partition.begin_anew();
                self.acked.clear();
                self.pass_on(records, Mutation::ChildLosesDueTime);
            }
            Action::Adjust => skew.ahead_ms = TICK_MS - skew.ahead_ms,
            Action::Doubt(wrong_ms) => skew.wrong_ms = Some(wrong_ms),
            Action::SetRight => skew.wrong_ms = None,
        }
        Ok(())
    }

    /// J1 in this state, and J3 from it on.
    fn audit(&self) -> Result<(), Violation> {
        let owner = &self.partition.owner;
        match self.unacked().find(|(offset, _)| owner.is_done(*offset)) {
            Some((_, record)) => {
                broken(Check::J1, format!("record {record} is done without an ack"))
            }
            None => self.clone().check_progress(),
        }
    }
}
