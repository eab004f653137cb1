//! Every order of deliveries, failures, restarts and changes of the dead-letter topic, over the real lease table.
//!
//! In each state no record is lost. From each state consumers get every record that is not spent, with or without a
//! dead-letter topic, and once there is one every record ends acked or in it.

use narad_core::ids::{MonoMs, Nonce, Offset};
use narad_core::leases::LeaseTable;
use narad_sim::hash::Hash128;
use std::collections::BTreeSet;

const HWM: Offset = Offset(4);
const NOW: MonoMs = MonoMs(0);
/// Deliveries in a run. Each has a nonce of its own, so they have to be bounded.
const DELIVERIES_MAX: u8 = 6;

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Mutation {
    RetiredWithoutTopic,
    RetiredBeforeDurable,
    NeverParked,
    ParkedStay,
}

#[derive(Clone, Hash)]
struct World {
    off: Option<Mutation>,
    table: LeaseTable,
    has_topic: bool,
    max_deliveries: u32,
    deliveries: u8,
    has_parked: bool,
    /// Delivered since the last restart.
    seen: BTreeSet<Offset>,
    /// Acked, or durable in the dead-letter topic.
    safe: BTreeSet<Offset>,
}

impl World {
    fn restart(&mut self) {
        self.table =
            LeaseTable::new(self.table.frontier(), Nonce(0)).with_acked(&self.table.acked_ranges());
        self.table.set_bounds(1, 1);
        self.seen.clone_from(&self.safe);
        self.has_parked = false;
    }

    /// What a shard does before it delivers.
    fn dead_letters(&mut self, durable: bool) {
        let is_off = |mutation| self.off == Some(mutation);
        if !self.has_topic && !is_off(Mutation::RetiredWithoutTopic) {
            if !is_off(Mutation::NeverParked) {
                self.table.park_spent(NOW, self.max_deliveries);
                self.has_parked = true;
            }
            return;
        }
        if self.has_parked && is_off(Mutation::ParkedStay) {
            return;
        }
        for offset in self.table.take_spent(NOW, 2, self.max_deliveries) {
            if durable && self.has_topic {
                self.safe.insert(offset);
            }
            if durable || is_off(Mutation::RetiredBeforeDurable) {
                self.table.retire(offset);
            } else {
                self.table.give_back(offset, NOW);
            }
        }
    }

    fn deliver(&mut self, ack: bool) {
        let runs = self.table.take(NOW, HWM, 1, Some(self.max_deliveries));
        let Some(offset) = runs.first().map(|run| run.from) else {
            return;
        };
        let nonce = self.table.grant(offset, NOW, 1).unwrap().nonce;
        self.deliveries += 1;
        self.seen.insert(offset);
        if ack {
            self.table.ack(offset, nonce, NOW).unwrap();
            self.safe.insert(offset);
        } else {
            self.table.nack(offset, nonce, NOW, 0).unwrap();
        }
    }

    fn work_off(&mut self) {
        for _ in 0..2 * HWM.0 {
            self.dead_letters(true);
            self.deliver(true);
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let ranges = self.table.acked_ranges();
        let ahead = ranges.iter().flat_map(|run| run.from.0..run.to.0);
        let mut passed = (0..self.table.frontier().0).chain(ahead);
        if passed.any(|at| !self.safe.contains(&Offset(at))) {
            return Err("lost");
        }
        let mut later = self.clone();
        later.work_off();
        if later.seen.len() as u64 != HWM.0 {
            return Err("blocked");
        }
        later.has_topic = true;
        later.work_off();
        if later.table.frontier() != HWM {
            return Err("never healed");
        }
        Ok(())
    }
}

const ACTIONS: [fn(&mut World); 7] = [
    |world| world.deliver(true),
    |world| world.deliver(false),
    |world| world.dead_letters(true),
    |world| world.dead_letters(false),
    |world| world.has_topic = !world.has_topic,
    |world| world.max_deliveries = 3 - world.max_deliveries,
    World::restart,
];

/// The number of states, and everything that is wrong in one of them.
fn explore(off: Option<Mutation>) -> (usize, BTreeSet<&'static str>) {
    let mut first = World {
        off,
        table: LeaseTable::new(Offset(0), Nonce(0)),
        has_topic: true,
        max_deliveries: 1,
        deliveries: 0,
        has_parked: false,
        seen: BTreeSet::new(),
        safe: BTreeSet::new(),
    };
    first.restart();
    let (mut known, mut found, mut open) = (BTreeSet::new(), BTreeSet::new(), vec![first]);
    while let Some(world) = open.pop() {
        if world.deliveries > DELIVERIES_MAX || !known.insert(Hash128::of(&world)) {
            continue;
        }
        found.extend(world.check().err());
        open.extend(ACTIONS.map(|action| {
            let mut next = world.clone();
            action(&mut next);
            next
        }));
    }
    (known.len(), found)
}

#[test]
fn spent_records_are_kept_block_nothing_and_heal_and_each_rule_is_needed() {
    let (states, found) = explore(None);
    narad_sim::report::say(&format!("spent records: {states} states"));
    assert!(found.is_empty(), "{found:?}");
    for (off, what) in [
        (Mutation::RetiredWithoutTopic, "lost"),
        (Mutation::RetiredBeforeDurable, "lost"),
        (Mutation::NeverParked, "blocked"),
        (Mutation::ParkedStay, "never healed"),
    ] {
        assert!(explore(Some(off)).1.contains(what), "{off:?}");
    }
}
