//! Reads the records that only an old, forgotten or rescued copy holds.
//!
//! [`narad_core::salvage`] defines the terms. The caller reads a batch, makes its records durable
//! elsewhere, and only then advances the reader. An interruption therefore repeats records, but
//! skips none.
//!
//! Progress is saved in one of two ways. A salvage that began at the frontier moves the frontier.
//! One that began at a salvage point notes its range in `salvage.json` instead. The records below
//! the point must stay unacked, because the owner that has them may be lost too.
//!
//! Invariants: progress never passes a record that was left out for its salvage point, so a later
//! salvage can still ignore that point. Progress that is lost costs duplicates.

use super::Log;
use crate::disk;
use crate::error::StorageError;
use crate::format::record::Record;
use crate::format::segment::Owner;
use crate::layout::{FoundStaging, SALVAGE_FILE};
use crate::options::Options;
use crate::staging::RESCUED_EPOCH;
use crate::store::Store;
use narad_core::ids::Offset;
use narad_core::meta::EpochEndCause;
use narad_core::reclaim::first_offset_to_salvage;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The note has three numbers and a flag.
const NOTE_MAX_BYTES: usize = 4_096;

/// `salvage.json` in a copy's directory.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SalvageNote {
    /// See [`EpochEndCause::for_log_reopened_at`].
    reopened_at: Option<Offset>,
    /// Offsets above the frontier that the cluster has.
    handed_over: Range<Offset>,
    /// A salvage has passed records that it could not read.
    has_damage: bool,
}

impl Log {
    /// Opens a copy that [`crate::rescue_staging`] has made.
    pub async fn open_rescued(
        rescued: &FoundStaging,
        options: &Options,
    ) -> Result<Self, StorageError> {
        let owner = Owner::Partition(rescued.key);
        let (store, _) = Store::open(&rescued.path, owner, RESCUED_EPOCH, options, None).await?;
        Ok(Self(store))
    }

    /// Durably notes that a move's target may have other records from the high-watermark on.
    pub async fn note_reopening(&self) -> Result<(), StorageError> {
        let mut note = self.read_note().await?;

        // The logs may differ from the earliest reopening on, so a later one changes nothing.
        if note
            .reopened_at
            .is_some_and(|earlier| earlier <= self.hwm())
        {
            return Ok(());
        }

        note.reopened_at = Some(self.hwm());
        self.write_note(&note).await
    }

    /// Takes [`Self::note_reopening`] back, once the target has compared its copy with this log.
    pub async fn forget_reopening(&self) -> Result<(), StorageError> {
        disk::remove_file(&self.dir().join(SALVAGE_FILE)).await
    }

    /// Durably notes that no salvage has to hand these offsets over.
    pub async fn note_handed_over(&self, offsets: Range<Offset>) -> Result<(), StorageError> {
        let mut note = self.read_note().await?;
        note.handed_over = offsets;
        self.write_note(&note).await
    }

    /// Durably notes that a salvage has met damage, before its progress hides that.
    pub async fn note_salvage_damage(&self) -> Result<(), StorageError> {
        let mut note = self.read_note().await?;
        note.has_damage = true;
        self.write_note(&note).await
    }

    /// Whether any salvage of this copy has met damage.
    pub async fn has_salvage_damage(&self) -> Result<bool, StorageError> {
        Ok(self.read_note().await?.has_damage)
    }

    async fn read_note(&self) -> Result<SalvageNote, StorageError> {
        let bytes = disk::read_small(&self.dir().join(SALVAGE_FILE), NOTE_MAX_BYTES).await?;
        let Some(bytes) = bytes else {
            return Ok(SalvageNote::default());
        };

        // A damaged note counts as the one that salvages and keeps most.
        Ok(serde_json::from_slice(&bytes).unwrap_or(SalvageNote {
            reopened_at: Some(self.frontier()),
            has_damage: true,
            ..SalvageNote::default()
        }))
    }

    async fn write_note(&self, note: &SalvageNote) -> Result<(), StorageError> {
        let bytes = serde_json::to_vec(note).expect("numbers are JSON");
        disk::replace_file(&self.dir().join(SALVAGE_FILE), bytes).await
    }
}

