//! The jobs that one call has found, and the bounds at which it stops looking.

use narad_base::messages::commands::{LISTED_JOBS_MAX, RecordPosition};
use narad_core::consumers::{ConsumerActivity, LeaseHolderHash};
use narad_core::ids::PartitionIndex;
use narad_core::leases::{FailureReason, JobState, UnfinishedJob};
use narad_core::record::header;
use narad_core::search::SearchText;
use narad_storage::StoredRecord;
use narad_wire::build_view;
use narad_wire::limits::READ_MAX_BYTES;
use narad_wire::runtime::slices::give_way;
use narad_wire::view::JobView;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A page ends once its records take so much. The rest of an answer's room is for the last record,
/// and for reasons and details.
pub(super) const PAGE_MAX_BYTES: usize = READ_MAX_BYTES / 2;
/// A call begins no further read after so many jobs, bytes or so much time, so that its caller can
/// show progress and stop.
const SCAN_MAX_JOBS: usize = 10_000;
const SCAN_MAX_BYTES: usize = 32 << 20;
const SCAN_MAX_TIME: Duration = Duration::from_millis(500);

/// A job with its record.
pub(super) struct ListedJob {
    pub(super) partition: PartitionIndex,
    pub(super) job: UnfinishedJob,
    pub(super) record: StoredRecord,
    pub(super) reason: Option<FailureReason>,
    pub(super) detail: Option<String>,
}

impl ListedJob {
    pub(super) const fn place(&self) -> RecordPosition {
        (self.partition, self.job.offset)
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.job.state == JobState::InFlight
    }

    pub(super) fn may_have_detail(&self) -> bool {
        self.job.deliveries > 0 && !self.is_in_flight()
    }

    fn header_text(&self, name: &str) -> Option<String> {
        let value = self.record.get().extras.header(name)?;
        Some(String::from_utf8_lossy(value).into_owned())
    }

    /// A dead letter that has not failed again has the reason and the detail with which it died.
    pub(super) fn into_view(
        mut self,
        holders: &BTreeMap<LeaseHolderHash, ConsumerActivity>,
    ) -> JobView<StoredRecord> {
        let reason_lost = self.reason == Some(FailureReason::NotKept);
        let (reason, detail) = match (self.reason.take(), self.detail.take()) {
            (None, None) => (
                self.header_text(header::REASON),
                self.header_text(header::DETAIL),
            ),
            (Some(FailureReason::Text(reason)), detail) => (Some(reason), detail),
            (_, detail) => (None, detail),
        };

        let holder = self.job.holder.and_then(|holder| holders.get(&holder));
        let identity = holder.and_then(|holder| holder.identity.clone());
        let identity = identity.unwrap_or_default();
        build_view!(JobView<StoredRecord> {
            partition: self.partition.0,
            offset: self.job.offset.0,
            deliveries: self.job.deliveries,
            held_ms: self.job.held_ms,
            due_in_ms: self.job.due_in_ms,
            consumer: identity.name,
            user: identity.user,
            address: identity.address,
            reason,
            reason_lost,
            detail,
            state: Some(self.job.state),
            ..JobView::of_record(self.record)
        })
    }
}

pub(super) struct Page {
    search: Option<SearchText>,
    max_jobs: usize,
    pub(super) jobs: Vec<ListedJob>,
    bytes: usize,
    pub(super) scanned: u64,
    read_bytes: usize,
    /// When the first job was looked at. Until then no bound holds, so every call gets further.
    began: Option<Instant>,
}

impl Page {
    pub(super) fn new(search: Option<SearchText>, max_jobs: u32) -> Self {
        Self {
            search,
            max_jobs: (max_jobs as usize).clamp(1, LISTED_JOBS_MAX),
            jobs: Vec::new(),
            bytes: 0,
            scanned: 0,
            read_bytes: 0,
            began: None,
        }
    }

    /// How many jobs the call may have to look at.
    pub(super) const fn jobs_to_scan(&self) -> usize {
        match self.search {
            Some(_) => SCAN_MAX_JOBS,
            None => self.max_jobs,
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.jobs.len() >= self.max_jobs || self.bytes >= PAGE_MAX_BYTES
    }

    /// Whether the call may begin another read.
    pub(super) fn wants_more(&self) -> bool {
        let is_spent = |began: Instant| {
            self.scanned >= SCAN_MAX_JOBS as u64
                || self.read_bytes >= SCAN_MAX_BYTES
                || began.elapsed() >= SCAN_MAX_TIME
        };

        !self.is_full() && !self.began.is_some_and(is_spent)
    }

    /// Counts what a read has cost.
    pub(super) fn count_read(&mut self, jobs: &[ListedJob]) {
        self.read_bytes += jobs.iter().map(|job| job.record.bytes()).sum::<usize>();
    }

    pub(super) async fn matches(&self, job: &ListedJob) -> bool {
        let Some(search) = &self.search else {
            return true;
        };

        // Other callers of this shard must not wait for a whole batch of comparisons.
        give_way().await;
        let reason = match &job.reason {
            Some(FailureReason::Text(text)) => Some(text.as_str()),
            Some(FailureReason::NotKept) | None => None,
        };
        search.matches(job.record.get(), reason)
    }

    /// Counts a job that was looked at, and keeps it if it is a match.
    pub(super) fn add_scanned(&mut self, found: Option<ListedJob>) {
        self.scanned += 1;
        self.began.get_or_insert_with(Instant::now);

        if let Some(job) = found {
            // A dead letter's detail is answered twice.
            let detail = job.record.get().extras.header(header::DETAIL);
            self.bytes += job.record.bytes() + detail.map_or(0, <[u8]>::len);
            self.jobs.push(job);
        }
    }
}
