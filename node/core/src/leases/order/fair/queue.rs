//! A fair queue: a line of due jobs for each key, and the order in which the keys are served.
//!
//! Each indexed, due or leased job has an *entry* that names its line and its [`Stage`]. The lease
//! table reports every change of a stage, so a line's counts are always exact. Its queues are not:
//! a record that leaves from the middle, as by a cancel, stays there until it reaches the front.
//!
//! Invariants: a key without entries has no line; exactly the lines with a waiting job are in
//! `ready_keys`.

mod invariants;
mod records;

use crate::budget::{MEMORY_PER_FAIR_KEY_BYTES, MEMORY_PER_FAIR_RANGE_BYTES};
use crate::ids::Offset;
use crate::leases::order::key_sizes::KeySizes;
use crate::leases::{KeyHash, KeyJobCounts, OffsetRange};
use alloc::collections::{BTreeMap, BTreeSet};
pub(super) use records::Stage;
use records::{CHUNK_RECORDS, Entries, Entry, LineId, OffsetQueue};

/// A line's position among the others. The lowest goes next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Rank {
    leases: u32,
    /// When the line was last served or began to wait, by [`FairQueue::ticks`].
    last_served: u64,
}

#[derive(Clone, Debug, Default, Hash)]
struct Line {
    key: Option<KeyHash>,
    rank: Rank,
    entry_count: usize,
    fresh: OffsetQueue,
    due: OffsetQueue,
    /// How many consecutive retries have overtaken a fresh record.
    due_in_row: u8,
}

impl Line {
    const fn waiting_count(&self) -> usize {
        self.fresh.record_count + self.due.record_count
    }

    fn waiting_rank(&self) -> Option<Rank> {
        (self.waiting_count() > 0).then_some(self.rank)
    }

    fn range_count(&self) -> usize {
        self.fresh.range_count() + self.due.range_count()
    }

    fn next_offset(&self, due_in_row_max: u8, end: Offset) -> Option<Offset> {
        // Due jobs are not in offset order, so one beyond `end` would hide those below it.
        let fresh = self.fresh.first().filter(|first| *first < end);
        let due = self.due.first();

        match self.due_in_row < due_in_row_max {
            true => due.or(fresh),
            false => fresh.or(due),
        }
    }
}

/// The record that is served next.
#[derive(Clone, Copy, Debug)]
pub(super) struct NextRecord {
    pub(super) offset: Offset,
    pub(super) key_leases: u32,
}

/// The lines of one partition. Records without a key share one line, which has no bound.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct FairQueue {
    /// Every fresh record below this offset has an entry.
    end: Offset,
    entries: Entries,
    ids: BTreeMap<Option<KeyHash>, LineId>,
    lines: BTreeMap<LineId, Line>,
    ready_keys: BTreeSet<(Rank, LineId)>,
    sizes: KeySizes<LineId>,
    last_id: LineId,
    /// A logical clock, which advances whenever a line goes behind its equals.
    ticks: u64,
    record_count: usize,
    fresh_count: usize,
    held_count: usize,
    range_count: usize,
}

impl FairQueue {
    pub(super) const fn end(&self) -> Offset {
        self.end
    }

    pub(super) fn advance_to(&mut self, end: Offset) {
        self.end = self.end.max(end);
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.entries.get(offset).is_some()
    }

    pub(super) const fn record_count(&self) -> usize {
        self.record_count
    }

    pub(super) const fn held_count(&self) -> usize {
        self.held_count
    }

    pub(super) const fn fresh_count(&self) -> usize {
        self.fresh_count
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.entries.memory_bytes()
            + self.lines.len() as u64 * MEMORY_PER_FAIR_KEY_BYTES
            + self.range_count as u64 * MEMORY_PER_FAIR_RANGE_BYTES
    }

    /// The jobs that wait in the lines of keys with at least `bound` leases.
    pub(super) fn waiting_count_at(&self, bound: u32) -> u64 {
        let ranked = self.ready_keys.iter().rev();
        let full = ranked.take_while(|(rank, _)| rank.leases >= bound);
        let lines = full.map(|(_, id)| &self.lines[id]);

        let keyed = lines.filter(|line| line.key.is_some());
        keyed.map(|line| line.waiting_count() as u64).sum()
    }

