//! A partition with a `max_rate`, through retries, returns, redrives, changes of settings, restarts
//! and moves. It checks J13, and that a record goes out as soon as the rate allows.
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
use narad_core::leases::{LeaseTable, RateShare, Readiness, Settle};
use narad_core::meta::{Rate, RateUnit};

/// A token every [`TOKEN_MS`], and a burst of one.
const SHARE: RateShare = RateShare {
    rate: Rate {
        count: 2,
        per: RateUnit::Second,
    },
    partitions: 1,
    index: 0,
};
const TOKEN_MS: u64 = 500;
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
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let settings = Settings {
        rules: Rules {
            rate: Some(SHARE),
            ..Rules::without(off)
        },
        former_serves: true,
        ..Settings::default()
    };
    let partition = Partition::new(settings, 0);
    let mut first = Model {
        in_charge_since: partition.mono(Side::Owner),
        partition,
        leases: Vec::new(),
        started: Vec::new(),
        published: (Readiness::Empty, None),
    };
    (0..RECORDS).for_each(|record| first.partition.append(record));
    first.publish();
    search(&[first], bounds)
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
    leases: Vec<(Offset, Nonce)>,
    /// The deliveries that were not given back unread, in order.
    started: Vec<(MonoMs, Nonce)>,
    in_charge_since: MonoMs,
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

    /// If `rule` is off, replaces the bucket with one that was empty so long ago.
    fn replace_bucket_without(&mut self, rule: Mutation, age_ms: u64) {
        if self.partition.is_off(rule) {
            let then = MonoMs(self.now().0 - age_ms);
            self.table().set_rate(None, then);
            self.table().set_rate(Some(SHARE), then);
        }
    }

    fn redrive(&mut self) {
        let now = self.now();
        let hwm = Offset(self.partition.owner.copy.hwm);
        let grant = match self.partition.is_off(Mutation::RedriveSpends) {
            true => LeaseTable::grant_to_holder,
            false => LeaseTable::grant_for_redrive,
        };
        let offset = self.table().reserve_for_redrive(now, hwm, 1, true)[0].from;
        let lease = grant(
            self.table(),
            LeaseHolderHash::default(),
            offset,
            now,
            VISIBILITY_MS,
        );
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
            self.started.retain(|(_, of)| *of != nonce);
            self.replace_bucket_without(Mutation::LateReturnGivesToken, TOKEN_MS);
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> &Partition {
        &self.partition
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
        self.in_charge_since = self.now();
        match event {
            Event::Move if self.partition.is_off(Mutation::BothOwnersSpend) => {
                self.partition.undergo(Event::GiveUp)
            }
            Event::Ask(_) => self.replace_bucket_without(Mutation::HandoverKeepsTokens, TOKEN_MS),
            _ => self.replace_bucket_without(Mutation::OpeningFillsBucket, TOKEN_MS),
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
                    self.leases.push((offset, grant.nonce));
                    self.started.push((self.now(), grant.nonce));
                }
            }
            Action::Redrive => self.redrive(),
            Action::Settle(index, how) => self.settle(index, how),
            Action::Alter => {
                let now = self.now();
                self.table().set_rate(Some(SHARE), now);
                self.replace_bucket_without(Mutation::AlterFillsBucket, TOKEN_MS);
                self.replace_bucket_without(Mutation::AlterEmptiesBucket, 0);
            }
            Action::Tick => {
                self.partition.now.0 += TOKEN_MS / 2;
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
        let last = self.started.last().map_or(MonoMs(0), |(at, _)| *at);
        let idle_ms = self.now().since(last.max(self.in_charge_since));
        if idle_ms < TOKEN_MS || self.partition.owner.table.asking.is_some() {
            Ok(())
        } else if !self.partition.has_work(Side::Owner) {
            broken(
                Check::J13,
                format!("a record is held back after {idle_ms} ms"),
            )
        } else if self.published.0 != Readiness::Ready {
            broken(Check::WakeUp, "a token wakes nobody".into())
        } else {
            Ok(())
        }
    }
}
