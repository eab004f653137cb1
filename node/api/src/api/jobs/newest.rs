//! Merges the partitions' jobs, the newest first.
//!
//! Each partition is read from its end down, and the partition whose next job is newest goes next.
//! So times that do not rise with the offsets disturb only the order, and lose no job.

use super::Listing;
use super::page::{ListedJob, PAGE_MAX_BYTES};
use super::reading::PlacedJob;
use narad_base::messages::commands::{LISTED_JOBS_MAX, QueueCommand, QueueCommandOutcome};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::leases::UnfinishedJob;
use narad_wire::error::WireFault;
use std::collections::BTreeMap;

/// A job that was read, and waits for its place in the order.
struct Candidate {
    job: UnfinishedJob,
    time: WallMs,
    found: Found,
}

enum Found {
    NoMatch,
    Match(Box<ListedJob>),
    /// A match that is read again when its turn comes: memory has no room for a large record of
    /// every partition.
    Large(Box<QueueCommandOutcome>),
}

/// Each partition's candidates, the newest last.
type Candidates = BTreeMap<PartitionIndex, Vec<Candidate>>;
type Below = BTreeMap<PartitionIndex, Offset>;

impl Listing<'_> {
    /// Fills the page, and lowers the offsets `below` which each partition goes on.
    pub(super) async fn scan_newest_first(&mut self, below: &mut Below) -> Result<(), WireFault> {
        let partition_count = below.len().max(1);
        let jobs_each = (self.page.jobs_to_scan() / partition_count + 1).min(LISTED_JOBS_MAX);
        let bytes_each = PAGE_MAX_BYTES / partition_count;
        let mut candidates = Candidates::new();

        while !self.page.is_full() {
            // The newest job is known only while every partition has a candidate.
            if candidates.len() < below.len() {
                if !self.page.wants_more() {
                    break;
                }
                self.read_candidates(below, &mut candidates, jobs_each, bytes_each)
                    .await?;
                continue;
            }

            let Some((partition, candidate)) = take_newest(&mut candidates) else {
                break;
            };
            below.insert(partition, candidate.job.offset);

            let matching_job = match candidate.found {
                Found::NoMatch => None,
                Found::Match(job) => Some(*job),
                Found::Large(listing) => {
                    let job = [(partition, candidate.job)];
                    let (mut loaded_jobs, _) = self.read_jobs(&job, &listing, 1).await?;
                    loaded_jobs.pop()
                }
            };
            self.page.add_scanned(matching_job);
        }

        below.retain(|_, offset| offset.0 > 0);
        Ok(())
    }

    /// Reads on in the partitions without a candidate. Those that have no more jobs leave `below`.
    async fn read_candidates(
        &mut self,
        below: &mut Below,
        candidates: &mut Candidates,
        jobs_each: usize,
        bytes_each: usize,
    ) -> Result<(), WireFault> {
        let places = below.iter().map(|(index, offset)| (*index, *offset));
        let places_to_read = places.filter(|(index, _)| !candidates.contains_key(index));
        let places_to_read: Vec<_> = places_to_read.collect();

        for places in places_to_read.chunks(LISTED_JOBS_MAX / jobs_each) {
            let command = QueueCommand::NewestJobs {
                state: self.state,
                below: places.to_vec(),
                max_each: jobs_each,
            };
            let is_wanted = |index| places.iter().any(|place| place.0 == index);
            let listing = self.ask(&command, &is_wanted).await;

            // Partitions that still have jobs are put back by the next loop.
            for (index, _) in places {
                below.remove(index);
            }
            for jobs in listing.jobs.chunk_by(|job, next| job.0 == next.0) {
                let partition = jobs[0].0;
                let (loaded_jobs, lowest_offset) =
                    self.read_last_jobs(jobs, &listing, bytes_each).await?;
                let past_newest = loaded_jobs.last().map(|job| job.job.offset.plus(1));
                below.insert(partition, past_newest.unwrap_or(lowest_offset));

                for job in loaded_jobs {
                    let candidate = self.to_candidate(job, bytes_each).await;
                    candidates.entry(partition).or_default().push(candidate);
                }
            }
        }

        Ok(())
    }

    /// Reads as many of a partition's last jobs as fit, and returns them with the lowest offset
    /// that was covered. A log is read upwards, so a read that falls short is tried with fewer.
    async fn read_last_jobs(
        &mut self,
        mut jobs: &[PlacedJob],
        listed: &QueueCommandOutcome,
        max_bytes: usize,
    ) -> Result<(Vec<ListedJob>, Offset), WireFault> {
        loop {
            let (read, passed) = self.read_jobs(jobs, listed, max_bytes).await?;
            self.page.count_read(&read);
            if passed == jobs.len() {
                return Ok((read, jobs[0].1.offset));
            }

            let count = passed.min(jobs.len() / 2);
            jobs = &jobs[jobs.len() - count..];
        }
    }

    async fn to_candidate(&self, listed: ListedJob, kept_max_bytes: usize) -> Candidate {
        let job = listed.job;
        let record = listed.record.get();
        let time = record.extras.dead_at().unwrap_or(record.time);

        let found = if !self.page.matches(&listed).await {
            Found::NoMatch
        } else if listed.record.bytes() <= kept_max_bytes {
            Found::Match(Box::new(listed))
        } else {
            let mut alone = QueueCommandOutcome::default();
            alone.add_job(listed.partition, job, listed.reason);
            Found::Large(Box::new(alone))
        };

        Candidate { job, time, found }
    }
}

fn take_newest(candidates: &mut Candidates) -> Option<(PartitionIndex, Candidate)> {
    let newest_time = |jobs: &[Candidate]| jobs.last().map(|job| job.time);
    let all = candidates.iter_mut();
    let (&partition, jobs) = all.max_by_key(|(_, jobs)| newest_time(jobs))?;

    let candidate = jobs.pop()?;
    if jobs.is_empty() {
        candidates.remove(&partition);
    }
    Some((partition, candidate))
}
