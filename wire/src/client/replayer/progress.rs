//! Where a replay stands, where it ends, and which gaps it has met. It makes no calls.
//!
//! Invariants: after a gap's error, the position is where the log goes on.

use crate::client::calls::ReplayRequest;
use crate::client::model::ReplayBatch;
use crate::error::{ErrorCode, Subcode, WireError, WireFault};
use crate::limits::BATCH_MAX_RECORDS;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::plural::count_with_noun;

pub(super) struct Progress {
    pub(super) partition: PartitionIndex,
    pub(super) from_time: WallMs,
    pub(super) follows: bool,
    /// Offset 0 is meant as it is, and does not stand for the oldest record.
    pub(super) is_exact: bool,
    position: Offset,
    to: Offset,
    /// Where the log ended at the latest answer; `None` before the first.
    log_end: Option<Offset>,
    /// The topic whose log the position is in; 0 until an answer has named it.
    topic_id: u64,
    skipped: u64,
    /// The damaged records of the latest batch. They are reported after its intact ones.
    unreported: u64,
}

impl Progress {
    pub(super) fn new(partition: PartitionIndex, from: Offset, to: Option<Offset>) -> Self {
        Self {
            partition,
            from_time: WallMs(0),
            follows: false,
            is_exact: false,
            position: from,
            to: to.unwrap_or(Offset(u64::MAX)),
            log_end: None,
            topic_id: 0,
            skipped: 0,
            unreported: 0,
        }
    }

    pub(super) const fn position(&self) -> Offset {
        self.position
    }

    pub(super) const fn skipped(&self) -> u64 {
        self.skipped
    }

    pub(super) fn is_done(&self) -> bool {
        self.log_end.is_some() && self.position >= self.to
    }

    pub(super) fn is_at_end_of_log(&self) -> bool {
        self.log_end.is_some_and(|end| self.position >= end)
    }

    pub(super) fn request(&self, max_bytes: u32) -> ReplayRequest {
        // The time finds the first record. Later ones may be older again, and are left out here.
        let from_time = match self.log_end {
            None => self.from_time,
            Some(_) => WallMs(0),
        };
        ReplayRequest {
            partition: self.partition,
            from: self.position,
            from_time,
            to: self.to,
            max_records: BATCH_MAX_RECORDS as u32,
            max_bytes,
        }
    }

    /// Takes the answer to [`Self::request`], and returns what the reader gets of it.
    pub(super) fn accept(&mut self, mut batch: ReplayBatch) -> Result<ReplayBatch, WireError> {
        self.check_topic(&batch)?;
        let asked = self.position;
        let is_first = self.log_end.is_none();

        let means_oldest = is_first && asked == Offset(0) && !self.is_exact;
        if asked < batch.start && asked < self.to && !means_oldest {
            self.position = batch.start;
            let last = batch.start.min(self.to).0 - 1;
            let what = format!("offsets {asked} to {last} are no longer kept");
            return Err(self.gap(ErrorCode::Refused, Subcode::RecordsDeleted, &what));
        }

        // A follower would miss the records that fill the log up to its position. Another replay
        // must find the log as long as it was.
        let needed_end = match (self.follows, is_first) {
            (true, _) => asked,
            (false, false) => self.to,
            (false, true) => Offset(0),
        };
        if !self.follows {
            self.to = self.to.min(batch.hwm);
        }
        self.log_end = Some(batch.hwm);
        if batch.hwm < needed_end {
            self.position = asked.min(batch.hwm);
            let what = format!("the log ends at {}, before offset {needed_end}", batch.hwm);
            return Err(self.gap(ErrorCode::Refused, Subcode::BeyondEnd, &what));
        }

        if !is_first && batch.next <= asked && asked < self.to.min(batch.hwm) {
            let message = format!("a replay from {asked} goes on at {}", batch.next);
            return Err(WireError::Protocol { message });
        }

        self.position = batch.next.max(asked);
        self.skipped += batch.skipped;
        self.unreported = batch.skipped;
        batch
            .records
            .retain(|stored| stored.record.time >= self.from_time);
        Ok(batch)
    }

    /// An offset of a deleted topic says nothing about a new one of the same name.
    fn check_topic(&mut self, batch: &ReplayBatch) -> Result<(), WireError> {
        if batch.topic_id == 0 {
            return Ok(());
        }
        let earlier = std::mem::replace(&mut self.topic_id, batch.topic_id);
        if earlier == 0 || earlier == batch.topic_id {
            return Ok(());
        }

        self.position = batch.start;
        self.log_end = None;
        let what = "the topic was deleted and created again";
        Err(self.gap(ErrorCode::Refused, Subcode::TopicReplaced, what))
    }

