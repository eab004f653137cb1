//! Lets a record replace the waiting jobs of its key, in a topic with `replace_waiting`.
//!
//! Such a topic is ordered, so the [key index](super) knows each key's unfinished records.
//! This file adds the rules by which a later record ends the earlier ones:
//!
//! 1. A record replaces the earlier jobs that are ready, delayed or waiting for a retry.
//! 2. A leased job is left alone. It is replaced if its lease ends without an ack, unless it has
//!    been rejected or has used up its deliveries, and so becomes a dead letter.
//! 3. The new job inherits the position of a job that was never delivered. A key that changes often
//!    would otherwise go to the end of a backlog each time.
//! 4. A delayed record spares the newest undelivered job that was due when the record was stored.
//!    Otherwise a backlog could keep a key that is debounced from ever running.
//! 5. A [late](Arrival::Late) record replaces nothing, because its value may be the older one.
//!
//! The rules are not applied at the moment when a record is indexed or a job comes back. A move's
//! target does both on its standby table, where a job that looks ready may be leased at the source.
//! So those events only mark the key as *contested*, and the owner settles contested keys before it
//! delivers anything. Nothing here is saved: a crash can forget a replacement, and indexing the log
//! repeats it.
//!
//! # Invariants
//!
//! - A job is replaced only by a later record of its key that is unfinished.
//! - Nothing is delivered while a key is contested, or while the index could still reach the log's
//!   end and has not.
//!
//! `node/sim/src/replacing.rs` checks both.

use super::{Job, Jobs, KeyIndex, KeyedOrder, Limits, Order, Queue, View};
use crate::budget::{MEMORY_PER_REPLACING_KEY_BYTES, MEMORY_PER_VERSION_BYTES};
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Offset, WallMs};
use crate::leases::{Arrival, KeyHash, KeySummary, OffsetRange};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

/// An indexed record of a key. It may have been finished since.
#[derive(Clone, Copy, Debug, Hash)]
struct Version {
    offset: Offset,
    /// The record's due time, or 0.
    due: WallMs,
}

/// The last record of a key that is not late.
#[derive(Clone, Copy, Debug, Hash)]
struct Successor {
    offset: Offset,
    /// If the record is delayed, it spares a job that was due by this time.
    spares_due_by: Option<WallMs>,
}

#[derive(Clone, Debug, Default, Hash)]
struct KeyVersions {
    /// In offset order.
    versions: VecDeque<Version>,
    successor: Option<Successor>,
}

/// What the rules need to know beyond the key index.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct VersionIndex {
    keys: BTreeMap<KeyHash, KeyVersions>,
    version_count: usize,
    contested: BTreeSet<KeyHash>,
}

impl VersionIndex {
    /// Notes a record that the key index has just taken. An index that is over all its limits keeps
    /// only what the order needs: a later record then waits behind this one, and does not end it.
    pub(super) fn add(&mut self, summary: KeySummary, limits: &Limits) {
        let takes_new_keys = limits.has_ample_room() || !limits.allowance.is_overdrawn;
        let is_taken = |key: &KeyHash| takes_new_keys || self.keys.contains_key(key);
        let Some(key) = summary.key.filter(is_taken) else {
            return;
        };

        let offset = summary.offset;
        let due = summary.due.unwrap_or_default();
        let known = self.keys.entry(key).or_default();

        if let Arrival::Stored(stored) = summary.arrival {
            known.successor = Some(Successor {
                offset,
                spares_due_by: (due > stored).then_some(stored),
            });
            if !known.versions.is_empty() {
                self.contested.insert(key);
            }
        }

        // Most keys have a single record, and a queue would reserve room for four.
        if known.versions.is_empty() {
            known.versions.reserve_exact(1);
        }
        known.versions.push_back(Version { offset, due });
        self.version_count += 1;
    }

    /// Forgets the records before a key's new head, or the whole key if it has none.
    pub(super) fn follow_head(&mut self, key: KeyHash, head: Option<Offset>) {
        let Some(known) = self.keys.get_mut(&key) else {
            return;
        };

        let is_finished = |version: &mut Version| head.is_none_or(|head| version.offset < head);
        while known.versions.pop_front_if(is_finished).is_some() {
            self.version_count -= 1;
        }

        if head.is_none() {
            self.keys.remove(&key);
            self.contested.remove(&key);
        }
    }

    /// Removes the records before a key's successor, and returns them with that successor.
    fn take_predecessors(&mut self, key: KeyHash) -> Option<(Vec<Version>, Successor)> {
        let known = self.keys.get_mut(&key)?;
        let successor = known.successor?;

        let is_earlier = |version: &Version| version.offset < successor.offset;
        let count = known.versions.partition_point(is_earlier);
        self.version_count -= count;
        Some((known.versions.drain(..count).collect(), successor))
    }

    fn put_back(&mut self, key: KeyHash, survivors: &[Version]) {
        let known = self.keys.get_mut(&key).expect("a survivor keeps its key");
        for survivor in survivors.iter().rev() {
            known.versions.push_front(*survivor);
        }

        // A burst of records must not leave its memory behind.
        known.versions.shrink_to(2 * known.versions.len());
        self.version_count += survivors.len();
    }

    pub(super) fn is_contested(&self) -> bool {
        !self.contested.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.keys.len() as u64 * MEMORY_PER_REPLACING_KEY_BYTES
            + self.version_count as u64 * MEMORY_PER_VERSION_BYTES
    }

