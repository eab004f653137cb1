//! Saves which entries of a WAL are done behind its frontier.
//!
//! One entry that waits holds the frontier back. Without more than the frontier, a restart would
//! bring back all later entries. Their partition recognises those that it has stored. But it has
//! never seen a rerouted entry, and if its owner is dead, all of them would go to other partitions.
//!
//! So the done ranges go to the [journal](crate::store::journal) that partitions use for their
//! acks, whose rules keep a range from outliving its entries. It exists only while it is needed.
//!
//! Invariants: a journal that is missing, damaged or old costs duplicates, never a record; a save
//! costs what has changed.

use super::Inner;
use super::ranges::{pack, push_range, unpack, without};
use crate::disk::Flush;
use crate::error::StorageError;
use crate::format::journal::Frame;
use crate::format::update::{decode_wal_update, encode_wal_update};
use crate::limits::JOURNAL_MAX_BYTES;
use narad_core::ids::{Offset, WallMs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

/// Changes are noted for blocks of this many entries, which keeps the notes few.
const BLOCK_ENTRIES: u64 = 4_096;
/// A frame is encoded without a pause, so this bounds how long a save holds up its shard.
const FRAME_RANGES: usize = 32_768;
/// The most bytes of one save: over 30 million ranges. Later ones are left out, so that a snapshot
/// leaves room for changes in its file.
const SAVE_MAX_BYTES: usize = JOURNAL_MAX_BYTES / 8 * 3;

/// What the journal has, and what it lacks.
#[derive(Debug, Default)]
pub(super) struct JournalState {
    /// Maps a block's first offset to the end of the unsaved ranges that begin in the block.
    unsaved: RefCell<BTreeMap<u64, u64>>,
    /// The end of the last saved range. The journal is needless once the frontier is there.
    saved_end: Cell<u64>,
}

impl JournalState {
    pub(super) fn note_done(&self, ranges: &[Range<u64>]) {
        let block_of = |range: &Range<u64>| range.start - range.start % BLOCK_ENTRIES;
        let mut unsaved = self.unsaved.borrow_mut();

        for block in ranges.chunk_by(|a, b| block_of(a) == block_of(b)) {
            let end = unsaved.entry(block_of(&block[0])).or_default();
            *end = block[block.len() - 1].end.max(*end);
        }
    }

    fn note_saved(&self, ranges: &[Range<u64>]) {
        let end = ranges.last().map_or(0, |last| last.end);
        self.saved_end.update(|saved_end| saved_end.max(end));
    }
}

impl Inner {
    pub(super) fn replay_journal(&self) {
        let frames = self.store.state.borrow_mut().recovered.take();

        for frame in frames {
            let packed = decode_wal_update(&frame.update);
            let mut ranges = packed.and_then(unpack).unwrap_or_default();
            ranges.retain(|range| range.end <= frame.hwm.0);
            self.finish(&ranges);
            self.journal.note_saved(&ranges);
        }
        self.journal.unsaved.take();
    }

    /// Whether entries behind the frontier may be done without the journal knowing.
    pub(super) fn has_unsaved_ranges(&self) -> bool {
        let frontier = self.waiting().frontier();

        let mut unsaved = self.journal.unsaved.borrow_mut();
        unsaved.retain(|_, end| *end > frontier);
        !unsaved.is_empty()
    }

    /// Makes durable that the entries which are done by now are done. Calls that wait for one
    /// another share the next write.
    pub(super) async fn save_done(&self) -> Result<(), StorageError> {
        let _permit = self.store.journal_lock.acquire_permit(1).await;

        if self.has_unsaved_ranges() {
            let unsaved = self.journal.unsaved.take();
            let mut spans = Vec::new();
            for (from, until) in unsaved {
                push_range(&mut spans, from..until);
            }

            let appended = self.append_done_within(&spans).await;
            appended.inspect_err(|_| self.journal.note_done(&spans))?;
        }
        self.save_frontier().await
    }

    /// Removes a journal that says no more than the frontier.
    pub(super) async fn remove_spent_journal(&self) -> Result<(), StorageError> {
        let _permit = self.store.journal_lock.acquire_permit(1).await;

        if self.waiting().frontier() >= self.journal.saved_end.get() {
            self.prepare_save().await?;
            self.store.remove_journal().await?;
        }
        Ok(())
    }

    /// Appends the done ranges within ascending spans, or a snapshot if one is due.
    async fn append_done_within(&self, spans: &[Range<u64>]) -> Result<(), StorageError> {
        self.prepare_save().await?;

        let journal = || self.store.state.borrow().journal;
        if journal().is_some_and(|journal| journal.is_due_for_compaction()) {
            self.store.begin_journal_file().await?;
        }

        let everything = 0..self.waiting().end;
        let mut spans = match journal().and_then(|journal| journal.whole_at) {
            Some(_) => spans.to_vec(),
            None => vec![everything],
        };

        let mut saved_bytes = 0;
        loop {
            let packed = pack(&self.take_done_ranges(&mut spans));
            saved_bytes += packed.len();
            let is_last = spans.is_empty() || saved_bytes >= SAVE_MAX_BYTES;

            let frame = Frame {
                owner: self.store.owner,
                epoch: self.store.epoch,
                generation: 0,
                hwm: Offset(self.waiting().end),
                time: WallMs(0),
                update: encode_wal_update(&packed, is_last),
            };
            self.prepare_save().await?;
            self.store
                .append_journal(frame, is_last, Flush::Own)
                .await?;

            if is_last {
                return Ok(());
            }
        }
    }

    /// The first done ranges within the spans, for one frame. The rest of the spans stays.
    fn take_done_ranges(&self, spans: &mut Vec<Range<u64>>) -> Vec<Range<u64>> {
        let waiting = self.waiting();
        let within = spans
            .iter()
            .flat_map(|span| waiting.offsets.within(span.clone()));
        let mut left_out = Vec::from_iter(within.take(FRAME_RANGES));

        let described = match left_out.get(FRAME_RANGES - 1) {
            Some(last) => 0..last.end,
            None => 0..waiting.end,
        };
        left_out.push(described.end..u64::MAX);
        let done = without(spans, &left_out);
        *spans = without(spans, &[described, waiting.end..u64::MAX]);

        // The last range is the one that a full frame cuts off.
        debug_assert_eq!(
            done.last()
                .map_or(0, |last| waiting.offsets.count(last.clone())),
            0,
            "a waiting entry is saved as done"
        );
        self.journal.note_saved(&done);
        done
    }
}
