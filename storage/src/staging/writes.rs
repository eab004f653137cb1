//! The writes that a copy has in flight.
//!
//! Invariants: one copy has at most [`STAGE_DEPTH`] writes in flight, and a gate limits the bytes
//! of all copies. A write that shares a block with an earlier one waits for it. A write stays in
//! `pending` until it has ended.

use super::segment::AlignedWrite;
use super::{StageBuf, Staging};
use crate::disk;
use crate::error::{StageError, StorageError};
use crate::limits::{GROUP_CHUNK_BYTES, STAGE_DEPTH};
use futures::FutureExt as _;
use narad_hooks::tasks;

impl Staging {
    /// Starts writing verified bytes.
    pub(super) async fn start_write(
        &mut self,
        index: usize,
        at: u64,
        bytes: StageBuf,
    ) -> Result<(), StageError> {
        if !self.segments[index].is_aligned(at, bytes.len()) {
            // This write shares a block with the previous one and must not overtake it.
            self.wait_for_writes().await?;
        }
        self.wait_for_room().await?;
        let permit = match &self.gate {
            Some(gate) => Some(gate.acquire(bytes.len() as u64).await),
            None => None,
        };

        let AlignedWrite { file, buffer, pos } = self.segments[index].prepare_write(at, bytes);
        let is_large = buffer.len() >= GROUP_CHUNK_BYTES;
        self.writes_started += 1;
        self.segments[index].last_write = self.writes_started;
        self.pending.push_back(tasks::spawn(async move {
            match permit {
                Some(permit) => permit.write(&file, buffer, pos).await,
                None => file.write(buffer, pos).await,
            }
        }));

        // While the socket has bytes, this executor is never idle, and would submit nothing until
        // the limit on writes stops it. The disk and the processor would then work in turns.
        if is_large {
            disk::submit().await;
        }
        self.reap()?;

        // A short tail may begin a new segment. The freeze must not wait for the old one to close.
        self.close_all_but_last(if self.prepared.is_some() { 2 } else { 1 });
        self.poll_checkpoint()
    }

    pub(super) async fn wait_for_room(&mut self) -> Result<(), StorageError> {
        while self.pending.len() >= STAGE_DEPTH {
            self.wait_oldest().await?;
        }
        Ok(())
    }

    /// Collects finished writes without waiting. A slow copy seldom fills its queue, and a
    /// checkpoint would otherwise wait until it does.
    fn reap(&mut self) -> Result<(), StorageError> {
        while let Some(task) = self.pending.front_mut()
            && let Some(result) = task.now_or_never()
        {
            self.pop_finished(&result);
            result?;
        }
        Ok(())
    }

    /// Waits for the oldest write. Cancel-safe: the write stays in `pending` until it has ended.
    async fn wait_oldest(&mut self) -> Result<(), StorageError> {
        let Some(task) = self.pending.front_mut() else {
            return Ok(());
        };
        let result = task.await;
        self.pop_finished(&result);
        result
    }

    fn pop_finished(&mut self, oldest: &Result<(), StorageError>) {
        self.pending.pop_front();
        self.writes_ended += 1;
        self.failed |= oldest.is_err();
    }

    /// Waits for every write, even after a failure, and returns the first error.
    pub(super) async fn wait_for_writes(&mut self) -> Result<(), StorageError> {
        let mut first = Ok(());
        while !self.pending.is_empty() {
            first = first.and(self.wait_oldest().await);
        }
        first
    }
}
