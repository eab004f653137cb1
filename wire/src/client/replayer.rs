//! Replay: a partition's records from an offset, without leases, batch after batch.
//!
//! Invariants: offsets increase. Each gap that is not compaction's is an error, except for what was
//! deleted before a replay from offset 0 began. A move during a replay goes unnoticed.

mod page_size;
mod progress;

use super::calls::{self, ReplayRequest};
use super::failover::{CallKind, Route};
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::ReplayBatch;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use page_size::PageSize;
use progress::Progress;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A cursor that reads a partition in batches, without consuming it.
pub struct Replay<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    progress: Progress,
    page: PageSize,
    /// The owner for whose connection this replay has waited already.
    awaited_owner: Option<Rc<str>>,
    /// No call is made before this time.
    resting_until: Option<Instant>,
}

impl<R: Runtime> Client<R> {
    /// Replays a partition from `from` up to `to`, and at most to where its log ends at the first
    /// read. Offset 0 stands for the oldest record that is kept.
    pub fn replay(
        &self,
        topic: &str,
        partition: PartitionIndex,
        from: Offset,
        to: Option<Offset>,
    ) -> Replay<R> {
        let locator = PartitionOwnerCache::new(self.clone(), topic);
        Replay::new(locator, Progress::new(partition, from, to))
    }
}

impl<R: Runtime> Replay<R> {
    fn new(locator: PartitionOwnerCache<R>, progress: Progress) -> Self {
        Self {
            locator,
            progress,
            page: PageSize::default(),
            awaited_owner: None,
            resting_until: None,
        }
    }

    /// As [`Client::replay`] for the same topic. The two replays share their lookups of the owners.
    #[must_use]
    pub fn sibling(&self, partition: PartitionIndex, from: Offset, to: Option<Offset>) -> Self {
        Self::new(self.locator.clone(), Progress::new(partition, from, to))
    }

    /// Leaves out the records that are older than this.
    #[must_use]
    pub fn from_time(mut self, time: WallMs) -> Self {
        self.progress.from_time = time;
        self
    }

    /// Takes a start at offset 0 literally, so that it is a gap if the log begins later.
    #[must_use]
    pub fn exact(mut self) -> Self {
        self.progress.is_exact = true;
        self
    }

    /// Goes on beyond the end of the log: [`Self::next`] then waits for new records.
    #[must_use]
    pub fn follow(mut self) -> Self {
        self.progress.follows = true;
        self
    }

    /// Finds where the replay begins and ends, without reading a record. Otherwise the first
    /// [`Self::next`] does so. Returns the oldest offset that is kept.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn begin(&mut self) -> Result<Offset, WireError> {
        let mut ask = self.progress.request(self.page.bytes());
        ask.to = ask.from;
        let batch = self.read(ask, 0).await?;
        Ok(self.progress.accept(batch)?.start)
    }

    /// The next records, or `None` at the end. Cancel-safe, and can be called again after any
    /// error.
    ///
    /// # Errors
    /// A [gap](WireError::is_replay_gap), after which the replay goes on at [`Self::position`]. Or
    /// no node could answer within the client's timeout.
    pub async fn next(&mut self) -> Result<Option<ReplayBatch>, WireError> {
        loop {
            self.progress.report_damage()?;
            if self.progress.is_done() {
                return Ok(None);
            }

            let batch = match self.progress.is_at_end_of_log() {
                true => self.wait_for_records().await?,
                false => self.read_page().await?,
            };
            let batch = self.progress.accept(batch)?;
            if !batch.records.is_empty() {
                return Ok(Some(batch));
            }
        }
    }

    /// The offset at which the replay's next batch begins.
    pub fn position(&self) -> Offset {
        self.progress.position()
    }

    /// The number of unreadable records that the replay has skipped so far.
    pub fn skipped(&self) -> u64 {
        self.progress.skipped()
    }

    async fn read_page(&mut self) -> Result<ReplayBatch, WireError> {
        let began = Instant::now();
        let batch = self
            .read(self.progress.request(self.page.bytes()), 0)
            .await?;

        let sizes = batch.records.iter().map(|stored| stored.record.bytes());
        self.page.note_page(sizes.sum(), began.elapsed());
        Ok(batch)
    }

    async fn wait_for_records(&mut self) -> Result<ReplayBatch, WireError> {
        let client = self.locator.client().clone();
        if let Some(until) = self.resting_until {
            let rest = until.saturating_duration_since(Instant::now());
            client.runtime().sleep(rest).await;
        }

        // A wait that another node forwards would stay there for its whole time.
        let owner = self.owner().await;
        if let Some(addr) = owner.as_ref().filter(|_| owner != self.awaited_owner) {
            let patience = Duration::from_millis(limits::REPLAY_OWNER_DIAL_MS);
            let _ = client.connect(addr, patience).await;
            self.awaited_owner = owner;
        }

        let began = Instant::now();
        let ask = self.progress.request(self.page.bytes());
        let batch = self.read(ask, limits::REPLAY_WAIT_MS).await?;

        // A node of 0.21.0 does not wait.
        let rest_end = began + Duration::from_millis(limits::REPLAY_EMPTY_INTERVAL_MS);
        self.resting_until = (batch.next <= ask.from).then_some(rest_end);
        Ok(batch)
    }

    /// Without the owner, another node forwards the read.
    async fn owner(&self) -> Option<Rc<str>> {
        let table = self.locator.get_or_refresh().await.ok()?;
        table.owner_of_partition(self.progress.partition).cloned()
    }

    async fn read(&self, ask: ReplayRequest, wait_ms: u32) -> Result<ReplayBatch, WireError> {
        let client = self.locator.client();
        let kind = match wait_ms {
            0 => CallKind::Query,
            _ => CallKind::Poll { wait_ms },
        };
        let owner = self.owner().await;
        let owner = owner.filter(|addr| client.nodes().is_ready(addr, kind));

        let wait = Duration::from_millis(wait_ms.into());
        let deadline = client.options().deadline;
        let has_timed_out = Cell::new(false);
        let attempt = async |node, _, time: Duration| {
            // A large record on a slow link needs more than the time of one attempt.
            let time = if has_timed_out.get() { deadline } else { time };
            let ask = ReplayRequest {
                max_bytes: self.page.bytes(),
                ..ask
            };
            let way = calls::ReplayWay::Waiting { wait_ms };
            let topic = self.locator.topic();

            let result =
                calls::replay_by(client.runtime(), &node, wait + time, topic, ask, way).await;
            if matches!(result, Err(WireError::Timeout { .. })) {
                has_timed_out.set(true);
                self.page.note_timeout();
            }
            result.inspect_err(|_| self.locator.mark_stale())
        };

        let mut route = Route::new(kind, owner);
        client
            .call_with_failover(&mut route, wait + deadline, attempt)
            .await
    }
}
