//! A busy key and a quiet one share a fair topic, through a crash or a move. It checks J17: a key
//! without leases waits for at most one delivery of the other, and no key passes its bound. It
//! also checks that a job which is not due takes no memory in the index, and still runs later.
//!
//! Invariants: the checks know the keys only from the producers, and the leases from the consumers.

use crate::hash::Hash128;
use crate::keyed::{Event, KeyedPartition, SCENARIOS, TICK_MS};
use crate::search::explore_by;
use narad_core::ids::{MonoMs, Offset, WallMs};
use narad_core::leases::{
    Arrival, Backoff, DeliveryPolicy, JobState, KeyHash, KeySummary, OffsetRange, ReserveRequest,
    Settle,
};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    /// Two keys have the same hash.
    KeysCollide,
    /// Keys are read only as far as a consumer needs them.
    IndexStopsEarly,
    /// A new owner delivers before it knows the keys of its leases.
    LeaseKeysAreNotAwaited,
    /// A worker fetches ahead as in a topic without a bound.
    BoundedTopicPrefetches,
    /// The owner reads keys only in the order of the log, and not when a job becomes due.
    DueKeysAreNotRead,
    /// A record is indexed without its due time, so that a delayed job gets a line.
    DelayedJobGetsLine,
}

const BUSY: usize = 0;
const QUIET: usize = 1;
/// The key of each record. The first two are there from the start.
const KEYS: [usize; 3] = [BUSY, BUSY, QUIET];
const CONSUMES: u8 = 3;
const SETTLES: u8 = 1;
/// A retry with a delay loses its line, and an extension can bring back a lease that has none.
const OPERATIONS: [Settle; 4] = [
    Settle::Ack,
    Settle::Nack { delay_ms: 0 },
    Settle::Nack { delay_ms: TICK_MS },
    Settle::Extend { visibility_ms: 1 },
];

const BACKOFF: Backoff = Backoff {
    min_ms: TICK_MS,
    max_ms: TICK_MS,
};
const NEEDLESS_LINE: &str = "J3: a job that is not due takes memory in the index";

#[derive(Clone, Debug, Hash)]
struct State {
    off: Option<Mutation>,
    partition: KeyedPartition,
    consumes: u8,
    settles: u8,
    /// For each key: the other's deliveries since it has had a due job and no lease.
    passed: [u8; 2],
    broken: Option<&'static str>,
}

impl State {
    fn produce(&mut self, is_delayed: bool) {
        let offset = self.partition.hwm();
        let now_ms = self.partition.now_ms;
        let key = match self.off {
            Some(Mutation::KeysCollide) => BUSY,
            _ => KEYS[offset.0 as usize],
        };

        let summary = KeySummary {
            offset,
            key: Some(KeyHash([key as u64, 0])),
            due: is_delayed.then_some(WallMs(now_ms + TICK_MS)),
            arrival: Arrival::Stored(WallMs(now_ms)),
        };

        if self.off != Some(Mutation::DelayedJobGetsLine) {
            return self.partition.append(summary);
        }
        let clock = self.partition.clock();
        let undated = KeySummary {
            due: None,
            ..summary
        };
        self.partition.log.push(summary);
        self.partition.table.index_record(undated, clock);
    }

    /// The unfinished jobs of a key that are in this state. A crash can bring back a lease that no
    /// consumer holds any more, so the table is asked.
    fn job_count(&self, key: usize, state: JobState) -> usize {
        let partition = &self.partition;
        let all = OffsetRange {
            from: Offset(0),
            to: partition.hwm(),
        };
        let is_due =
            |offset: Offset| partition.log[offset.0 as usize].due <= Some(partition.clock().wall);

        let jobs = partition
            .table
            .list_unfinished_jobs(all, true, partition.now());
        jobs.filter(|job| KEYS[job.offset.0 as usize] == key)
            .filter(|job| job.state == state && is_due(job.offset))
            .count()
    }

    /// Whether the index takes memory, although no job is due or leased.
    fn has_needless_line(&self) -> bool {
        let needs_line = |key| {
            self.job_count(key, JobState::Waiting) + self.job_count(key, JobState::InFlight) > 0
        };
        self.partition.table.key_index_bytes() > 0 && !needs_line(BUSY) && !needs_line(QUIET)
    }

    fn is_at_bound(&self, key: usize) -> bool {
        let bound = self.partition.table.policy().key_max_leases;
        bound.is_some_and(|bound| self.job_count(key, JobState::InFlight) >= bound as usize)
    }

    /// A table asks for the keys of its leases before any others.
    fn lacks_lease_keys(&self) -> bool {
        let table = &self.partition.table;
        let mut leases = table.list_leased_jobs(Offset(0), MonoMs(0));
        let wanted = table.jobs_to_index(MonoMs(0), 0);
        wanted.is_some_and(|wanted| leases.any(|lease| lease.offset == wanted.from))
    }

    /// Runs `work` as if the topic had no bound.
    fn without_bound<T>(&mut self, work: impl FnOnce(&mut KeyedPartition) -> T) -> T {
        let policy = self.partition.table.policy();
        self.partition.table.set_policy(DeliveryPolicy {
            key_max_leases: None,
            ..policy
        });

        let result = work(&mut self.partition);
        self.partition.table.set_policy(policy);
        result
    }

