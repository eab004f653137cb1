//! The index of a [fair](super::fair) topic: a line of due jobs for each key, and whose turn it is.
//!
//! Each indexed, due or leased job has an *entry* that names its line and its [`Stage`]. The lease
//! table reports every change of a stage, so a line's counts are always exact. Its queues are not:
//! a record that leaves from the middle, as by a cancel, stays there until it reaches the front.
//!
//! Invariants: the front of a queue is a record that waits in it; a key without entries has no
//! line; exactly the lines with a waiting job are in `turns`.

use super::{KeyHash, OffsetRange};
use crate::budget::{MEMORY_PER_FAIR_KEY_BYTES, MEMORY_PER_FAIR_RANGE_BYTES};
use crate::ids::Offset;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

/// Entries lie in chunks of consecutive offsets, so that a backlog costs 10 bytes a record.
const CHUNK_RECORDS: u64 = 32;
/// A chunk with its share of the tree.
const CHUNK_BYTES: u64 = size_of::<Chunk>() as u64 + 64;
/// A queue is swept once it has so many more ranges than twice its records.
const STALE_RANGES_MAX: usize = 16;

/// What an unfinished record is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// It waits in its line, and has no job in the table.
    Fresh,
    /// It waits in its line as a retry or a delayed job.
    Due,
    /// It is reserved or leased.
    Held,
    /// It has come back without a delay, and is about to join its line again.
    Returned,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LineId(u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    line: LineId,
    stage: Stage,
}

type Chunk = [Option<Entry>; CHUNK_RECORDS as usize];

#[derive(Clone, Debug, Default, Hash)]
struct Entries(BTreeMap<u64, Box<Chunk>>);

impl Entries {
    fn get(&self, offset: Offset) -> Option<Entry> {
        self.0.get(&(offset.0 / CHUNK_RECORDS))?[(offset.0 % CHUNK_RECORDS) as usize]
    }

    fn set(&mut self, offset: Offset, entry: Option<Entry>) {
        let number = offset.0 / CHUNK_RECORDS;
        let chunk = self.0.entry(number).or_default();
        chunk[(offset.0 % CHUNK_RECORDS) as usize] = entry;

        if entry.is_none() && chunk.iter().all(Option::is_none) {
            self.0.remove(&number);
        }
    }

    fn first_from(&self, from: Offset) -> Option<Offset> {
        let mut chunks = self.0.range(from.0 / CHUNK_RECORDS..);
        chunks.find_map(|(number, chunk)| {
            let first = number * CHUNK_RECORDS;
            let mut indexes = from.0.saturating_sub(first)..CHUNK_RECORDS;
            let index = indexes.find(|index| chunk[*index as usize].is_some())?;
            Some(Offset(first + index))
        })
    }

    fn within(&self, range: OffsetRange) -> impl Iterator<Item = (Offset, Entry)> {
        let chunks = self.0.range(range.from.0 / CHUNK_RECORDS..);
        let slots = chunks.flat_map(|(number, chunk)| {
            let offsets = (number * CHUNK_RECORDS..).map(Offset);
            offsets.zip(chunk.iter())
        });

        let slots = slots.skip_while(move |(offset, _)| *offset < range.from);
        let slots = slots.take_while(move |(offset, _)| *offset < range.to);
        slots.filter_map(|(offset, entry)| Some((offset, (*entry)?)))
    }
}

/// The records of one line that wait in one stage, in the order of their arrival.
#[derive(Clone, Debug, Default, Hash)]
struct Queue {
    ranges: VecDeque<OffsetRange>,
    record_count: usize,
}

impl Queue {
    fn first(&self) -> Option<Offset> {
        Some(self.ranges.front()?.from)
    }

    fn push(&mut self, offset: Offset) {
        self.record_count += 1;
        match self.ranges.back_mut() {
            Some(last) if last.to == offset => last.to = offset.plus(1),
            _ => self.ranges.push_back(OffsetRange::single_offset(offset)),
        }
    }

    /// Whether a record is about among the first `count`, in a queue that is in offset order.
    fn is_among_first(&self, offset: Offset, count: usize) -> bool {
        if self.record_count <= count {
            return true;
        }

        let index = self.ranges.partition_point(|range| range.to <= offset);
        let before_range = index * self.record_count / self.ranges.len();
        let within_range = offset.0.saturating_sub(self.ranges[index].from.0);
        before_range as u64 + within_range < count as u64
    }

    /// Notes that a record has left. `is_waiting` tells which ones have not.
    fn note_departure(&mut self, is_waiting: impl Fn(Offset) -> bool) {
        self.record_count -= 1;

        while let Some(front) = self.ranges.front_mut()
            && !is_waiting(front.from)
        {
            front.from = front.from.plus(1);
            if front.from == front.to {
                self.ranges.pop_front();
            }
        }

        if self.ranges.len() > 2 * self.record_count + STALE_RANGES_MAX {
            let is_in_use =
                |range: &OffsetRange| (range.from.0..range.to.0).map(Offset).any(&is_waiting);
            self.ranges.retain(is_in_use);
        }
        if self.ranges.capacity() > 4 * self.ranges.len() + 4 {
            self.ranges.shrink_to(2 * self.ranges.len());
        }
    }
}

/// A line's position among the others. The lowest goes next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Rank {
    leases: u32,
    /// When the line last had a turn, or began to wait.
    turn: u64,
}

