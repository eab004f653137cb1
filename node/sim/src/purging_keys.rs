//! An operator purges one key while a producer, a consumer and a crash or a move go on. It checks
//! J19: the purge ends all jobs of its key that were stored before it read the log's end, and no
//! others. In an ordered topic, no job starts because an earlier one of its key was purged. The
//! operator may repeat the purge once, which then has to end the key's newer jobs too.
//!
//! Invariants: it follows `node/shard/src/upkeep/key_purges.rs` and `partition/key_purge.rs`; the
//! checks know the keys only from the producer, and the acks from the consumer.

use crate::hash::Hash128;
use crate::keyed::{Event, KeyedPartition, SCENARIOS, TICK_MS};
use crate::search::{Successors, explore_by};
use narad_core::ids::{MonoMs, Offset, WallMs};
use narad_core::leases::{
    Arrival, DeliveryPolicy, KeyHash, KeyPurgeQueue, KeyPurgeStep, KeySummary, OffsetRange, PassId,
    PurgeRank, PurgeTurn, Settle,
};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutation {
    /// An owner takes the command for a purge of everything.
    KeyIsIgnored,
    /// The key's offsets are ended as one range.
    GapsAreJoined,
    /// A new owner purges up to the end that its log has then.
    EndIsNotKept,
    /// Only the jobs in the index are ended.
    UnknownKeysAreNotRead,
    /// The oldest job is ended first.
    HeadGoesFirst,
    /// The purge is answered before it is saved.
    AnswerIsNotSaved,
    /// A repeat joins the purge, and leaves it the end that it has.
    RepeatKeepsEnd,
    /// A partition that is opened again goes on where the purge was.
    ProgressIsInherited,
}

const PURGED: KeyHash = KeyHash([0, 0]);
const OTHER: KeyHash = KeyHash([1, 0]);
/// The key of each record. The first three are there from the start.
const KEYS: [KeyHash; 4] = [PURGED, OTHER, PURGED, PURGED];
const FIRST_END: Offset = Offset(3);
const CONSUMES: u8 = 2;
/// Too little time passes for the queue to forget a pass.
const QUEUE_TIME: MonoMs = MonoMs(0);
/// A retry with a delay leaves the index of a fair topic.
const OPERATIONS: [Settle; 2] = [Settle::Ack, Settle::Nack { delay_ms: TICK_MS }];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    NotBegun,
    Planning,
    Reading(KeyPurgeStep),
    Answered,
    /// The owner has crashed, so the outcome is unknown.
    Lost,
}

#[derive(Clone, Debug, Hash)]
struct State {
    off: Option<Mutation>,
    partition: KeyedPartition,
    phase: Phase,
    queue: KeyPurgeQueue<u8>,
    opening_count: u8,
    /// Where the log ended when the purge was last asked for.
    end: Offset,
    may_repeat: bool,
    consumes: u8,
    has_settled: bool,
    acked: Option<Offset>,
    broken: Option<&'static str>,
}

impl State {
    fn produce(&mut self, is_delayed: bool) {
        let offset = self.partition.hwm();
        let now_ms = self.partition.now_ms;

        self.partition.append(KeySummary {
            offset,
            key: Some(KEYS[offset.0 as usize]),
            due: is_delayed.then_some(WallMs(now_ms + TICK_MS)),
            arrival: Arrival::Stored(WallMs(now_ms)),
        });
    }

    fn is_to_be_purged(&self, offset: Offset) -> bool {
        offset < self.end && KEYS[offset.0 as usize] == PURGED
    }

    fn is_done_without_ack(&self, offset: Offset) -> bool {
        self.partition.table.is_done(offset) && self.acked != Some(offset)
    }

    fn consume(&mut self) {
        self.consumes += 1;
        let lease = loop {
            let lease = self.partition.lease();
            if lease.is_some() || !self.partition.index() {
                break lease;
            }
        };

        let is_ordered = self.partition.table.policy().ordered;
        if let Some(lease) = lease.filter(|lease| is_ordered && lease.offset < FIRST_END)
            && self.is_to_be_purged(lease.offset)
            && (0..lease.offset.0).any(|earlier| self.is_done_without_ack(Offset(earlier)))
        {
            self.broken = Some("J19: a job starts because its predecessor was purged");
        }
    }

    fn settle(&mut self, lease: usize, how: Settle) {
        self.has_settled = true;
        let settled = self.partition.settle(lease, how);
        self.acked = settled.filter(|_| how == Settle::Ack);
    }

    const fn pass(&self) -> PassId<u8> {
        PassId {
            opening: self.opening_count,
            key: PURGED,
            dry_run: None,
        }
    }

    fn join(&mut self, end: Offset) {
        let unfinished = OffsetRange {
            from: Offset(0),
            to: end,
        };
        let joined = self
            .queue
            .join(self.pass(), unfinished, PurgeRank::default(), QUEUE_TIME);
        joined.expect("the queue has one pass");
    }

    fn begin(&mut self) {
        self.end = self.partition.hwm();
        self.join(self.end);
        self.phase = Phase::Planning;

        let table = &mut self.partition.table;
        match self.off {
            Some(Mutation::KeyIsIgnored) => _ = table.purge(self.end),
            Some(Mutation::HeadGoesFirst) => _ = table.purge(Offset(1)),
            _ => {}
        }
    }

    fn is_worth_repeating(&self) -> bool {
        let has_newer_job = self.phase != Phase::NotBegun && self.end < self.partition.hwm();
        self.may_repeat && (has_newer_job || self.phase == Phase::Lost)
    }

