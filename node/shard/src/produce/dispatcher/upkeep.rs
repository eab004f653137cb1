//! Saves, compacts and closes a dispatcher's WAL, and ends its batches before a stop.

use super::IngressWalDispatcher;
use crate::limits::{WAL_CHECKPOINT_MS, WAL_DRAIN_POLL_MS, WAL_STOP_TIMEOUT_MS};
use crate::sleep_ms;
use futures::future::select;
use narad_base::clock::mono_ms;
use narad_core::dispatch::DispatchInput;
use narad_core::wal_compaction::FIRST_REST_MS;
use narad_storage::StorageError;
use std::pin::pin;
use std::rc::Rc;

impl IngressWalDispatcher {
    /// Writes the WAL's checkpoints and compacts it, until the task is cancelled.
    pub(crate) async fn run_upkeep(self: Rc<Self>) {
        let mut checkpoint_at = mono_ms().plus_ms(WAL_CHECKPOINT_MS);
        let mut is_compacting = false;

        loop {
            // An idle WAL must not keep waking its shard, but a busy one can fill within a second.
            if !self.wal.has_sealed_segments() {
                let sealed = pin!(self.has_sealed.notified());
                let pause_ms = checkpoint_at.since(mono_ms());
                select(sealed, pin!(sleep_ms(pause_ms))).await;
            } else if !is_compacting {
                sleep_ms(FIRST_REST_MS).await;
            }

            let _writing = self.write_lock.read().await;
            if mono_ms() >= checkpoint_at {
                self.checkpoint().await;
                checkpoint_at = mono_ms().plus_ms(WAL_CHECKPOINT_MS);
            }

            is_compacting = self.wal.compact(mono_ms()).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to compact the ingress WAL; retrying later");
                false
            });
        }
    }

    /// Has the upkeep save the WAL's done entries at its next checkpoint.
    pub(crate) fn request_checkpoint(&self) {
        self.needs_checkpoint.set(true);
    }

    async fn checkpoint(&self) {
        // The flag is cleared before the write, so that entries which finish during the write get
        // another checkpoint. A stopped WAL is left alone, since the recovered one inherits its
        // done entries.
        let has_new_deliveries = self.needs_checkpoint.replace(false);
        let is_due = self.wal.needs_checkpoint() || has_new_deliveries;
        if !is_due || self.wal.failed().is_some() {
            return;
        }

        if let Err(error) = self.wal.checkpoint_lazily().await {
            tracing::warn!(%error, "failed to write the WAL checkpoint; retrying");
            self.request_checkpoint();
        }
    }

    /// Ends all writes to the WAL. Its records can still be sent.
    pub(crate) async fn close_wal(&self) -> Result<(), StorageError> {
        let _no_writes = self.write_lock.write().await;
        self.wal.clone().close().await
    }

    /// Begins no further batch, and gives the open ones a moment to end. Without a response they
    /// stay in doubt, and are stored twice if their owner is dead at the next start.
    pub(crate) async fn finish_open_batches(&self) {
        self.push_and_wake(DispatchInput::Stop);

        let deadline = mono_ms().plus_ms(WAL_STOP_TIMEOUT_MS);
        while self.machine.borrow().has_open_batches() && mono_ms() < deadline {
            sleep_ms(WAL_DRAIN_POLL_MS).await;
        }
    }
}
