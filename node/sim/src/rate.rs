//! A partition with a `max_rate`, through retries, returns, redrives, changes of settings, restarts
//! and moves. It checks J13, and that a record goes out as soon as the rate and the partition's
//! window allow, and no sooner.
//!
//! Invariants: the checks go by the times of the deliveries alone, on both owners together.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::delivery::Rules;
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, Settings, Side, Way};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::consumers::LeaseHolderHash;
use narad_core::ids::{MonoMs, Nonce, Offset};
use narad_core::leases::{LeaseTable, Purpose, RateShare, Readiness, ReserveRequest, Settle};
use narad_core::meta::{Rate, RateUnit};

/// Each of the topic's partitions gets a token every [`TOKEN_MS`], and has a burst of one.
const RATE: Rate = Rate {
    count: 4,
    per: RateUnit::Second,
};
/// A single partition would have no window.
const PARTITIONS: u32 = 2;
const TOKEN_MS: u64 = 500;
/// Time passes in these steps, and each begins the window of the next partition.
const TICK_MS: u64 = TOKEN_MS / PARTITIONS as u64;
/// After so long, an empty bucket has a token whose window has come.
const DUE_MS: u64 = TOKEN_MS + TICK_MS;
/// No lease runs out in a model.
const VISIBILITY_MS: u64 = 60_000;
/// More than any model takes, so that there is always a backlog.
const RECORDS: u32 = 4;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "rate",
    models: &[
        ("returns", &[(Consumes, 3), (Verdicts, 2), (Ticks, 5)], explore),
        ("operators", &[(Consumes, 2), (Verdicts, 1), (Ticks, 4), (Redrives, 1), (Alters, 1)], explore),
        ("restarts", &[(Consumes, 3), (Verdicts, 1), (Ticks, 4), (Restarts, 1)], explore),
        ("moves", &[(Consumes, 3), (Produces, 1), (Ticks, 4), (Moves, 1)], explore),
    ],
    rules: &[
        (Mutation::OpeningFillsBucket, "restarts", Check::J13, "deliveries in"),
        (Mutation::AlterFillsBucket, "operators", Check::J13, "deliveries in"),
        (Mutation::AlterEmptiesBucket, "operators", Check::J13, "held back"),
        (Mutation::BothOwnersSpend, "moves", Check::J13, "deliveries in"),
        (Mutation::HandoverKeepsTokens, "moves", Check::J13, "deliveries in"),
        (Mutation::UnreadKeepsToken, "returns", Check::J13, "held back"),
        (Mutation::LateReturnGivesToken, "returns", Check::J13, "deliveries in"),
        (Mutation::NoTimerForToken, "returns", Check::WakeUp, "wakes nobody"),
        (Mutation::RedriveSpends, "operators", Check::J13, "held back"),
        (Mutation::TokenIgnoresWindow, "returns", Check::J13, "before its window"),
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let firsts = Vec::from_iter((0..PARTITIONS).map(|index| first_state(index, off)));
    search(&firsts, bounds)
}

fn first_state(index: u32, off: Option<Mutation>) -> Model {
    let mut share = RateShare {
        rate: RATE,
        partitions: PARTITIONS,
        index,
    };
    if off == Some(Mutation::TokenIgnoresWindow) {
        share.rate.count /= PARTITIONS;
        share.partitions = 1;
    }

    let settings = Settings {
        rules: Rules {
            rate: Some(share),
            ..Rules::without(off)
        },
        former_serves: true,
        ..Settings::default()
    };
    let partition = Partition::new(settings, 0);

    let mut first = Model {
        share,
        checks_window: matches!(off, None | Some(Mutation::TokenIgnoresWindow)),
        emptied_at: partition.mono(Side::Owner),
        partition,
        leases: Vec::new(),
        started: Vec::new(),
        published: (Readiness::Empty, None),
    };
    (0..RECORDS).for_each(|record| first.partition.append(record));
    first.publish();
    first
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce,
    Consume(Side),
    Redrive,
    /// With the index of a lease.
    Settle(usize, Settle),
    /// Another setting of the topic is changed.
    Alter,
    Tick,
}

#[derive(Clone, Hash)]
struct Model {
    partition: Partition,
    share: RateShare,
    /// Off under the other mutations, so that a surplus token must show as an excess of the rate.
    checks_window: bool,
    leases: Vec<(Offset, Nonce)>,
    /// The deliveries that were not given back unread, in order.
    started: Vec<(MonoMs, Nonce)>,
    /// When the bucket was last emptied other than by a delivery in `started`.
    emptied_at: MonoMs,
    /// What the owner has told parked consumers, and its timer.
    published: (Readiness, Option<MonoMs>),
}

impl Model {
    fn now(&self) -> MonoMs {
        self.partition.mono(Side::Owner)
    }

    fn table(&mut self) -> &mut LeaseTable {
        &mut self.partition.owner.table.leases
    }

    fn publish(&mut self) {
        let now = self.now();
        let hwm = Offset(self.partition.owner.copy.hwm);
        self.published = self.table().readiness(hwm, || now);
    }

    /// When the next token is complete, or the start of the partition's next window after that.
    fn token_due_at(&self) -> MonoMs {
        let last = self.started.last().map_or(MonoMs(0), |(at, _)| *at);
        let complete_at = last.max(self.emptied_at).plus_ms(TOKEN_MS);

        let wall_ms = self.partition.now.0 + complete_at.0 - self.now().0;
        let window_ms = u64::from(self.share.index) * TICK_MS;
        complete_at.plus_ms((TOKEN_MS + window_ms - wall_ms % TOKEN_MS) % TOKEN_MS)
    }