/// The next records of a salvage.
#[derive(Debug)]
pub struct SalvageBatch {
    /// The records to hand over, in order.
    pub records: Vec<Record>,
    /// How many offsets could not be read.
    pub damaged: u64,
    /// The offset after the batch.
    pub next: Offset,
}

/// Reads a copy from its salvage point on. The caller has restored the log's acks, and has taken
/// back those that a child lacks.
#[derive(Debug)]
pub struct SalvageReader {
    log: Log,
    /// The offsets that this salvage has handed over or left out.
    passed: Range<Offset>,
    /// The offsets that the cluster had before this salvage began.
    handed_over: Range<Offset>,
    /// The salvage began at a salvage point, and not at the frontier.
    has_point: bool,
    skips_acked: bool,
}

impl SalvageReader {
    /// Begins the salvage of a log whose epoch has ended like this.
    pub async fn new(
        log: &Log,
        end: EpochEndCause,
        is_ordered: bool,
    ) -> Result<Self, StorageError> {
        let note = log.read_note().await?;
        let end = end.for_log_reopened_at(note.reopened_at);
        let from = first_offset_to_salvage(end, log.frontier()).max(log.start());

        Ok(Self {
            log: log.clone(),
            passed: from..from,
            handed_over: note.handed_over,
            has_point: end != EpochEndCause::Forgotten,
            // A promoted owner may run a key's older record again, so the newer ones must follow it
            // (J6).
            skips_acked: !(is_ordered && matches!(end, EpochEndCause::Promoted { .. })),
        })
    }

    /// The number of unacked records below the salvage point, which are left out.
    pub fn carried_count(&self) -> u64 {
        let from = self.log.frontier().max(self.log.start());
        let to = self.passed.start.min(self.log.hwm());

        let acked = self.log.acked().into_iter();
        let acked_count: u64 = acked
            .map(|range| range.to.min(to).0.saturating_sub(range.from.max(from).0))
            .sum();
        to.0.saturating_sub(from.0 + acked_count)
    }

    /// Reads the batch behind the last [`Self::advance_to`]; `None` at the high-watermark.
    pub async fn read(
        &self,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Option<SalvageBatch>, StorageError> {
        let from = self.passed.end;
        if from >= self.log.hwm() {
            return Ok(None);
        }

        // A read passes over damage. One that does not advance would make the caller loop for ever.
        let batch = self.log.read(from, max_records, max_bytes).await?;
        if batch.next <= from {
            let problem = format!("reading does not get past offset {from}");
            return Err(StorageError::damaged(self.log.dir(), problem));
        }

        let wanted = batch
            .records
            .iter()
            .filter(|(offset, _)| self.wants(*offset));
        Ok(Some(SalvageBatch {
            records: wanted.map(|(_, record)| record.to_record()).collect(),
            damaged: batch.skipped,
            next: batch.next,
        }))
    }

    fn wants(&self, offset: Offset) -> bool {
        let is_acked = offset < self.log.frontier() || self.log.is_acked_ahead(offset);
        !(self.handed_over.contains(&offset) || (self.skips_acked && is_acked))
    }

    /// Notes that the records below `next` are durable elsewhere.
    pub fn advance_to(&mut self, next: Offset) {
        self.passed.end = self.passed.end.max(next);
    }

    /// Makes the progress durable, so that another salvage does not repeat it.
    pub async fn save_progress(&self) -> Result<(), StorageError> {
        if self.passed.is_empty() {
            return Ok(());
        }
        if self.has_point {
            return self.log.note_handed_over(self.passed.clone()).await;
        }

        assert!(
            self.passed.start <= self.log.frontier().max(self.log.start()),
            "the frontier would pass records that were not salvaged"
        );

        // The children's cursors advance too, or the next salvage would take these acks back. The
        // meta file is written in place, which works on a full disk too.
        let mut cursors = self.log.cursors();
        for cursor in &mut cursors {
            cursor.next = cursor.next.max(self.passed.end);
        }
        self.log.set_cursors(cursors);
        self.log.set_frontier(self.passed.end);
        self.log.persist_meta().await
    }
}
