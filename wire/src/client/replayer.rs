//! Replay: a partition's records from an offset, without leases, batch after batch.
//!
//! Invariants: offsets increase without gaps, except for records that retention has deleted or the
//! owner cannot read, and both cases are reported. A partition move during a replay is transparent.

use super::calls::{self, ReplayRequest};
use super::failover::CallKind;
use super::handle::Client;
use super::locator::PartitionOwnerCache;
use super::model::ReplayBatch;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use narad_core::ids::{Offset, PartitionIndex, WallMs};

/// A cursor that reads a partition in batches, without consuming it.
pub struct Replay<R: Runtime> {
    locator: PartitionOwnerCache<R>,
    ask: ReplayRequest,
    done: bool,
    skipped: u64,
}

impl<R: Runtime> Client<R> {
    /// Replays a partition from `from` up to `to` or, with `None`, until it catches up with the
    /// high-watermark.
    pub fn replay(
        &self,
        topic: &str,
        partition: PartitionIndex,
        from: Offset,
        to: Option<Offset>,
    ) -> Replay<R> {
        Replay {
            locator: PartitionOwnerCache::new(self.clone(), topic),
            ask: ReplayRequest {
                partition,
                from,
                from_time: WallMs(0),
                to: to.unwrap_or(Offset(u64::MAX)),
                max_records: limits::REPLAY_BATCH_RECORDS,
                max_bytes: limits::REPLAY_BATCH_BYTES,
            },
            done: false,
            skipped: 0,
        }
    }
}

impl<R: Runtime> Replay<R> {
    /// Skips ahead from the start offset to the first record with this timestamp or a later one.
    #[must_use]
    pub fn from_time(mut self, time: WallMs) -> Self {
        self.ask.from_time = time;
        self
    }

    /// The next batch, or `None` at the end. A batch may be empty where records could not be read.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`WireError`] when neither the owner nor any other node could answer.
    pub async fn next(&mut self) -> Result<Option<ReplayBatch>, WireError> {
        if self.done {
            return Ok(None);
        }

        let batch = match self.at_owner().await {
            Some(batch) => batch,
            None => {
                let client = self.locator.client();
                client.replay_once(self.locator.topic(), self.ask).await?
            }
        };

        if batch.next < self.ask.from {
            return Err(WireError::Protocol {
                message: format!("a replay from {} goes on at {}", self.ask.from, batch.next),
            });
        }

        let stands_still = batch.next == self.ask.from && batch.records.is_empty();
        self.done = batch.is_done(self.ask.to) || stands_still;
        self.ask.from = batch.next;
        // The start time has been found; later batches are read by offset alone.
        self.ask.from_time = WallMs(0);
        self.skipped += batch.skipped;

        if self.done && batch.records.is_empty() && batch.skipped == 0 {
            return Ok(None);
        }
        Ok(Some(batch))
    }

    /// The offset at which the replay's next batch begins.
    pub fn position(&self) -> Offset {
        self.ask.from
    }

    /// The number of unreadable records that the replay has skipped so far.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Tries once to read from the partition's owner. On `None` the caller falls back to any node,
    /// which forwards the read.
    async fn at_owner(&self) -> Option<ReplayBatch> {
        let placement = self.locator.get_or_refresh().await.ok()?;
        let addr = placement.owner_of_partition(self.ask.partition)?;
        let client = self.locator.client();
        let asked = client.call_at(addr, CallKind::Query, async |node, timeout| {
            let topic = self.locator.topic();
            calls::replay_or_peek(client.runtime(), &node, timeout, topic, self.ask, false).await
        });
        asked.await.inspect_err(|_| self.locator.mark_stale()).ok()
    }
}