    pub(super) fn check_invariants(&self, order: &KeyedOrder) {
        let mut version_count = 0;
        for (key, known) in &self.keys {
            let is_unfinished = order.queues.contains_key(key);
            assert!(is_unfinished, "a finished key has kept its versions");

            let versions = known.versions.iter();
            assert!(versions.is_sorted_by(|a, b| a.offset < b.offset));
            version_count += known.versions.len();
        }

        assert_eq!(self.version_count, version_count, "versions are miscounted");
    }
}

/// Where a job stands among those of other keys.
#[derive(Clone, Copy)]
enum Position {
    /// Among the fresh records, which go out by offset.
    Offset(Offset),
    /// Among the due jobs, which go out by due time.
    Due(MonoMs),
}

impl KeyedOrder {
    /// Marks the key of a job that has come back to wait.
    pub(super) fn contest_key_of(&mut self, offset: Offset) {
        if let Some(key) = self.heads.get(&offset)
            && !self.queues[key].behind.is_empty()
        {
            self.versions.contested.insert(*key);
        }
    }

    /// Whether the index may go on to the log's end. If not, the topic is merely ordered until
    /// enough jobs are done.
    pub(super) fn has_room_for_versions(&self, table: View) -> bool {
        let allowance = table.limits.allowance;
        let has_unused_reservation = || {
            let memory = self.memory(table);
            !allowance.is_overdrawn && memory.index_bytes < memory.waiting_key_bytes
        };

        // Dead letters may have no key. They are no versions, but the index holds them too.
        table.limits.policy.replaces
            && !allowance.is_out_of_memory
            && (table.limits.has_ample_room() || has_unused_reservation())
            && self.has_room_for_keys(table)
            && self.versions.version_count < WAITING_RECORDS_MAX
            && self.deliverable.len() < WAITING_RECORDS_MAX
    }

    /// Applies the rules to a contested key, and returns the number of jobs that it has ended.
    pub(super) fn settle_next_key(
        &mut self,
        jobs: &mut Jobs,
        limits: &Limits,
        now: MonoMs,
    ) -> Option<u64> {
        let key = self.versions.contested.pop_first()?;
        let Some((mut earlier, successor)) = self.versions.take_predecessors(key) else {
            return Some(0);
        };
        earlier.retain(|version| !jobs.is_done(version.offset));

        let survivors = survivors(jobs, &earlier, successor);
        let survives = |offset| survivors.binary_search_by_key(&offset, |kept| kept.offset);
        let replaced = earlier.iter().map(|version| version.offset);
        let replaced: Vec<Offset> = replaced.filter(|at| survives(*at).is_err()).collect();
        let replaced_count = replaced.len() as u64;
        let head = replaced.first();
        let position = head.and_then(|head| self.position(jobs, *head, now));

        self.versions.put_back(key, &survivors);
        // The head goes last, so that its key passes directly to the job that stays.
        for range in OffsetRange::from_sorted_offsets(replaced).into_iter().rev() {
            self.finish(jobs, limits, range);
        }
        self.forget_finished(jobs, key, OffsetRange::below(successor.offset));

        if let Some(position) = position {
            let heir = survivors.first().map_or(successor.offset, |it| it.offset);
            self.inherit(jobs, heir, position, now);
        }
        Some(replaced_count)
    }

    /// The position of a job that is ready, and was never delivered.
    fn position(&self, jobs: &Jobs, offset: Offset, now: MonoMs) -> Option<Position> {
        if self.deliverable.contains(&offset) {
            let inherited = self.positions.get(&offset).copied();
            return Some(Position::Offset(inherited.unwrap_or(offset)));
        }

        let job = jobs.find_in(&[Queue::Scheduled, Queue::Waiting], offset)?;
        (job.due <= now && !job.was_delivered()).then_some(Position::Due(job.due))
    }

    /// Moves a key's new head forward, if it is ready. Its own due time is in the log, and is still
    /// checked before its lease.
    fn inherit(&mut self, jobs: &mut Jobs, heir: Offset, position: Position, now: MonoMs) {
        match (self.position(jobs, heir, now), position) {
            (Some(Position::Offset(_)), Position::Offset(position)) => {
                self.positions.insert(heir, position);
                self.by_position.insert(position, heir);
            }
            (Some(_), Position::Due(due)) => {
                self.remove_from_deliverable(OffsetRange::single_offset(heir));
                jobs.enqueue(Job::fresh(heir, due), Queue::Waiting);
                jobs.mark_changed(heir);
            }
            // A due job goes before all fresh records anyway.
            (Some(Position::Due(_)), Position::Offset(_)) | (None, _) => {}
        }
    }
}

/// The unfinished records before a successor that it does not replace.
fn survivors(jobs: &Jobs, earlier: &[Version], successor: Successor) -> Vec<Version> {
    // An operator, or damage, can end the newest record before the older ones.
    if jobs.is_done(successor.offset) {
        return earlier.to_vec();
    }

    let is_out_of_reach = |at| jobs.is_leased(at) || jobs[Queue::Exhausted].get(at).is_some();
    let was_delivered = |at| jobs.get(at).is_some_and(|job| job.was_delivered());
    let spared = successor.spares_due_by.and_then(|due_by| {
        let is_ready = |it: &&Version| it.due <= due_by && !was_delivered(it.offset);
        earlier.iter().rfind(is_ready).map(|version| version.offset)
    });

    let survives = |it: &Version| is_out_of_reach(it.offset) || Some(it.offset) == spared;
    earlier.iter().copied().filter(survives).collect()
}