    fn repeat(&mut self) {
        let first_end = std::mem::replace(&mut self.end, self.partition.hwm());
        self.may_repeat = false;

        self.join(match self.off {
            Some(Mutation::RepeatKeepsEnd) => first_end,
            _ => self.end,
        });

        if !matches!(self.phase, Phase::Reading(_)) {
            self.phase = Phase::Planning;
        }
    }

    fn plan(&mut self, max_records: u64) {
        let (_, offsets) = self.queue.next_turn().expect("the pass is queued");
        let table = &self.partition.table;

        match table.next_key_purge_step(PURGED, offsets.to, max_records) {
            Some(step) => self.phase = Phase::Reading(step),
            None => self.end_turn(offsets),
        }
    }

    fn end_turn(&mut self, covered: OffsetRange) {
        let turn = PurgeTurn {
            covered,
            record_count: 0,
            stop: None,
        };
        self.queue.end_turn(self.pass(), turn, QUEUE_TIME);
        if self.queue.is_queued(self.pass()) {
            self.phase = Phase::Planning;
            return;
        }

        self.phase = Phase::Answered;
        if self.off != Some(Mutation::AnswerIsNotSaved) {
            self.partition.take(Event::Save, |summary| summary);
        }
    }

    fn finish(&mut self, mut step: KeyPurgeStep) {
        if self.off != Some(Mutation::UnknownKeysAreNotRead) {
            let log = &self.partition.log;
            let has_key = |offset: &&Offset| log[offset.0 as usize].key == Some(PURGED);
            step.found.extend(step.unknown.iter().filter(has_key));
        }
        if self.off == Some(Mutation::GapsAreJoined) && step.found.len() > 1 {
            step.found.push(Offset(1));
        }

        let purged = self.partition.table.purge_found(&step);
        assert!(purged.is_some(), "a move begins the purge anew");
        self.end_turn(step.offsets);
    }

    fn take(&mut self, event: Event) {
        self.partition.take(event, |summary| summary);

        if !matches!(event, Event::Crash | Event::Move) {
            return;
        }

        if self.off != Some(Mutation::ProgressIsInherited) {
            self.opening_count += 1;
            self.queue = KeyPurgeQueue::default();
        }
        if !matches!(self.phase, Phase::Planning | Phase::Reading(_)) {
            return;
        } else if event == Event::Crash {
            self.phase = Phase::Lost;
            return;
        }

        self.phase = Phase::Planning;
        self.join(match self.off {
            Some(Mutation::EndIsNotKept) => self.partition.hwm(),
            _ => self.end,
        });
    }

    fn next(&self) -> Vec<Self> {
        let mut all = Successors::of(self);

        all.offer(self.phase == Phase::NotBegun, Self::begin);
        all.offer(self.phase == Phase::Planning, |next| next.plan(1));
        all.offer(self.phase == Phase::Planning, |next| next.plan(3));
        all.offer(self.is_worth_repeating(), Self::repeat);
        if let Phase::Reading(step) = &self.phase {
            all.offer(true, |next| next.finish(step.clone()));
        }

        let may_produce = self.partition.log.len() < KEYS.len() && self.phase != Phase::NotBegun;
        all.offer(may_produce, |next| next.produce(false));
        all.offer(self.consumes < CONSUMES, Self::consume);
        for lease in 0..self.partition.leases.len() {
            for how in OPERATIONS {
                all.offer(!self.has_settled, |next| next.settle(lease, how));
            }
        }
        for event in &self.partition.events {
            all.offer(true, |next| next.take(*event));
        }
        all.into_vec()
    }

    fn broken(&self) -> Option<&'static str> {
        for offset in (0..self.partition.hwm().0).map(Offset) {
            let is_to_be_purged = self.is_to_be_purged(offset);
            let is_left = self.phase == Phase::Answered && !self.partition.table.is_done(offset);

            if is_to_be_purged && is_left {
                return Some("J19: a job of the key is left");
            } else if !is_to_be_purged && self.is_done_without_ack(offset) {
                return Some(match KEYS[offset.0 as usize] == PURGED {
                    true => "J19: a newer job is purged",
                    false => "J19: another key's job is purged",
                });
            }
        }
        self.broken
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let explore = |is_ordered: bool, is_delayed: bool, may_repeat: bool, events: &[Event]| {
        let policy = DeliveryPolicy {
            ordered: is_ordered,
            fair: !is_ordered,
            ..DeliveryPolicy::default()
        };
        let mut first = State {
            off,
            partition: KeyedPartition::new(policy, events),
            phase: Phase::NotBegun,
            queue: KeyPurgeQueue::default(),
            opening_count: 0,
            end: Offset(0),
            may_repeat,
            // With all that a consumer can do, a repeat would make five times as many states.
            consumes: if may_repeat { CONSUMES } else { 0 },
            has_settled: false,
            acked: None,
            broken: None,
        };
        for is_delayed in [false, false, is_delayed] {
            first.produce(is_delayed);
        }

        explore_by(Hash128::of, first, State::next, State::broken)
    };

    let mut state_count = 0;
    for events in SCENARIOS {
        for [is_ordered, is_delayed] in [[true, false], [false, true]] {
            for may_repeat in [true, false] {
                state_count += explore(is_ordered, is_delayed, may_repeat, events)?;
            }
        }
    }
    Ok(state_count)
}
