//! Preallocation for appends: in advance while space is plentiful, and only the needed bytes otherwise.
//!
//! Invariants: the disk keeps its reserve. A group without room is refused before any of it is written. Appends that
//! need the space, sealing and trimming wait for a background preallocation.

use super::append::GroupError;
use super::group::GroupPosition;
use super::wait::WaitUntil;
use super::{State, Store};
use crate::disk::{self, DiskFile};
use crate::error::{StorageError, is_full};
use crate::limits::{FIRST_EXTENT_BYTES, IDLE_EXTENT_BYTES, PAGE_BYTES, SPACE_SHARE};
use std::rc::Rc;

impl Store {
    /// Bytes that may be taken without touching the reserve.
    pub(crate) async fn usable_bytes(&self) -> Result<u64, StorageError> {
        let free = disk::available_bytes(&self.dir).await?;
        Ok(free.saturating_sub(self.options.reserve_bytes))
    }

    /// Fails unless `bytes` fit; returns the usable bytes.
    pub(crate) async fn room_for(&self, bytes: u64) -> Result<u64, GroupError> {
        let available = self.usable_bytes().await?;
        if available < bytes {
            return Err(GroupError::Full {
                needed: bytes,
                available,
            });
        }
        Ok(available)
    }

    /// The end of the next extent. `have` bytes are reserved, `since` of them since the segment was created, opened or
    /// trimmed. Extents double up to the maximum.
    fn next_extent(&self, have: u64, since: u64) -> u64 {
        let largest = self.options.extent_bytes;
        let step = match since {
            0 => IDLE_EXTENT_BYTES,
            _ => since.max(FIRST_EXTENT_BYTES),
        };
        have + step.min(largest)
    }

    /// Makes sure that the file has space up to `end`.
    pub(crate) async fn reserve(
        self: &Rc<Self>,
        place: &GroupPosition,
        end: u64,
    ) -> Result<(), GroupError> {
        if end <= self.state.borrow().allocated {
            return Ok(());
        }
        self.wait_for_reservation().await;
        let (have, since) = {
            let state = self.state.borrow();
            (state.allocated, state.allocated - state.extents_from)
        };
        if end <= have {
            return Ok(());
        }
        let available = self.room_for(end - have).await?;
        let cap = self.state.borrow().segment_bytes(&self.options).max(end);
        let wanted = self
            .next_extent(have, since)
            .min(have + available / SPACE_SHARE)
            .clamp(end, cap)
            .next_multiple_of(PAGE_BYTES);
        let mut result = place.file.allocate(wanted).await;
        let mut reached = wanted;
        if result.as_ref().is_err_and(StorageError::is_full) {
            reached = end.next_multiple_of(PAGE_BYTES);
            result = place.file.allocate(reached).await;
        }
        match result {
            Ok(()) => {}
            Err(StorageError::Io { source, .. }) if is_full(&source) => {
                return Err(GroupError::Full {
                    needed: end - have,
                    available: 0,
                });
            }
            Err(other) => return Err(other.into()),
        }
        let mut state = self.state.borrow_mut();
        state.allocated = reached;
        state.work.extents += 1;
        Ok(())
    }

    /// Reserves the next extent in the background, so that no append waits for it. Only the writer calls this, after
    /// each group.
    pub(crate) fn reserve_ahead(self: &Rc<Self>, file: &Rc<DiskFile>) {
        let Some((have, wanted)) = self.state.borrow_mut().next_reservation(self) else {
            return;
        };
        let (store, file) = (self.clone(), file.clone());
        glommio::spawn_local(async move {
            let plenty = store
                .usable_bytes()
                .await
                .is_ok_and(|usable| (wanted - have).saturating_mul(SPACE_SHARE) <= usable);
            // The append that needs the space retries after a failure and reports the error.
            let done = plenty && file.allocate(wanted).await.is_ok();
            {
                let mut state = store.state.borrow_mut();
                state.reserving = false;
                state.reserve_after = match done {
                    true => 0,
                    false => have,
                };
                if done {
                    state.allocated = wanted;
                    state.work.extents += 1;
                }
            }
            store.waiters.wake_all();
        })
        .detach();
    }

    /// Waits until no space is being reserved.
    async fn wait_for_reservation(self: &Rc<Self>) {
        WaitUntil::new(self.clone(), |store: &Store| {
            !store.state.borrow().reserving
        })
        .await;
    }

    /// Waits until no preallocation or zero-fill is in flight, before sealing or trimming. The caller keeps the writer
    /// from starting new ones.
    pub(crate) async fn wait_for_preallocation(self: &Rc<Self>) {
        self.wait_for_reservation().await;
        self.wait_for_fill(u64::MAX).await;
    }
}

impl State {
    /// Claims the next range to reserve, once the unused space is below half of both the next extent and the growth so
    /// far.
    fn next_reservation(&mut self, store: &Store) -> Option<(u64, u64)> {
        let len = self.segments.last()?.totals.len;
        let have = self.allocated;
        let since = have - self.extents_from;
        let wanted = store
            .next_extent(have, since)
            .min(self.segment_bytes(&store.options))
            .next_multiple_of(PAGE_BYTES);
        if !self.active
            || self.reserving
            || self.closed.is_some()
            // Do not retry a range that failed.
            || self.reserve_after == have
            || wanted <= have
            || len + (wanted - have).min(since.max(IDLE_EXTENT_BYTES)) / 2 < have
        {
            return None;
        }
        self.reserving = true;
        Some((have, wanted))
    }
}
