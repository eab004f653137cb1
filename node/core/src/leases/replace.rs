//! Lets a record replace the waiting jobs of its key, in a topic with `replace_waiting`.
//!
//! Such a topic is ordered, so the [key index](super::keys) knows each key's unfinished records.
//! This file adds the rules by which a later record ends the earlier ones:
//!
//! 1. A record replaces the earlier jobs that are ready, delayed or waiting for a retry.
//! 2. A leased job is left alone. It is replaced if its lease ends without an ack, unless it has
//!    been rejected or has used up its deliveries, and so becomes a dead letter.
//! 3. The new job inherits the place of a job that was never delivered. A key that changes often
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

use super::{Arrival, Job, KeyHash, KeyOrderIndex, KeySummary, LeaseTable, OffsetRange};
use crate::budget::{MEMORY_PER_REPLACING_KEY_BYTES, MEMORY_PER_VERSION_BYTES};
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::{MonoMs, Offset, WallMs};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

/// The contested keys that are settled in one step: a few milliseconds of work.
const STEP_KEYS: usize = 1_024;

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
    fn add(&mut self, key: KeyHash, summary: KeySummary) {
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

    pub(super) fn memory_bytes(&self) -> u64 {
        self.keys.len() as u64 * MEMORY_PER_REPLACING_KEY_BYTES
            + self.version_count as u64 * MEMORY_PER_VERSION_BYTES
    }

    pub(super) fn check_invariants(&self, order: &KeyOrderIndex) {
        let mut version_count = 0;
        for (key, known) in &self.keys {
            let is_unfinished = order.has_unfinished_record_of(*key);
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
enum Place {
    /// Among the fresh records, which go out by offset.
    Offset(Offset),
    /// Among the due jobs, which go out by due time.
    Due(MonoMs),
}

impl LeaseTable {
    /// The jobs that later records have replaced in this table.
    pub const fn replaced_count(&self) -> u64 {
        self.replaced_count
    }

    /// Notes a record that the key index has just taken. An index that is over all its limits keeps
    /// only what the order needs: a later record then waits behind this one, and does not end it.
    pub(super) fn add_version(&mut self, summary: KeySummary) {
        let takes_new_keys = self.has_ample_room() || !self.allowance.is_overdrawn;

        if let Some(key) = summary.key
            && !self.is_done(summary.offset)
            && (takes_new_keys || self.versions.keys.contains_key(&key))
        {
            self.versions.add(key, summary);
        }
    }

    /// Marks the key of a job that has come back to wait.
    pub(super) fn contest_key_of(&mut self, offset: Offset) {
        if let Some((key, mut behind)) = self.keys.key_queue_behind(offset)
            && behind.next().is_some()
        {
            self.versions.contested.insert(key);
        }
    }

    /// Whether the index may go on to the log's end. If not, the topic is merely ordered until
    /// enough jobs are done.
    pub(super) fn has_room_for_versions(&self) -> bool {
        // Dead letters may have no key. They are no versions, but the index holds them too.
        self.policy.replaces
            && !self.allowance.is_out_of_memory
            && (self.has_ample_room() || self.has_unused_reservation())
            && self.has_room_for_keys()
            && self.versions.version_count < WAITING_RECORDS_MAX
            && self.keys.deliverable_count() < WAITING_RECORDS_MAX
    }

    /// Whether some waiting job may still turn out to be replaced by a record below `hwm`.
    pub(super) fn awaits_replacements(&self, hwm: Offset) -> bool {
        self.policy.replaces
            && self.is_authoritative()
            && (!self.versions.contested.is_empty()
                || (self.has_room_for_versions() && self.first_unindexed(hwm).is_some()))
    }

    /// Applies the rules to some contested keys, and returns whether there were any. It must not
    /// be called on a standby table.
    pub(super) fn settle_contested_keys(&mut self, now: MonoMs) -> bool {
        if self.versions.contested.is_empty() || !self.is_authoritative() {
            return false;
        }

        for _ in 0..STEP_KEYS {
            let Some(key) = self.versions.contested.pop_first() else {
                break;
            };
            self.replace_predecessors(key, now);
        }
        true
    }

    fn replace_predecessors(&mut self, key: KeyHash, now: MonoMs) {
        let Some((mut earlier, successor)) = self.versions.take_predecessors(key) else {
            return;
        };
        earlier.retain(|version| !self.is_done(version.offset));

        let survivors = self.survivors(&earlier, successor);
        let survives = |offset| survivors.binary_search_by_key(&offset, |kept| kept.offset);
        let replaced = earlier.iter().map(|version| version.offset);
        let replaced: Vec<Offset> = replaced.filter(|at| survives(*at).is_err()).collect();
        let place = replaced.first().and_then(|head| self.place_of(*head, now));

        self.versions.put_back(key, &survivors);
        self.replaced_count += replaced.len() as u64;
        // The head goes last, so that its key passes directly to the job that stays.
        for range in OffsetRange::from_sorted_offsets(replaced).into_iter().rev() {
            self.mark_done(range);
        }
        let before_successor = OffsetRange {
            from: Offset(0),
            to: successor.offset,
        };
        self.keys
            .forget_finished(key, before_successor, &self.unseen);

        if let Some(place) = place {
            let heir = survivors.first().map_or(successor.offset, |it| it.offset);
            self.inherit(heir, place, now);
        }
    }

    /// The unfinished records before a successor that it does not replace.
    fn survivors(&self, earlier: &[Version], successor: Successor) -> Vec<Version> {
        // An operator, or damage, can end the newest record before the older ones.
        if self.is_done(successor.offset) {
            return earlier.to_vec();
        }

        let is_out_of_reach = |offset| {
            let held = self.held.get(&offset);
            held.is_some_and(|held| held.since.is_some()) || self.exhausted.get(offset).is_some()
        };
        let spared = successor.spares_due_by.and_then(|due_by| {
            let is_ready = |it: &&Version| it.due <= due_by && !self.was_delivered(it.offset);
            earlier.iter().rfind(is_ready).map(|version| version.offset)
        });

        let survives = |it: &Version| is_out_of_reach(it.offset) || Some(it.offset) == spared;
        earlier.iter().copied().filter(survives).collect()
    }

    fn was_delivered(&self, offset: Offset) -> bool {
        let held = self.held.get(&offset).map(|held| &held.job);
        let waiting = || {
            self.waiting_sets()
                .into_iter()
                .find_map(|set| set.get(offset))
        };
        held.or_else(waiting).is_some_and(Job::was_delivered)
    }

    /// The place of a job that is ready and has not had its turn.
    fn place_of(&self, offset: Offset, now: MonoMs) -> Option<Place> {
        if self.keys.is_deliverable(offset) {
            return Some(Place::Offset(self.keys.place_of(offset)));
        }

        let job = self.scheduled.get(offset).or(self.waiting.get(offset))?;
        (job.due <= now && !job.was_delivered()).then_some(Place::Due(job.due))
    }

    /// Moves a key's new head forward, if it is ready. Its own due time is in the log, and is still
    /// checked before its lease.
    fn inherit(&mut self, heir: Offset, place: Place, now: MonoMs) {
        match (self.place_of(heir, now), place) {
            (Some(Place::Offset(_)), Place::Offset(place)) => self.keys.move_forward(heir, place),
            (Some(_), Place::Due(due)) => {
                let range = OffsetRange::single_offset(heir);
                self.unseen.remove(range);
                self.keys.remove_from_deliverable(range);
                self.remove_job(heir);

                self.waiting.insert(Job::fresh(heir, due));
                self.mark_changed(range);
            }
            // A due job goes before all fresh records anyway.
            (Some(Place::Due(_)), Place::Offset(_)) | (None, _) => {}
        }
    }
}