#[derive(Clone, Debug, Default, Hash)]
struct Line {
    key: Option<KeyHash>,
    rank: Rank,
    entry_count: usize,
    fresh: Queue,
    due: Queue,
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
        self.fresh.ranges.len() + self.due.ranges.len()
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

/// The record whose turn it is.
#[derive(Clone, Copy, Debug)]
pub(super) struct NextInTurn {
    pub(super) offset: Offset,
    /// The leases of its key.
    pub(super) level: u32,
}

/// The lines of one partition. Records without a key share one line, which has no bound.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct KeyLines {
    /// Every fresh record below this offset has an entry.
    end: Offset,
    entries: Entries,
    ids: BTreeMap<Option<KeyHash>, LineId>,
    lines: BTreeMap<LineId, Line>,
    turns: BTreeSet<(Rank, LineId)>,
    last_id: LineId,
    last_turn: u64,
    record_count: usize,
    fresh_count: usize,
    held_count: usize,
    range_count: usize,
}

impl KeyLines {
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
        self.entries.0.len() as u64 * CHUNK_BYTES
            + self.lines.len() as u64 * MEMORY_PER_FAIR_KEY_BYTES
            + self.range_count as u64 * MEMORY_PER_FAIR_RANGE_BYTES
    }

    /// The jobs that wait in the lines of keys with at least `bound` leases.
    pub(super) fn waiting_count_at(&self, bound: u32) -> u64 {
        let ranked = self.turns.iter().rev();
        let full = ranked.take_while(|(rank, _)| rank.leases >= bound);
        let lines = full.map(|(_, id)| &self.lines[id]);

        let keyed = lines.filter(|line| line.key.is_some());
        keyed.map(|line| line.waiting_count() as u64).sum()
    }

    pub(super) fn waiting_key_count(&self) -> usize {
        self.turns.len()
    }

    /// Whether the index has neither passed this offset, nor an entry from there on.
    pub(super) fn ends_by(&self, end: Offset) -> bool {
        self.end <= end && self.entries.first_from(end).is_none()
    }

    /// The records of a range that are among the next `turns` of their key, or have a job.
    pub(super) fn soon_within(
        &self,
        range: OffsetRange,
        turns: usize,
    ) -> impl Iterator<Item = (Offset, Stage)> {
        let is_soon = move |(offset, entry): &(Offset, Entry)| match entry.stage {
            Stage::Fresh => self.lines[&entry.line].fresh.is_among_first(*offset, turns),
            Stage::Due | Stage::Returned => turns > 0,
            Stage::Held => true,
        };
        let soon = self.entries.within(range).filter(is_soon);
        soon.map(|(offset, entry)| (offset, entry.stage))
    }

    /// The next record of the first line that is below the bound. A fresh one lies below `end`.
    pub(super) fn next_in_turn(
        &self,
        bound: Option<u32>,
        due_in_row_max: u8,
        end: Offset,
    ) -> Option<NextInTurn> {
        let next_of = |id: &LineId| {
            let line = &self.lines[id];
            Some(NextInTurn {
                offset: line.next_offset(due_in_row_max, end)?,
                level: line.rank.leases,
            })
        };
        let has_room = |(rank, _): &&(Rank, LineId)| bound.is_none_or(|bound| rank.leases < bound);

        let mut eligible = self.turns.iter().take_while(has_room);
        let next = eligible.find_map(|(_, id)| next_of(id));
        next.or_else(|| next_of(self.ids.get(&None)?))
    }

    /// Sends the line of a record that is about to be reserved behind its equals.
    pub(super) fn count_turn(&mut self, offset: Offset, is_retry: bool) {
        let entry = self.entries.get(offset).expect("the record is in a line");
        let line = self
            .lines
            .get_mut(&entry.line)
            .expect("an entry has its line");

        // A record that an answer had no room for is due too, and must keep its place in its key.
        let has_overtaken = is_retry && line.fresh.record_count > 0;
        line.due_in_row = match has_overtaken {
            true => line.due_in_row.saturating_add(1),
            false => 0,
        };

        self.turns.remove(&(line.rank, entry.line));
        self.last_turn += 1;
        line.rank.turn = self.last_turn;
        self.turns.insert((line.rank, entry.line));
    }

    /// Adds a record that has no entry.
    pub(super) fn insert(&mut self, offset: Offset, key: Option<KeyHash>, stage: Stage) {
        let known = self.ids.get(&key).copied();
        let id = known.unwrap_or_else(|| self.add_line(key));

        self.change(offset, id, None, Some(stage));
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
            self.change(offset, entry.line, Some(entry.stage), Some(stage));
        }
    }

    /// Removes a record's entry, if it has one.
    pub(super) fn forget(&mut self, offset: Offset) {
        if let Some(entry) = self.entries.get(offset) {
            self.change(offset, entry.line, Some(entry.stage), None);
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
    fn change(&mut self, offset: Offset, id: LineId, from: Option<Stage>, to: Option<Stage>) {
        let entry_in = |stage| Entry { line: id, stage };
        self.entries.set(offset, to.map(entry_in));

        let line = self.lines.get_mut(&id).expect("an entry has its line");
        let rank_before = line.waiting_rank();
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

        // A new or returning key joins behind its equals.
        if rank_before.is_none() && line.waiting_count() > 0 {
            self.last_turn += 1;
            line.rank.turn = self.last_turn;
        }

        let rank = line.waiting_rank();
        if rank != rank_before {
            if let Some(rank_before) = rank_before {
                self.turns.remove(&(rank_before, id));
            }
            self.turns.extend(rank.map(|rank| (rank, id)));
        }

        if line.entry_count == 0 {
            self.ids.remove(&line.key);
            self.lines.remove(&id);
        }
    }
}
