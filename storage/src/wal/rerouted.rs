//! The file `rerouted`: the entries of a WAL whose records went to other partitions.
//!
//! One entry that waits holds the WAL's frontier back, and a restart sends all later ones again. A
//! partition recognises what it has stored, but it has never seen a rerouted entry. So those are
//! saved as done, each with the done entries around it, which keeps the ranges few.
//!
//! A WAL that loses its tail uses sequences again, and an old file would then end new entries. The
//! file therefore names the WAL's last entry and its sender, and counts only if the WAL has both.
//!
//! Invariants: a file that is missing, damaged or old costs duplicates, never a record.

use super::Wal;
use super::ranges::RangeSet;
use crate::disk;
use crate::error::StorageError;
use crate::format::slots::SlotFormat;
use crate::format::{put, u64_at};
use crate::layout::REROUTED_FILE;
use crate::limits::PLAIN_VERSION;
use glommio::sync::Semaphore;
use narad_core::ids::WalSeq;
use std::cell::{Cell, RefCell};

/// Each reroute writes the whole file. That many bytes hold about 65,000 ranges, and between any
/// two of them a record waits for its owner. Further ranges are not saved.
const FILE_MAX_BYTES: usize = 1 << 20;
const RANGES_MAX: usize = (FILE_MAX_BYTES - HEADER_BYTES - 4) / RANGE_BYTES;
const SENDER_AT: usize = 24;
const HEADER_BYTES: usize = 32;
const RANGE_BYTES: usize = 16;

/// The file is replaced as a whole, so it has one slot. Its generation is the WAL's last sequence.
const FORMAT: SlotFormat = SlotFormat {
    body_at: HEADER_BYTES,
    item_bytes: RANGE_BYTES,
    ..SlotFormat::new(b"NARADRRT", PLAIN_VERSION, FILE_MAX_BYTES)
};

#[derive(Debug)]
pub(super) struct ReroutedEntries {
    ranges: RefCell<RangeSet>,
    /// The number of reroutes, and how many of them the file has.
    count: Cell<u64>,
    saved_count: Cell<u64>,
    /// Reroutes that wait for it share the next write.
    saving: Semaphore,
}

impl ReroutedEntries {
    pub(super) fn new() -> Self {
        Self {
            ranges: RefCell::default(),
            count: Cell::new(0),
            saved_count: Cell::new(0),
            saving: Semaphore::new(1),
        }
    }
}

impl Wal {
    /// Marks entries as done durably, after their records were appended for other partitions.
    ///
    /// # Errors
    /// The disk's error. The entries are done all the same, and [`Self::checkpoint`] tries again.
    pub async fn end_rerouted(&self, seqs: &[WalSeq]) -> Result<(), StorageError> {
        let rerouted = &self.0.rerouted;
        self.done(seqs);

        for seq in seqs {
            let range = self.0.done.borrow().above.around(seq.0.saturating_sub(1));
            if let Some((from, until)) = range {
                rerouted.ranges.borrow_mut().add(from, until);
            }
        }

        rerouted.count.update(|count| count + 1);
        self.save_rerouted().await
    }

    pub(super) async fn save_rerouted(&self) -> Result<(), StorageError> {
        let rerouted = &self.0.rerouted;
        let _permit = rerouted.saving.acquire_permit(1).await;
        let count = rerouted.count.get();
        if rerouted.saved_count.get() == count {
            return Ok(());
        }

        // The ranges may cover lost entries, and a restart must still know of the loss.
        let bytes = self.encode_rerouted();
        self.0.persist_lost().await?;
        disk::replace_file(&self.dir().join(REROUTED_FILE), bytes).await?;

        rerouted.saved_count.set(count);
        Ok(())
    }

    pub(super) fn has_rerouted(&self) -> bool {
        self.0.rerouted.ranges.borrow().iter().next().is_some()
    }

    pub(super) fn encode_rerouted(&self) -> Vec<u8> {
        let last = WalSeq(self.end().0 - 1);
        let mut header = [0; HEADER_BYTES];
        put(
            &mut header,
            SENDER_AT,
            &self.sender_of(last).0.to_le_bytes(),
        );

        // The frontier may not be saved yet, so all that lies below it is the first range.
        let mut ranges = self.0.rerouted.ranges.borrow_mut();
        ranges.add(0, self.0.done.borrow().low);

        let offsets = ranges.iter().take(RANGES_MAX).flat_map(<[u64; 2]>::from);
        let body = Vec::from_iter(offsets.flat_map(u64::to_le_bytes));
        FORMAT.encode(last.0, &header, &body)
    }

    pub(super) async fn restore_rerouted(&self) {
        let path = self.dir().join(REROUTED_FILE);
        let bytes = match disk::read_small(&path, FILE_MAX_BYTES).await {
            Ok(None) => return,
            read => read.ok().flatten().unwrap_or_default(),
        };

        let slots = FORMAT.decode_file(&bytes, |(last, header, body)| {
            Ok((WalSeq(last), u64_at(header, SENDER_AT), body.to_vec()))
        });
        let Some((last, sender, body)) = slots.ok().and_then(|slots| slots.newest) else {
            tracing::warn!(path = %path.display(), "this file cannot be read, so records that took a detour may be stored twice");
            return;
        };
        if last >= self.end() || self.sender_of(last).0 != sender {
            return;
        }

        for range in body.chunks_exact(RANGE_BYTES) {
            let from = u64_at(range, 0);
            let until = u64_at(range, 8).min(last.0);
            self.0.done.borrow_mut().above.add(from, until);
            self.0.rerouted.ranges.borrow_mut().add(from, until);
        }
    }
}