    /// Takes a delivery that was given back unread off the count.
    fn undo_delivery(&mut self, nonce: Nonce) {
        let Some(place) = self.started.iter().position(|(_, of)| *of == nonce) else {
            return;
        };
        let (started_at, _) = self.started.remove(place);

        // A bucket that has filled meanwhile has no room for the token, and the token in it still
        // waits for its window.
        if self.now().since(started_at) >= TOKEN_MS {
            self.emptied_at = self.emptied_at.max(started_at);
        }
    }

    /// If `rule` is off, replaces the bucket with one that was empty so long ago.
    fn replace_bucket_without(&mut self, rule: Mutation, age_ms: u64) {
        if self.partition.is_off(rule) {
            let then = MonoMs(self.now().0 - age_ms);
            let share = self.share;
            self.table().set_rate(None, then);
            self.table().set_rate(Some(share), then);
        }
    }

    fn redrive(&mut self) {
        let now = self.now();
        let hwm = Offset(self.partition.owner.copy.hwm);
        let is_redrive = !self.partition.is_off(Mutation::RedriveSpends);
        let request = ReserveRequest {
            purpose: Purpose::Redrive,
            ..ReserveRequest::new(now, hwm, 1)
        };
        let offset = self.table().reserve(request)[0].from;
        let holder = LeaseHolderHash::default();
        let lease = self
            .table()
            .grant_to_holder(holder, offset, now, VISIBILITY_MS, is_redrive);
        self.leases.extend(lease.map(|lease| (offset, lease.nonce)));
    }

    fn settle(&mut self, index: usize, how: Settle) {
        let (offset, nonce) = self.leases.remove(index);
        let is_unread = how == Settle::Undeliver;
        let how = match is_unread && self.partition.is_off(Mutation::UnreadKeepsToken) {
            true => Settle::Postpone { delay_ms: 0 },
            false => how,
        };
        if self.partition.settle(offset, nonce, how) && is_unread {
            self.undo_delivery(nonce);
            self.replace_bucket_without(Mutation::LateReturnGivesToken, DUE_MS);
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    /// J13 does not hold for a move that is not answered.
    fn allows(&self, event: Event) -> bool {
        matches!(
            event,
            Event::Restart(End::Stop | End::Crash) | Event::Move | Event::Ask(Way::Ok)
        )
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        match event {
            Event::Move if self.partition.is_off(Mutation::BothOwnersSpend) => {
                self.partition.undergo(Event::GiveUp)
            }
            Event::Ask(_) => self.replace_bucket_without(Mutation::HandoverKeepsTokens, DUE_MS),
            _ => self.replace_bucket_without(Mutation::OpeningFillsBucket, DUE_MS),
        }

        // Until the handover, it is the former owner's bucket that counts.
        if self.partition.owner.table.pending_handover.is_none() {
            self.emptied_at = self.now();
        }
        self.publish();
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        offers.add(Produces, [Action::Produce]);
        offers.add(Ticks, [Action::Tick]);
        offers.add(Alters, [Action::Alter]);
        offers.add(Redrives, [Action::Redrive]);
        offers.add(
            Consumes,
            self.partition
                .owners()
                .map(|(side, _)| Action::Consume(side)),
        );
        for how in [Settle::Undeliver, Settle::Nack { delay_ms: 0 }] {
            offers.add(
                Verdicts,
                (0..self.leases.len()).map(|index| Action::Settle(index, how)),
            );
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce => self.partition.append(RECORDS),
            Action::Consume(side) => {
                for (offset, _, grant) in self.partition.deliver(side, 2, VISIBILITY_MS)? {
                    if self.checks_window && self.now() < self.token_due_at() {
                        return broken(Check::J13, "a delivery before its window".into());
                    }
                    self.leases.push((offset, grant.nonce));
                    self.started.push((self.now(), grant.nonce));
                }
            }
            Action::Redrive => self.redrive(),
            Action::Settle(index, how) => self.settle(index, how),
            Action::Alter => {
                let now = self.now();
                let share = self.share;
                self.table().set_rate(Some(share), now);
                self.replace_bucket_without(Mutation::AlterFillsBucket, DUE_MS);
                self.replace_bucket_without(Mutation::AlterEmptiesBucket, 0);
            }
            Action::Tick => {
                self.partition.now.0 += TICK_MS;
                let is_due = self.published.1.is_some_and(|at| at <= self.now());
                if !is_due || self.partition.is_off(Mutation::NoTimerForToken) {
                    return Ok(());
                }
            }
        }
        self.publish();
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for pair in self.started.windows(2) {
            if let apart_ms @ ..TOKEN_MS = pair[1].0.since(pair[0].0) {
                return broken(Check::J13, format!("two deliveries in {apart_ms} ms"));
            }
        }

        let due_at = self.token_due_at();
        if self.now() < due_at || self.partition.owner.table.pending_handover.is_some() {
            Ok(())
        } else if !self.partition.has_work(Side::Owner) {
            broken(
                Check::J13,
                format!(
                    "a record is held back {} ms after its token",
                    self.now().since(due_at)
                ),
            )
        } else if self.published.0 != Readiness::Ready {
            broken(Check::WakeUp, "a token wakes nobody".into())
        } else {
            Ok(())
        }
    }
}
