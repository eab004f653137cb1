//! Reads the records of jobs that their owners have listed.

use super::Listing;
use super::page::ListedJob;
use crate::api::move_retry::read_records_at_owner;
use narad_base::messages::commands::{QueueCommandOutcome, RecordPosition};
use narad_base::messages::{ReplayBatch, ReplayRange};
use narad_core::ids::{PartitionIndex, WallMs};
use narad_core::leases::UnfinishedJob;
use narad_wire::error::WireFault;
use std::time::{Duration, Instant};

/// Time limit for reading one batch of records, since records far apart cost one read each.
const READING_MAX_TIME: Duration = Duration::from_secs(1);

pub(super) type PlacedJob = (PartitionIndex, UnfinishedJob);

impl Listing<'_> {
    /// Reads the first of these jobs, at least one, and returns them with the number that were
    /// covered. That includes records which were acked and deleted meanwhile, and damaged ones,
    /// which are noted.
    pub(super) async fn read_jobs(
        &mut self,
        jobs: &[PlacedJob],
        listing: &QueueCommandOutcome,
        max_bytes: usize,
    ) -> Result<(Vec<ListedJob>, usize), WireFault> {
        let started_at = Instant::now();
        let is_consecutive = |job: &PlacedJob, next: &PlacedJob| {
            job.0 == next.0 && job.1.offset.plus(1) == next.1.offset
        };
        let mut loaded_jobs = Vec::new();
        let mut covered_count = 0;
        let mut bytes_read = 0;

        // Each run of consecutive offsets in one partition takes one read.
        while let Some(run) = jobs[covered_count..].chunk_by(is_consecutive).next() {
            let (partition, first_job) = run[0];
            let range = ReplayRange {
                partition,
                from: first_job.offset,
                from_time: WallMs(0),
                to: first_job.offset.plus(run.len() as u64),
                max_records: run.len(),
                max_bytes: max_bytes - bytes_read,
                waiting_only: false,
            };
            let name = self.topic.name.as_str();
            let batch = read_records_at_owner(self.api.shard(), name, range, false).await?;

            let covered_in_run = run.partition_point(|(_, job)| job.offset < batch.next);
            covered_count += covered_in_run.max(1);
            self.damaged
                .extend(damaged_places(&run[..covered_in_run], &batch));

            for (offset, record) in batch.records {
                bytes_read += record.bytes();
                let job = run.get(offset.0.wrapping_sub(first_job.offset.0) as usize);
                loaded_jobs.extend(job.map(|(_, job)| ListedJob {
                    partition,
                    job: *job,
                    // Copying the record frees the whole frame that it was read from.
                    record: record.to_record().into(),
                    reason: listing.reason((partition, offset)).cloned(),
                    detail: None,
                }));
            }

            if bytes_read >= max_bytes || started_at.elapsed() >= READING_MAX_TIME {
                break;
            }
        }

        Ok((loaded_jobs, covered_count))
    }
}

/// The places of the jobs that a read has passed because their records are damaged. The batch has
/// only their number, which leaves out the records that were deleted or removed by compaction.
fn damaged_places(covered: &[PlacedJob], batch: &ReplayBatch) -> Vec<RecordPosition> {
    let is_absent = |offset| {
        let found = batch.records.binary_search_by_key(&offset, |read| read.0);
        found.is_err()
    };

    covered
        .iter()
        .map(|(partition, job)| (*partition, job.offset))
        .filter(|(_, offset)| *offset >= batch.start && is_absent(*offset))
        .take(batch.skipped as usize)
        .collect()
}
