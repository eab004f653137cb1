//! Every order of deliveries, failures, restarts and changes of the dead-letter topic, over the
//! real lease table.
//!
//! In each state no record is lost. From each state consumers get every record that is not spent,
//! with or without a dead-letter topic, and once there is one every record ends acked or in it. A
//! queue of SQS takes a late ack until a consumer has asked again.

use crate::search::assert_holds;
use narad_core::ids::{MonoMs, Nonce, Offset};
use narad_core::leases::{DeliveryPolicy, LeaseTable, Settle};
use narad_sim::hash::Hash128;
use narad_sim::search::explore_by;
use std::collections::{BTreeMap, BTreeSet};

const HWM: Offset = Offset(4);
const NOW: MonoMs = MonoMs(1);
/// Deliveries in a run. Each has a nonce of its own, so they have to be bounded. A queue has more
/// actions, and two fewer.
const DELIVERIES_MAX: u8 = 6;

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Mutation {
    SkippedWithoutTopic,
    SkippedBeforeDurable,
    SpentOnlyWithTopic,
    /// A new limit does not reach the records that wait.
    SpentStay,
    /// A queue spends a message as soon as its last lease has run out.
    SpentWithoutReceive,
}

#[derive(Clone, Debug, Hash)]
struct World {
    off: Option<Mutation>,
    table: LeaseTable,
    is_queue: bool,
    /// The lease that has run out since a consumer last asked.
    lapsed: Option<(Offset, Nonce)>,
    has_topic: bool,
    max_deliveries: u32,
    deliveries: u8,
    /// Deliveries of each record since the last restart.
    counts: BTreeMap<Offset, u32>,
    /// Acked, or durable in the dead-letter topic.
    safe: BTreeSet<Offset>,
}

impl World {
    fn set_policy(&mut self) {
        let knows = self.has_topic || self.off != Some(Mutation::SpentOnlyWithTopic);
        if self.off != Some(Mutation::SpentStay) || self.table.tracked_job_count() == 0 {
            self.table.set_policy(DeliveryPolicy {
                max_leases: 1,
                max_deliveries: knows.then_some(self.max_deliveries),
                exhausted_on_receive: self.is_queue
                    && self.off != Some(Mutation::SpentWithoutReceive),
                ..DeliveryPolicy::default()
            });
        }
    }

    /// A restart that loses every count.
    fn restart(&mut self) {
        let acked = self.table.acked_ranges();
        self.table = LeaseTable::new(self.table.ack_frontier(), Nonce(0));
        acked.iter().for_each(|range| self.table.mark_done(*range));
        self.counts.clear();
        self.lapsed = None;
    }

    fn dead_letters(&mut self, durable: bool) {
        let is_off = |mutation| self.off == Some(mutation);
        if !self.has_topic && !is_off(Mutation::SkippedWithoutTopic) {
            return;
        }
        for run in self.table.reserve_for_dead_letter(NOW, 2) {
            if durable && self.has_topic {
                self.safe.extend((run.from.0..run.to.0).map(Offset));
            }
            if durable || is_off(Mutation::SkippedBeforeDurable) {
                self.table.mark_done(run);
            }
        }
    }

    /// Without a word from its consumer, the lease runs out.
    fn deliver(&mut self, how: Option<Settle>) {
        self.lapsed = None;
        let runs = self.table.reserve_for_delivery(NOW, HWM, 1, true);
        let Some(offset) = runs.first().map(|run| run.from) else {
            return;
        };
        let nonce = self.table.grant(offset, MonoMs(0), 1).unwrap().nonce;
        self.deliveries += 1;
        *self.counts.entry(offset).or_default() += 1;
        let Some(how) = how else {
            self.lapsed = self.is_queue.then_some((offset, nonce));
            self.table.expire(NOW);
            return;
        };
        self.table.settle(offset, nonce, how, NOW).unwrap();
        if how == Settle::Ack {
            self.safe.insert(offset);
        }
    }

    fn work_off(&mut self) {
        for _ in 0..2 * HWM.0 {
            self.dead_letters(true);
            self.deliver(Some(Settle::Ack));
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let ranges = self.table.acked_ranges();
        let ahead = ranges.iter().flat_map(|run| run.from.0..run.to.0);
        let mut passed = (0..self.table.ack_frontier().0).chain(ahead);
        if passed.any(|at| !self.safe.contains(&Offset(at))) {
            return Err("lost");
        }

        if let Some((offset, nonce)) = self.lapsed
            && self
                .table
                .clone()
                .settle(offset, nonce, Settle::Ack, NOW)
                .is_err()
        {
            return Err("a late ack is refused");
        }

        let is_spent = |at: &Offset| self.counts.get(at) >= Some(&self.max_deliveries);
        let mut later = self.clone();
        later.work_off();
        for at in (0..HWM.0).map(Offset) {
            if is_spent(&at) && later.counts[&at] > self.counts[&at] {
                return Err("delivered too often");
            } else if !is_spent(&at) && !later.safe.contains(&at) {
                return Err("blocked");
            }
        }

        later.has_topic = true;
        later.set_policy();
        later.work_off();
        if later.table.ack_frontier() != HWM {
            return Err("never healed");
        }
        Ok(())
    }
}

const ACTIONS: [fn(&mut World); 8] = [
    |world| world.deliver(Some(Settle::Ack)),
    |world| world.deliver(Some(Settle::Nack { delay_ms: 0 })),
    |world| world.deliver((!world.is_queue).then_some(Settle::Ack)),
    |world| world.dead_letters(true),
    |world| world.dead_letters(false),
    |world| world.has_topic = !world.has_topic,
    |world| world.max_deliveries = 3 - world.max_deliveries,
    World::restart,
];

/// Looks for the `wanted` violation, or for any. A mutation may cause others before its own.
fn explore(is_queue: bool, off: Option<Mutation>, wanted: Option<&str>) -> Result<usize, String> {
    let mut first = World {
        off,
        table: LeaseTable::new(Offset(0), Nonce(0)),
        is_queue,
        lapsed: None,
        has_topic: true,
        max_deliveries: 1,
        deliveries: 0,
        counts: BTreeMap::new(),
        safe: BTreeSet::new(),
    };
    first.set_policy();

    let deliveries_max = DELIVERIES_MAX - 2 * u8::from(is_queue);
    let next = |world: &World| {
        let successors = ACTIONS.iter().map(|action| {
            let mut next = world.clone();
            action(&mut next);
            next.set_policy();
            next
        });
        Vec::from_iter(successors.filter(|next| next.deliveries <= deliveries_max))
    };

    explore_by(Hash128::of, first, next, |world| {
        let found = world.check().err();
        found.filter(|found| wanted.is_none_or(|wanted| wanted == *found))
    })
}

#[test]
fn spent_records_are_kept_block_nothing_and_heal_and_each_rule_is_needed() {
    assert_holds("spent records", explore(false, None, None));

    for (off, expected) in [
        (Mutation::SkippedWithoutTopic, "lost"),
        (Mutation::SkippedBeforeDurable, "lost"),
        (Mutation::SpentOnlyWithTopic, "delivered too often"),
        (Mutation::SpentStay, "blocked"),
    ] {
        let found = explore(false, Some(off), Some(expected));
        assert!(found.is_err(), "{off:?}");
    }
}

#[test]
fn a_queue_takes_a_late_ack_until_a_consumer_asks_again() {
    assert_holds("spent messages", explore(true, None, None));

    let off = Some(Mutation::SpentWithoutReceive);
    assert!(explore(true, off, Some("a late ack is refused")).is_err());
}
