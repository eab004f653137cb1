//! Every order of polls, failures, returns and deaths of a worker that fetches ahead, over the real
//! lease table (J14).
//!
//! A record loses at most one delivery without being started, and starts at least twice before it
//! is exhausted. A record that runs alone has no company.

use crate::search::assert_holds;
use narad_core::ids::{MonoMs, Nonce, Offset};
use narad_core::leases::{DeliveryPolicy, GrantedLease, LeaseTable, ReserveRequest, Settle};
use narad_sim::hash::Hash128;
use narad_sim::search::explore_by;
use std::collections::VecDeque;

const RECORDS: usize = 3;
const HWM: Offset = Offset(RECORDS as u64);
const NOW: MonoMs = MonoMs(1);
const LATER: MonoMs = MonoMs(2);
/// Each delivery has a nonce of its own, so polls have to be bounded.
const POLLS_MAX: u8 = 6;

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Mutation {
    /// The window is filled as slots are.
    RetriesComeAhead,
    /// The window does not look at `max_deliveries`.
    LastDeliveriesComeAhead,
}

#[derive(Clone, Debug, Hash)]
struct World {
    off: Option<Mutation>,
    table: LeaseTable,
    /// The worker's records. It has one slot, in which the first runs.
    held: VecDeque<(Offset, Nonce)>,
    polls: u8,
    starts: [u32; RECORDS],
    found: Option<&'static str>,
}

impl World {
    fn poll(&mut self) {
        if !self.held.is_empty() {
            return;
        }
        self.polls += 1;

        let policy = self.table.policy();
        let mut runs = self.table.reserve_for_delivery(LATER, HWM, 1, true);
        if self.off == Some(Mutation::RetriesComeAhead) {
            runs.extend(self.table.reserve_for_delivery(LATER, HWM, 2, false));
        } else {
            let is_blind = self.off == Some(Mutation::LastDeliveriesComeAhead);
            self.table.set_policy(DeliveryPolicy {
                max_deliveries: policy.max_deliveries.filter(|_| !is_blind),
                ..policy
            });
            self.table
                .reserve_ahead(&mut runs, ReserveRequest::new(LATER, HWM, 2));
            self.table.set_policy(policy);
        }

        let offsets = Vec::from_iter(runs.iter().flat_map(|run| run.from.0..run.to.0));
        for offset in offsets.iter().copied().map(Offset) {
            let grant = self.table.grant(offset, NOW, 1).unwrap();
            self.check(offset, grant, offsets.len());
            self.held.push_back((offset, grant.nonce));
        }
        self.start_next();
    }

    fn check(&mut self, offset: Offset, grant: GrantedLease, records: usize) {
        let starts = self.starts[offset.0 as usize];
        let max_deliveries = self.table.policy().max_deliveries.unwrap();
        let is_ahead = !self.held.is_empty();

        if grant.deliveries > starts + 2 {
            self.found = Some("loses two deliveries");
        } else if is_ahead && starts + max_deliveries - grant.deliveries < 2 {
            self.found = Some("could be exhausted with fewer than two starts");
        } else if grant.alone && records > 1 {
            self.found = Some("is not alone");
        }
    }

    fn start_next(&mut self) {
        if let Some((offset, _)) = self.held.front() {
            self.starts[offset.0 as usize] += 1;
        }
    }

    fn finish(&mut self, how: Settle) {
        if let Some((offset, nonce)) = self.held.pop_front() {
            self.table.settle(offset, nonce, how, NOW).unwrap();
            self.start_next();
        }
    }

    fn give_back(&mut self) {
        let how = Settle::Undeliver;
        for (offset, nonce) in self.held.split_off(self.held.len().min(1)) {
            self.table.settle(offset, nonce, how, NOW).unwrap();
        }
    }

    fn kill(&mut self) {
        self.held.clear();
        self.table.expire(LATER);
    }
}

const ACTIONS: [fn(&mut World); 5] = [
    World::poll,
    |world| world.finish(Settle::Ack),
    |world| world.finish(Settle::Nack { delay_ms: 0 }),
    World::give_back,
    World::kill,
];

/// Looks for the `wanted` violation, or for any. A mutation may cause others before its own.
fn explore(
    max_deliveries: u32,
    off: Option<Mutation>,
    wanted: Option<&str>,
) -> Result<usize, String> {
    let mut first = World {
        off,
        table: LeaseTable::new(Offset(0), Nonce(0)),
        held: VecDeque::new(),
        polls: 0,
        starts: [0; RECORDS],
        found: None,
    };
    first.table.set_policy(DeliveryPolicy {
        max_deliveries: Some(max_deliveries),
        ..DeliveryPolicy::default()
    });

    let next = |world: &World| {
        if world.found.is_some() || world.polls >= POLLS_MAX {
            return Vec::new();
        }

        Vec::from(ACTIONS.map(|action| {
            let mut next = world.clone();
            action(&mut next);
            next
        }))
    };

    explore_by(Hash128::of, first, next, |world| {
        world
            .found
            .filter(|found| wanted.is_none_or(|wanted| wanted == *found))
    })
}

#[test]
fn fetching_ahead_costs_a_record_one_delivery_at_most_and_each_rule_is_needed() {
    for max_deliveries in 1..=5 {
        let name = format!("fetching ahead, {max_deliveries} deliveries");
        assert_holds(&name, explore(max_deliveries, None, None));
    }

    for (max_deliveries, off, expected) in [
        (5, Mutation::RetriesComeAhead, "loses two deliveries"),
        (
            2,
            Mutation::LastDeliveriesComeAhead,
            "could be exhausted with fewer than two starts",
        ),
    ] {
        assert!(
            explore(max_deliveries, Some(off), Some(expected)).is_err(),
            "{off:?}"
        );
    }
}
