//! Preallocation for appends: in advance while space is plentiful, and only the needed bytes
//! otherwise.
//!
//! Invariants: the disk keeps its reserve. A group without room is refused before any of it is
//! written. Appends that need the space, sealing and trimming wait for a background preallocation.

use super::append::GroupError;
use super::group::GroupPosition;
use super::wait::WaitUntil;
use super::{State, Store};
use crate::disk::{self, DiskFile};
use crate::error::{StorageError, is_full};
use crate::limits::{FIRST_EXTENT_BYTES, IDLE_EXTENT_BYTES, PAGE_BYTES, SPACE_SHARE};
use crate::options::Options;
use narad_hooks::cold;
use std::rc::Rc;

/// The space that is reserved in the active segment's file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Preallocation {
    end: u64,
    /// The value of `end` when the segment was created, opened or trimmed.
    grown_from: u64,
    is_in_flight: bool,
    /// The value of `end` at which a background preallocation failed, or 0.
    failed_at: u64,
}

impl Preallocation {
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Begins with small extents again, in a file of this length.
    pub(super) const fn restart(&mut self, len: u64) {
        debug_assert!(!self.is_in_flight, "its space would count for another file");

        self.end = len;
        self.grown_from = len;
        self.failed_at = 0;
    }

    /// The end of the next extent. Extents double up to the maximum.
    fn next_extent(&self, options: &Options) -> u64 {
        let step = match self.end - self.grown_from {
            0 => IDLE_EXTENT_BYTES,
            grown => grown.max(FIRST_EXTENT_BYTES),
        };
        self.end + step.min(options.extent_bytes)
    }

    /// Claims the next range to reserve for a segment of `len` bytes, once the unused space is
    /// below half of both the next extent and the growth so far.
    fn claim_next(
        &mut self,
        len: u64,
        segment_bytes: u64,
        options: &Options,
    ) -> Option<(u64, u64)> {
        let have = self.end;
        let grown = self.end - self.grown_from;
        let wanted = self
            .next_extent(options)
            .min(segment_bytes)
            .next_multiple_of(PAGE_BYTES);
        if self.is_in_flight
            // Do not retry a range that failed.
            || self.failed_at == have
            || wanted <= have
            || len + (wanted - have).min(grown.max(IDLE_EXTENT_BYTES)) / 2 < have
        {
            return None;
        }
        self.is_in_flight = true;
        Some((have, wanted))
    }

    /// Ends the background preallocation of a claimed range.
    const fn finish(&mut self, have: u64, wanted: u64, is_done: bool) {
        self.is_in_flight = false;
        match is_done {
            true => {
                self.end = wanted;
                self.failed_at = 0;
            }
            false => self.failed_at = have,
        }
    }
}

impl Store {
    /// Bytes that may be taken without touching the reserve.
    pub(crate) async fn usable_bytes(&self) -> Result<u64, StorageError> {
        let free = disk::available_bytes(&self.dir).await?;
        Ok(free.saturating_sub(self.options.reserve_bytes))
    }

    /// Fails unless `bytes` fit; returns the usable bytes.
    pub(crate) async fn require_free_bytes(&self, bytes: u64) -> Result<u64, GroupError> {
        let available = self.usable_bytes().await?;
        if available < bytes {
            return Err(GroupError::Full {
                needed: bytes,
                available,
            });
        }
        Ok(available)
    }

    /// Makes sure that the file has space up to `end`.
    pub(crate) async fn reserve(
        self: &Rc<Self>,
        place: &GroupPosition,
        end: u64,
    ) -> Result<(), GroupError> {
        if end <= self.state.borrow().preallocation.end {
            return Ok(());
        }

        // A reservation in the background may cover this group.
        self.wait_for_reservation().await;
        let preallocation = self.state.borrow().preallocation;
        let old_end = preallocation.end;
        if end <= old_end {
            return Ok(());
        }

        let available = self.require_free_bytes(end - old_end).await?;
        let max_end = self.state.borrow().segment_bytes(&self.options).max(end);
        let preferred_end = preallocation
            .next_extent(&self.options)
            .min(old_end + available / SPACE_SHARE)
            .clamp(end, max_end)
            .next_multiple_of(PAGE_BYTES);

        let mut result = place.file.allocate(preferred_end).await;
        let mut reserved_end = preferred_end;
        if result.as_ref().is_err_and(StorageError::is_full) {
            // The whole extent does not fit, but this group alone may.
            reserved_end = end.next_multiple_of(PAGE_BYTES);
            result = place.file.allocate(reserved_end).await;
        }
        match result {
            Ok(()) => {}
            Err(StorageError::Io { source, .. }) if is_full(&source) => {
                return Err(GroupError::Full {
                    needed: end - old_end,
                    available: 0,
                });
            }
            Err(other) => return Err(other.into()),
        }

        let mut state = self.state.borrow_mut();
        state.preallocation.end = reserved_end;
        state.work.extents += 1;
        Ok(())
    }

    /// Reserves the next extent in the background, so that no append waits for it. Only the writer
    /// calls this, after each group.
    pub(crate) fn reserve_ahead(self: &Rc<Self>, file: &Rc<DiskFile>) {
        let Some((have, wanted)) = self.state.borrow_mut().next_reservation(&self.options) else {
            return;
        };
        let store = self.clone();
        let file = file.clone();
        cold::spawn(async move {
            let plenty = store
                .usable_bytes()
                .await
                .is_ok_and(|usable| (wanted - have).saturating_mul(SPACE_SHARE) <= usable);
            // The append that needs the space retries after a failure and reports the error.
            let done = plenty && file.allocate(wanted).await.is_ok();
            {
                let mut state = store.state.borrow_mut();
                state.preallocation.finish(have, wanted, done);
                state.work.extents += u64::from(done);
            }
            store.waiters.wake_all();
        })
        .detach();
    }

    /// Waits until no space is being reserved.
    async fn wait_for_reservation(self: &Rc<Self>) {
        WaitUntil::new(self.clone(), |store: &Store| {
            !store.state.borrow().preallocation.is_in_flight
        })
        .await;
    }

    /// Waits until no preallocation or zero-fill is in flight, before sealing or trimming. The
    /// caller keeps the writer from starting new ones.
    pub(crate) async fn wait_for_preallocation(self: &Rc<Self>) {
        self.wait_for_reservation().await;
        self.wait_for_fill(u64::MAX).await;
    }
}

impl State {
    /// Notes that the active segment's file was created or trimmed, and has this length.
    pub(super) fn restart_space(&mut self, len: u64) {
        self.preallocation.restart(len);
        self.fill.restart(len);
    }

    fn next_reservation(&mut self, options: &Options) -> Option<(u64, u64)> {
        let active = self.active_segment().filter(|_| self.closed.is_none())?;
        let len = active.totals.len;
        let segment_bytes = self.segment_bytes(options);
        self.preallocation.claim_next(len, segment_bytes, options)
    }
}
