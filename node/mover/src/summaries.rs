//! Sends the partition's shard the dedup ids and the keys of the records that a move stages.
//!
//! Invariants: the queue to the shard is bounded. A copy that must not wait drops what does not
//! fit, which is safe, because the new owner reads whatever it was not told. A partition without
//! ids and order sends nothing.

use crate::limits::{SUMMARY_MESSAGE_MIN_RECORDS, SUMMARY_QUEUE_RECORDS};
use narad_base::context::NodeContext;
use narad_base::messages::MoveStepRequest;
use narad_base::summaries::RecordSummaries;
use narad_core::ids::CopyId;
use narad_core::leases::OffsetRange;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One move's queue of summaries.
pub(super) struct SummarySender {
    ctx: Arc<NodeContext>,
    /// The partition and its epoch at the source.
    copy: CopyId,
    /// The records that still fit into the queue.
    room: Arc<Semaphore>,
    /// Until a record with an id or an ordered key comes: the offsets so far, with the token of
    /// their session. They go with the first summaries, so that the new owner need not read them.
    plain_offsets: RefCell<(u64, Vec<OffsetRange>)>,
    has_sent: Cell<bool>,
}

impl SummarySender {
    pub(super) fn new(ctx: Arc<NodeContext>, copy: CopyId) -> Self {
        Self {
            ctx,
            copy,
            room: Arc::new(Semaphore::new(SUMMARY_QUEUE_RECORDS as usize)),
            plain_offsets: RefCell::default(),
            has_sent: Cell::default(),
        }
    }

    /// Empty summaries for the next chunk of a session; `None` if the topic is gone.
    pub(super) fn begin(&self, bulk_token: u64) -> Option<RecordSummaries> {
        let state = self.ctx.applied_metadata();
        let topic = state.topics.get(&self.copy.key.topic)?;
        let (_, now) = self.ctx.clock.mono_and_trusted_wall();
        let mut summaries = RecordSummaries::new(topic, self.copy.key.partition, now);

        let (earlier_token, plain_offsets) = self.plain_offsets.take();
        if earlier_token == bulk_token {
            summaries.ids.covered = plain_offsets;
        }
        Some(summaries)
    }

    /// Sends the summaries of a staged chunk. If the queue is full, they are dropped unless the
    /// copy `may_wait`.
    pub(super) async fn send(&self, summaries: RecordSummaries, bulk_token: u64, may_wait: bool) {
        if summaries.is_plain() && !self.has_sent.get() {
            self.plain_offsets
                .replace((bulk_token, summaries.ids.covered));
            return;
        }
        if summaries.ids.covered.is_empty() {
            return;
        }

        self.has_sent.set(true);
        let Some(room) = self.take_room(summaries.record_count(), may_wait).await else {
            return;
        };

        let request = MoveStepRequest::Summaries {
            copy: self.copy,
            bulk_token,
            summaries: Box::new(summaries),
            room,
        };
        let shard = self.ctx.shard_for_partition(self.copy.key);
        // These fail only if the node is stopping, or the shard's own queue is full.
        let _is_sent = match may_wait {
            true => shard.send(request.into()).await.is_ok(),
            false => shard.try_send(request.into()),
        };
    }

    async fn take_room(&self, record_count: usize, may_wait: bool) -> Option<OwnedSemaphorePermit> {
        let records = u32::try_from(record_count).unwrap_or(u32::MAX);
        let records = records.clamp(SUMMARY_MESSAGE_MIN_RECORDS, SUMMARY_QUEUE_RECORDS);

        let room = self.room.clone();
        match may_wait {
            true => room.acquire_many_owned(records).await.ok(),
            false => room.try_acquire_many_owned(records).ok(),
        }
    }

    /// Waits until the shard has used the summaries that were sent so far.
    pub(super) async fn drained(&self) {
        drop(self.room.acquire_many(SUMMARY_QUEUE_RECORDS).await);
    }

    /// Has the shard drop what it has prepared, because staged records are about to be dropped.
    pub(super) async fn forget(&self) {
        self.plain_offsets.take();

        if self.has_sent.get() {
            let key = self.copy.key;
            let request = MoveStepRequest::ForgetSummaries { key };
            // The request fails only when the node is stopping.
            let _ = self.ctx.shard_for_partition(key).send(request.into()).await;
        }
    }
}