    pub(super) fn report_damage(&mut self) -> Result<(), WireError> {
        let count = std::mem::take(&mut self.unreported);
        if count == 0 {
            return Ok(());
        }
        let records = count_with_noun(count, "record", "records");
        let what = format!(
            "{records} before offset {} could not be read",
            self.position
        );
        Err(self.gap(ErrorCode::Corrupt, Subcode::RecordsDamaged, &what))
    }

    fn gap(&self, code: ErrorCode, cause: Subcode, what: &str) -> WireError {
        let message = format!("partition {}: {what}", self.partition.0);
        let hint = format!("go on at offset {}", self.position);
        WireFault::new(code, message)
            .detail(cause)
            .hint(hint)
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::model::Replayed;
    use narad_core::record::Record;

    fn from(offset: u64) -> Progress {
        Progress::new(PartitionIndex(0), Offset(offset), None)
    }

    /// An answer with these offsets, of a log that has `start..hwm`. A record's time is its offset.
    fn batch(offsets: &[u64], start: u64, hwm: u64) -> ReplayBatch {
        let stored = |&offset: &u64| Replayed {
            offset: Offset(offset),
            record: Record {
                time: WallMs(offset),
                ..Record::new("v")
            },
        };
        ReplayBatch {
            records: offsets.iter().map(stored).collect(),
            next: Offset(offsets.iter().max().map_or(hwm, |last| last + 1)),
            start: Offset(start),
            hwm: Offset(hwm),
            skipped: 0,
            topic_id: 7,
        }
    }

    #[test]
    fn a_topic_that_was_created_again_is_an_error_after_which_its_new_log_begins() {
        let mut progress = from(0);
        progress.follows = true;
        progress.accept(batch(&[0, 1], 0, 2)).unwrap();
        let replaced = ReplayBatch {
            topic_id: 8,
            ..batch(&[2, 3], 0, 4)
        };
        let error = progress.accept(replaced).unwrap_err();
        assert_eq!(error.subcode(), Some(Subcode::TopicReplaced));
        assert_eq!(progress.position(), Offset(0));
    }

    #[test]
    fn a_deleted_offset_is_an_error_after_which_the_log_goes_on() {
        let mut progress = from(10);
        let error = progress.accept(batch(&[400], 400, 405)).unwrap_err();
        assert_eq!(error.subcode(), Some(Subcode::RecordsDeleted));
        assert_eq!(progress.position(), Offset(400));
    }

    #[test]
    fn offset_0_means_the_oldest_record_only_at_first() {
        let mut progress = from(0);
        progress.follows = true;
        progress.accept(batch(&[], 0, 0)).unwrap();
        assert!(progress.accept(batch(&[7], 7, 8)).is_err());

        assert!(from(0).accept(batch(&[7], 7, 8)).is_ok());
    }

    #[test]
    fn offsets_that_compaction_has_freed_are_no_error() {
        let mut progress = from(3);
        progress.accept(batch(&[5, 9], 0, 10)).unwrap();
        assert!(progress.report_damage().is_ok() && progress.is_done());
    }

    #[test]
    fn damage_is_reported_once_and_after_the_intact_records() {
        let mut progress = from(0);
        let damaged = ReplayBatch {
            skipped: 2,
            ..batch(&[0, 3], 0, 9)
        };
        assert_eq!(progress.accept(damaged).unwrap().records.len(), 2);
        assert!(progress.report_damage().unwrap_err().is_replay_gap());
        assert!(progress.report_damage().is_ok());
    }

    #[test]
    fn a_replay_ends_where_the_log_first_ended() {
        let mut progress = from(0);
        progress.accept(batch(&[0], 0, 2)).unwrap();
        assert_eq!(progress.request(1).to, Offset(2));
        progress.accept(batch(&[1], 0, 50)).unwrap();
        assert!(progress.is_done());
    }

    #[test]
    fn a_follower_beyond_the_end_is_told() {
        let mut progress = from(100);
        progress.follows = true;
        let error = progress.accept(batch(&[], 0, 90)).unwrap_err();
        assert_eq!(error.subcode(), Some(Subcode::BeyondEnd));
        assert_eq!(progress.position(), Offset(90));
    }

    #[test]
    fn an_older_record_after_a_newer_one_is_left_out() {
        let mut progress = from(0);
        progress.from_time = WallMs(5);
        let kept = progress.accept(batch(&[5, 2, 6], 0, 7)).unwrap().records;
        let offsets = Vec::from_iter(kept.iter().map(|stored| stored.offset.0));
        assert_eq!(offsets, [5, 6]);
    }
}
