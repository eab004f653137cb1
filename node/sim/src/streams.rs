//! A partition feeds one child, while failed writes make its owner recover the log again and again.
//! The recovered log may be shorter or longer. The child must store each record exactly once.
//!
//! Invariants: it follows `node/shard/src/open/reopen.rs` and `deliver/feeder.rs`; streams and
//! repeats are decided by the code that a node runs.

use crate::hash::Hash128;
use crate::search::{Successors, explore_by};
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::fanout::{Cursor, dedup_sequence_for_offset};
use narad_core::ids::{Offset, StreamId, WalSeq};
use std::collections::BTreeMap;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The recovered log goes on from the saved cursor.
    CursorComesFromDisk,
    /// The cursor is kept, but not its stream.
    StreamIsForgotten,
    /// The cursor is not cut to a shorter log.
    CursorIsNotCut,
    /// The feeder of the recovered log draws no new stream.
    StreamIsReused,
}

#[derive(Clone, Debug, Default, Hash)]
struct State {
    log: Vec<u8>,
    cursor: Cursor,
    saved: Cursor,
    /// The stream that this opening has drawn.
    stream: u32,
    marks: BTreeMap<u32, WalSeq>,
    child: Vec<u8>,
    /// Records are numbered downwards.
    records_left: u8,
    reopenings_left: u8,
}

impl State {
    const fn hwm(&self) -> Offset {
        Offset(self.log.len() as u64)
    }

    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Successors::of(self);

        let may_append = self.records_left > 0;
        all.offer(may_append, Self::append);
        all.offer(true, |next| next.saved = next.cursor);
        for is_answered in [true, false] {
            all.offer(self.cursor.next < self.hwm(), |next| next.send(is_answered));
        }

        let may_reopen = self.reopenings_left > 0;
        all.offer(may_reopen, |next| next.reopen(off));
        all.offer(may_reopen && may_append, |next| {
            next.append();
            next.reopen(off);
        });
        all.offer(may_reopen && !self.log.is_empty(), |next| {
            next.log.pop();
            next.reopen(off);
        });
        all.into_vec()
    }

    fn append(&mut self) {
        self.log.push(self.records_left);
        self.records_left -= 1;
    }

    fn send(&mut self, is_answered: bool) {
        self.cursor = self.cursor.for_batch(StreamId(self.stream), self.hwm());
        let offset = self.cursor.next;

        let sequence = dedup_sequence_for_offset(offset);
        let mark = self.marks.entry(self.cursor.stream.0).or_default();
        if is_new_wal_sequence(sequence, *mark) {
            *mark = sequence;
            self.child.push(self.log[offset.0 as usize]);
        }

        if is_answered {
            self.cursor.next = offset.plus(1);
        }
    }

    fn reopen(&mut self, off: Option<Mutation>) {
        let hwm = self.hwm();
        self.cursor = match off {
            Some(Mutation::CursorComesFromDisk) => self.saved.truncated_to(hwm),
            Some(Mutation::StreamIsForgotten) => self.cursor.without_stream().truncated_to(hwm),
            Some(Mutation::CursorIsNotCut) => self.cursor,
            Some(Mutation::StreamIsReused) | None => self.cursor.truncated_to(hwm),
        };

        self.stream += u32::from(off != Some(Mutation::StreamIsReused));
        self.reopenings_left -= 1;
    }

    fn broken(&self) -> Option<&'static str> {
        let mut passed = self.log.iter().take(self.cursor.next.0 as usize);
        if !passed.all(|record| self.child.contains(record)) {
            return Some("the child never gets a record");
        }

        let is_each_once = self.child.is_sorted_by(|earlier, later| earlier > later);
        (!is_each_once).then_some("the child stores a record twice")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let first = State {
        stream: 1,
        records_left: 4,
        reopenings_left: 3,
        ..State::default()
    };

    explore_by(Hash128::of, first, |state| state.next(off), State::broken)
}