    /// Indexes until it gets a record. With `is_indexed`, the owner's task has come first.
    fn lease(&mut self, is_indexed: bool) -> Option<Offset> {
        while is_indexed && self.off != Some(Mutation::IndexStopsEarly) && self.partition.index() {}

        loop {
            let lacks_keys = self.lacks_lease_keys();
            let lease = match lacks_keys && self.off == Some(Mutation::LeaseKeysAreNotAwaited) {
                true => {
                    self.without_bound(|partition| partition.index().then(|| partition.lease())?)
                }
                false => self.partition.lease(),
            };

            if lease.is_some() || !self.partition.index() {
                return lease.map(|lease| lease.offset);
            }
        }
    }

    /// Returns whether it got a record.
    fn consume(&mut self, is_indexed: bool) -> bool {
        // A crash can bring back a lease that has run out since.
        self.partition.table.expire(self.partition.now());

        let was_at_bound = [BUSY, QUIET].map(|key| self.is_at_bound(key));
        let has_due_job = [BUSY, QUIET].map(|key| self.job_count(key, JobState::Waiting) > 0);
        let was_idle = [BUSY, QUIET].map(|key| self.job_count(key, JobState::InFlight) == 0);

        let Some(offset) = self.lease(is_indexed) else {
            if (0..2).any(|key| has_due_job[key] && !was_at_bound[key]) {
                self.broken = Some("J3: a key below its bound is held back");
            }
            return false;
        };

        let key = KEYS[offset.0 as usize];
        let other = 1 - key;
        self.passed[key] = 0;
        self.passed[other] = match is_indexed && has_due_job[other] && was_idle[other] {
            true => self.passed[other] + 1,
            false => 0,
        };

        if was_at_bound[key] || self.prefetches_past_bound(offset) {
            self.broken = Some("J17: a key passes its bound");
        } else if self.passed[other] > 1 {
            self.broken = Some("J17: a key is passed twice");
        }
        true
    }

    fn prefetches_past_bound(&self, leased: Offset) -> bool {
        let prefetch = |partition: &mut KeyedPartition| {
            let mut ranges = vec![OffsetRange::single_offset(leased)];
            let hwm = partition.hwm();
            let now = partition.now();
            partition
                .table
                .reserve_ahead(&mut ranges, ReserveRequest::new(now, hwm, 1));
            ranges.len() > 1
        };

        let mut copy = self.clone();
        self.partition.table.policy().key_max_leases.is_some()
            && match self.off {
                Some(Mutation::BoundedTopicPrefetches) => copy.without_bound(prefetch),
                _ => prefetch(&mut copy.partition),
            }
    }

    fn settle(&mut self, lease: usize, how: Settle) {
        self.settles += 1;

        // The late nack of an expired lease puts its job into the line anew.
        if let Some(offset) = self.partition.settle(lease, how) {
            self.passed[KEYS[offset.0 as usize]] = 0;
        }
    }

    fn take(&mut self, event: Event) {
        self.partition.take(event, |summary| summary);

        // The turns are neither saved nor moved.
        if matches!(event, Event::Crash | Event::Move) {
            self.passed = [0; 2];
        }
    }

    fn next(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut add = |action: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            action(&mut next);
            all.push(next);
        };

        for choice in [false, true] {
            if self.partition.log.len() < KEYS.len() {
                add(&|state| state.produce(choice));
            }
            if self.consumes < CONSUMES {
                add(&|state| state.consumes += u8::from(state.consume(choice)));
            }
        }

        for lease in (0..self.partition.leases.len()).filter(|_| self.settles < SETTLES) {
            for how in OPERATIONS {
                add(&|state| state.settle(lease, how));
            }
        }
        for event in &self.partition.events {
            add(&|state| state.take(*event));
        }
        all
    }

    /// With time and a consumer, every job ends, and leaves no memory behind.
    fn check_end(mut self) -> Option<&'static str> {
        // An expired lease waits for its backoff, and so a second tick.
        for _ in 0..2 {
            self.partition.tick();
            while self.consume(true) {
                let last = self.partition.leases.len() - 1;
                self.partition.settle(last, Settle::Ack);

                if self.has_needless_line() {
                    return Some(NEEDLESS_LINE);
                }
            }
        }

        let table = &self.partition.table;
        if table.ack_frontier() < self.partition.hwm() {
            return Some("J3: a job never runs");
        }
        self.broken
            .or((table.memory_bytes() > 0).then_some("finished jobs keep memory"))
    }

    fn broken(&self) -> Option<&'static str> {
        let is_complete =
            self.partition.log.len() == KEYS.len() && self.partition.events.is_empty();
        self.broken
            .or_else(|| self.has_needless_line().then_some(NEEDLESS_LINE))
            .or_else(|| is_complete.then(|| self.clone().check_end())?)
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let explore = |(key_max_leases, events)| {
        let policy = DeliveryPolicy {
            fair: true,
            key_max_leases,
            // Only the models with a bound need leases that have lost their lines.
            backoff: key_max_leases.map(|_| BACKOFF),
            ..DeliveryPolicy::default()
        };
        let mut first = State {
            off,
            partition: KeyedPartition::new(policy, events),
            consumes: 0,
            settles: 0,
            passed: [0; 2],
            broken: None,
        };
        first.partition.reads_job_keys = off != Some(Mutation::DueKeysAreNotRead);
        (0..2).for_each(|_| first.produce(false));

        explore_by(Hash128::of, first, State::next, State::broken)
    };

    let bounds = [None, Some(1)].into_iter();
    let models = bounds.flat_map(|bound| SCENARIOS.map(|events| (bound, events)));
    models.map(explore).sum()
}
