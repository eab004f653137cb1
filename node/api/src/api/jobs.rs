//! Lists and searches a topic's unfinished jobs, without leasing them. The owners say which jobs
//! there are, and the node that was asked reads and compares their records.
//!
//! Invariants: a call reads a bounded amount, and says where the next one goes on; a job that stays
//! unfinished is on exactly one page; searched texts and details are never logged.

mod cursor;
mod newest;
mod page;
mod reading;

use super::queues::UnreachedNodes;
use super::{Api, LargeResponseKind};
use cursor::Cursor;
pub(crate) use cursor::{format_position, parse_position};
use narad_base::faults;
use narad_base::messages::commands::{
    LISTED_JOBS_MAX, QueueCommand, QueueCommandOutcome, RecordPosition,
};
use narad_core::consumers::{ConsumerActivity, LeaseHolderHash};
use narad_core::ids::PartitionIndex;
use narad_core::leases::JobState;
use narad_core::meta::Topic;
use narad_core::search::SearchText;
use narad_storage::StoredRecord;
use narad_wire::error::WireFault;
use narad_wire::view::{FoundJobs, JobSearch};
use page::{ListedJob, PAGE_MAX_BYTES, Page};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most details that are asked for at once. Escaped as JSON, they stay far below a message's
/// limit.
const DETAILS_BATCH: usize = 64;
/// A page ends once the details of its retries take so much.
const DETAILS_MAX_BYTES: usize = PAGE_MAX_BYTES / 2;

/// One call's way through a topic's jobs.
struct Listing<'a> {
    api: &'a Api,
    topic: &'a Arc<Topic>,
    state: Option<JobState>,
    page: Page,
    missing: UnreachedNodes,
    /// The jobs whose records are damaged. It is a set, because a call may read a record twice.
    damaged: BTreeSet<RecordPosition>,
}

impl Api {
    /// Returns one page of the jobs that a search asks for.
    pub(crate) async fn find_jobs(
        &self,
        name: &str,
        search: JobSearch,
    ) -> Result<FoundJobs<StoredRecord>, WireFault> {
        let only_partition = search.partition.map(PartitionIndex);
        let (_permits, topic) = self.look_at("list_jobs", name, only_partition).await?;

        let text = search.text.as_deref().map(SearchText::new).transpose();
        let text =
            text.map_err(|why| faults::invalid(why.to_string(), "search for a part of it"))?;
        let mut cursor = Cursor::new(&topic, &search)?;

        let response_kind = LargeResponseKind::Replay {
            max_bytes: narad_wire::limits::READ_MAX_BYTES,
        };
        let _response_permit = self.reserve_response_memory(response_kind).await?;

        let mut listing = Listing {
            api: self,
            topic: &topic,
            state: search.state,
            page: Page::new(text, search.max_records),
            missing: UnreachedNodes::default(),
            damaged: BTreeSet::new(),
        };
        match &mut cursor {
            Cursor::Oldest { next, last } => listing.scan_oldest_first(next, *last).await?,
            Cursor::Newest { below } => listing.scan_newest_first(below).await?,
        }
        listing.add_details(&mut cursor).await;
        let holders = listing.lease_holders().await;

        // Damage that the next page will meet again is counted there.
        listing.damaged.retain(|place| !cursor.is_ahead(*place));

        let mut response = FoundJobs::default();
        response.skipped = listing.damaged.len() as u64;
        response.scanned = listing.page.scanned;
        response.next_page_token = cursor.to_token();
        response.unreached = listing.missing.into_views();
        let jobs = listing.page.jobs.into_iter();
        response.jobs = jobs.map(|job| job.into_view(&holders)).collect();
        Ok(response)
    }
}

impl Listing<'_> {
    /// Asks the owners of the `wanted` partitions, and notes those that do not answer.
    async fn ask(
        &mut self,
        command: &QueueCommand,
        wanted: &dyn Fn(PartitionIndex) -> bool,
    ) -> QueueCommandOutcome {
        let asked = self
            .api
            .send_command_to_owners(self.topic, command, wanted, &[]);
        let (outcome, unreached) = asked.await;

        self.missing.merge(unreached);
        outcome
    }

    /// Fills the page by partition and offset, and advances `next`.
    async fn scan_oldest_first(
        &mut self,
        next: &mut Option<RecordPosition>,
        last: PartitionIndex,
    ) -> Result<(), WireFault> {
        let batch_size = self.page.jobs_to_scan().min(LISTED_JOBS_MAX);

        while let Some(from) = *next
            && self.page.wants_more()
        {
            // One more job tells where the next page begins.
            let command = QueueCommand::Jobs {
                state: self.state,
                from,
                last,
                max: batch_size + 1,
            };
            let is_wanted = |index| (from.0..=last).contains(&index);
            let listing = self.ask(&command, &is_wanted).await;

            let jobs = &listing.jobs[..batch_size.min(listing.jobs.len())];
            let (loaded_jobs, covered_count) =
                self.read_jobs(jobs, &listing, PAGE_MAX_BYTES).await?;
            let first_unread = listing.jobs.get(covered_count);
            *next = first_unread.map(|(partition, job)| (*partition, job.offset));
            self.page.count_read(&loaded_jobs);

            for job in loaded_jobs {
                if self.page.is_full() {
                    *next = Some(job.place());
                    break;
                }
                let is_match = self.page.matches(&job).await;
                self.page.add_scanned(is_match.then_some(job));
            }
        }

        Ok(())
    }

    /// Fetches the details of the page's retries. Jobs for whose details there is no room go back
    /// to the cursor.
    async fn add_details(&mut self, cursor: &mut Cursor) {
        let jobs = self.page.jobs.iter().enumerate();
        let retries = jobs.filter(|(_, job)| job.may_have_detail());
        let retries: Vec<_> = retries.map(|(index, job)| (index, job.place())).collect();

        let mut detail_bytes = 0;
        for batch in retries.chunks(DETAILS_BATCH) {
            if detail_bytes >= DETAILS_MAX_BYTES {
                let left_out = self.page.jobs.split_off(batch[0].0);
                left_out.iter().for_each(|job| cursor.put_back(job.place()));
                return;
            }

            let places = batch.iter().map(|(_, place)| *place).collect();
            let is_wanted = |index| batch.iter().any(|(_, place)| place.0 == index);
            let response = self
                .ask(&QueueCommand::Details { places }, &is_wanted)
                .await;

            for (place, detail) in response.details {
                if let Some((index, _)) =
                    batch.iter().find(|(_, retry_place)| *retry_place == place)
                {
                    detail_bytes += detail.len();
                    self.page.jobs[*index].detail = Some(detail);
                }
            }
        }
    }

    /// Who the consumers are that hold the page's jobs.
    async fn lease_holders(&mut self) -> BTreeMap<LeaseHolderHash, ConsumerActivity> {
        if !self.page.jobs.iter().any(ListedJob::is_in_flight) {
            return BTreeMap::new();
        }

        let (sighted, unreached) = self.api.sightings(self.topic, |_| false).await;
        self.missing.merge(unreached);
        sighted.seen
    }
}