    pub(super) fn ready_key_count(&self) -> usize {
        self.ready_keys.len()
    }

    /// Whether a record has this key, if it has an entry.
    pub(super) fn has_key(&self, offset: Offset, key: KeyHash) -> Option<bool> {
        let entry = self.entries.get(offset)?;
        Some(self.lines[&entry.line].key == Some(key))
    }

    /// All keys with their numbers of jobs, roughly from the largest down.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (Option<KeyHash>, usize)> {
        let several = self.sizes.largest_first().map(|id| &self.lines[&id]);
        let single = self.lines.values().filter(|line| line.entry_count == 1);
        several
            .chain(single)
            .map(|line| (line.key, line.entry_count))
    }

    /// The jobs of a key. If none waits in its line, one is looked for among the jobs that have
    /// `returned`, or else among those that are `held`.
    pub(super) fn job_counts(
        &self,
        key: Option<KeyHash>,
        mut returned: impl Iterator<Item = Offset>,
        mut held: impl Iterator<Item = Offset>,
    ) -> Option<KeyJobCounts> {
        let id = *self.ids.get(&key)?;
        let line = &self.lines[&id];
        let in_flight = u64::from(line.rank.leases);
        let ready = line.entry_count as u64 - in_flight;

        let is_own = |offset: &Offset| self.entries.get(*offset).is_some_and(|it| it.line == id);
        let firsts = [line.fresh.first(), line.due.first()];
        let sample = match ready {
            0 => held.find(is_own),
            _ => firsts
                .into_iter()
                .flatten()
                .min()
                .or_else(|| returned.find(is_own)),
        };

        Some(KeyJobCounts {
            ready,
            in_flight,
            delayed: 0,
            sample: sample?,
        })
    }

    /// Whether the index has neither passed this offset, nor an entry from there on.
    pub(super) fn ends_by(&self, end: Offset) -> bool {
        self.end <= end && self.entries.first_from(end).is_none()
    }

    /// The fresh records of a range that are among the next `turns` of their key.
    pub(super) fn fresh_within_turns(
        &self,
        range: OffsetRange,
        turns: usize,
    ) -> impl Iterator<Item = Offset> {
        let is_soon = move |(offset, entry): &(Offset, Entry)| {
            entry.stage == Stage::Fresh
                && self.lines[&entry.line].fresh.is_among_first(*offset, turns)
        };
        let soon = self.entries.within(range).filter(is_soon);
        soon.map(|(offset, _)| offset)
    }

    /// The next record of the first line that is below the bound. A fresh one lies below `end`.
    pub(super) fn peek(
        &self,
        bound: Option<u32>,
        due_in_row_max: u8,
        end: Offset,
    ) -> Option<NextRecord> {
        let next_of = |id: &LineId| {
            let line = &self.lines[id];
            Some(NextRecord {
                offset: line.next_offset(due_in_row_max, end)?,
                key_leases: line.rank.leases,
            })
        };
        let has_room = |(rank, _): &&(Rank, LineId)| bound.is_none_or(|bound| rank.leases < bound);

        let mut eligible = self.ready_keys.iter().take_while(has_room);
        let next = eligible.find_map(|(_, id)| next_of(id));
        next.or_else(|| next_of(self.ids.get(&None)?))
    }

    /// Holds a record that is about to be reserved, and sends its line behind its equals.
    pub(super) fn serve(&mut self, offset: Offset, is_retry: bool) {
        let Entry { line: id, stage } = self.entries.get(offset).expect("the record is in a line");

        // A record that a response had no room for is due too, but no retry. It keeps its place.
        let line = self.lines.get_mut(&id).expect("an entry has its line");
        line.due_in_row = match is_retry && line.fresh.record_count > 0 {
            true => line.due_in_row.saturating_add(1),
            false => 0,
        };
        self.change(offset, id, Some(stage), Some(Stage::Held), true);
    }

    /// Adds a record that has no entry.
    pub(super) fn insert(&mut self, offset: Offset, key: Option<KeyHash>, stage: Stage) {
        let known = self.ids.get(&key).copied();
        let id = known.unwrap_or_else(|| self.add_line(key));

        self.change(offset, id, None, Some(stage), false);
    }

    fn add_line(&mut self, key: Option<KeyHash>) -> LineId {
        // The numbers wrap after days of distinct keys, and an old line may still be there.
        while self.lines.contains_key(&self.last_id) {
            self.last_id = LineId(self.last_id.0.wrapping_add(1));
        }

        let line = Line {
            key,
            ..Line::default()
        };
        self.ids.insert(key, self.last_id);
        self.lines.insert(self.last_id, line);
        self.last_id
    }

    /// Does nothing for a record without an entry. Its stage is looked up when it is indexed.
    pub(super) fn set_stage(&mut self, offset: Offset, stage: Stage) {
        if let Some(entry) = self.entries.get(offset)
            && entry.stage != stage
        {
            self.change(offset, entry.line, Some(entry.stage), Some(stage), false);
        }
    }

    /// Removes a record's entry, if it has one.
    pub(super) fn forget(&mut self, offset: Offset) {
        if let Some(entry) = self.entries.get(offset) {
            self.change(offset, entry.line, Some(entry.stage), None, false);
        }
    }

    /// Forgets the records of a range that is done.
    pub(super) fn remove(&mut self, range: OffsetRange) {
        // A purge would otherwise take a step for each record.
        let is_within =
            |first: Offset| range.from <= first && self.entries.first_from(range.to).is_none();
        if range.records() > CHUNK_RECORDS
            && self.entries.first_from(Offset(0)).is_some_and(is_within)
        {
            *self = Self {
                end: self.end,
                ..Self::default()
            };
        }

        let mut from = range.from;
        while from < range.to
            && let Some(offset) = self.entries.first_from(from)
            && offset < range.to
        {
            self.forget(offset);
            from = offset.plus(1);
        }
    }

    /// Moves a record between two stages, where `None` stands for no entry.
    fn change(
        &mut self,
        offset: Offset,
        id: LineId,
        from: Option<Stage>,
        to: Option<Stage>,
        is_served: bool,
    ) {
        let entry_in = |stage| Entry { line: id, stage };
        self.entries.set(offset, to.map(entry_in));

        let line = self.lines.get_mut(&id).expect("an entry has its line");
        let rank_before = line.waiting_rank();
        let entries_before = line.entry_count;
        self.range_count -= line.range_count();
        self.fresh_count -= line.fresh.record_count;

        let is_waiting = |other| self.entries.get(other) == from.map(entry_in);
        match from {
            Some(Stage::Fresh) => line.fresh.note_departure(is_waiting),
            Some(Stage::Due) => line.due.note_departure(is_waiting),
            Some(Stage::Held) => {
                line.rank.leases -= 1;
                self.held_count -= 1;
            }
            Some(Stage::Returned) => {}
            None => {
                line.entry_count += 1;
                self.record_count += 1;
            }
        }
        match to {
            Some(Stage::Fresh) => line.fresh.push(offset),
            Some(Stage::Due) => line.due.push(offset),
            Some(Stage::Held) => {
                line.rank.leases += 1;
                self.held_count += 1;
            }
            Some(Stage::Returned) => {}
            None => {
                line.entry_count -= 1;
                self.record_count -= 1;
            }
        }
        self.range_count += line.range_count();
        self.fresh_count += line.fresh.record_count;
        self.sizes.resize(id, entries_before, line.entry_count);

        // A key that has been served goes behind its equals, as does a new or returning one.
        if is_served || (rank_before.is_none() && line.waiting_count() > 0) {
            self.ticks += 1;
            line.rank.last_served = self.ticks;
        }

        let rank = line.waiting_rank();
        if rank != rank_before {
            if let Some(rank_before) = rank_before {
                self.ready_keys.remove(&(rank_before, id));
            }
            self.ready_keys.extend(rank.map(|rank| (rank, id)));
        }

        if line.entry_count == 0 {
            self.ids.remove(&line.key);
            self.lines.remove(&id);
        }
    }
}
