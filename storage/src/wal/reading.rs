//! Reads the waiting entries of a WAL.
//!
//! Invariants: a read returns every waiting entry between its start and its last entry, or reports
//! it as lost; the gaps of a compacted segment are no loss.

use super::ranges::{push_range, without};
use super::{Inner, Wal, WalEntry, seq_of};
use crate::error::StorageError;
use crate::limits::READ_AHEAD_BYTES;
use crate::store::read::ReadBatch;
use narad_core::ids::{Offset, WalSeq};
use std::ops::Range;

/// The waiting entries among the offsets that a read of the log has passed.
struct Sifted {
    found: Vec<(WalSeq, WalEntry)>,
    missed: Vec<Range<u64>>,
}

impl Wal {
    /// Durable entries that are not done, from `from` on, ascending: at most `max_records`, and at
    /// most `max_bytes` of content but always one.
    pub async fn read(
        &self,
        from: WalSeq,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Vec<(WalSeq, WalEntry)>, StorageError> {
        let mut entries = Vec::new();
        let mut total_bytes = 0;
        let mut next = from.0.saturating_sub(1);

        // The log returns one record even if it does not fit, and cannot take it back without
        // losing its read-ahead. So the last half of the room is not worth a further read.
        while entries.len() < max_records && total_bytes <= max_bytes / 2 {
            let Some(first) = self.0.first_waiting_from(next) else {
                break;
            };

            let room_bytes = (max_bytes - total_bytes).min(READ_AHEAD_BYTES);
            let room_records = max_records - entries.len();
            let mut batch = self.0.store.read(first, room_records, room_bytes).await?;
            let mut sifted = self.0.sift(first, &batch);
            if !sifted.missed.is_empty() {
                // A read error may be transient, so entries count as lost only if a second read
                // misses them too.
                self.0.store.drop_read_aheads();
                batch = self.0.store.read(first, room_records, room_bytes).await?;
                sifted = self.0.sift(first, &batch);
                self.0.record_lost(&sifted.missed, &batch);
            }

            for (seq, entry) in sifted.found {
                total_bytes += entry.record.bytes();
                if total_bytes > max_bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push((seq, entry));
            }

            if batch.next == first {
                break;
            }
            next = batch.next.0;
        }
        Ok(entries)
    }
}

impl Inner {
    fn first_waiting_from(&self, from: u64) -> Option<Offset> {
        let first = self.waiting().offsets.within(from..u64::MAX).next()?;
        Some(Offset(first.start))
    }

    fn sift(&self, from: Offset, batch: &ReadBatch) -> Sifted {
        // These entries count as waiting only if the journal has missed their end.
        let removed = batch.removed.iter().map(|run| run.from.0..run.to.0);
        self.finish(&Vec::from_iter(removed));

        let waiting = Vec::from_iter(self.waiting().offsets.within(from.0..batch.next.0));
        let mut later = waiting.iter().peekable();
        let mut found = Vec::with_capacity(batch.records.len());
        let mut found_ranges = Vec::new();

        for &(Offset(offset), ref record) in &batch.records {
            while later.next_if(|range| range.end <= offset).is_some() {}
            if later.peek().is_some_and(|range| range.contains(&offset))
                && let Some(entry) = WalEntry::from_record(record.get())
            {
                found.push((seq_of(offset), entry));
                push_range(&mut found_ranges, offset..offset + 1);
            }
        }

        Sifted {
            found,
            missed: without(&waiting, &found_ranges),
        }
    }
}
