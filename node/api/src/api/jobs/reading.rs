//! Reads the records of jobs that their owners have listed.

use super::Listing;
use super::page::ListedJob;
use crate::api::move_retry::read_records_at_owner;
use narad_base::messages::ReplayRange;
use narad_base::messages::commands::QueueCommandOutcome;
use narad_core::ids::{PartitionIndex, WallMs};
use narad_core::leases::UnfinishedJob;
use narad_wire::error::WireFault;
use std::time::{Duration, Instant};

/// Time limit for reading one batch of records, since records far apart cost one read each.
const READING_MAX_TIME: Duration = Duration::from_secs(1);

pub(super) type PlacedJob = (PartitionIndex, UnfinishedJob);

impl Listing<'_> {
    /// Reads the first of these jobs, at least one, and returns them with the number that were
    /// passed. That includes records which were acked and deleted meanwhile.
    pub(super) async fn read_jobs(
        &self,
        jobs: &[PlacedJob],
        listed: &QueueCommandOutcome,
        max_bytes: usize,
    ) -> Result<(Vec<ListedJob>, usize), WireFault> {
        let began = Instant::now();
        let is_next = |job: &PlacedJob, next: &PlacedJob| {
            job.0 == next.0 && job.1.offset.plus(1) == next.1.offset
        };
        let mut read = Vec::new();
        let mut passed = 0;
        let mut bytes = 0;

        while let Some(run) = jobs[passed..].chunk_by(is_next).next() {
            let (partition, first) = run[0];
            let range = ReplayRange {
                partition,
                from: first.offset,
                from_time: WallMs(0),
                to: first.offset.plus(run.len() as u64),
                max_records: run.len(),
                max_bytes: max_bytes - bytes,
                waiting_only: false,
            };
            let name = self.topic.name.as_str();
            let batch = read_records_at_owner(self.api.shard(), name, range, false).await?;

            let covered = run.partition_point(|(_, job)| job.offset < batch.next);
            passed += covered.max(1);
            for (offset, record) in batch.records {
                bytes += record.bytes();
                let job = run.get(offset.0.wrapping_sub(first.offset.0) as usize);
                read.extend(job.map(|(_, job)| ListedJob {
                    partition,
                    job: *job,
                    // Copying the record frees the whole frame that it was read from.
                    record: record.to_record().into(),
                    reason: listed.reason((partition, offset)).cloned(),
                    detail: None,
                }));
            }

            if bytes >= max_bytes || began.elapsed() >= READING_MAX_TIME {
                break;
            }
        }

        Ok((read, passed))
    }
}
