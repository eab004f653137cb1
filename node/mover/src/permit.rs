//! Permits that limit concurrent handoffs into this node.
//!
//! Invariants: a move holds its permit from `PrepareInstall` until the new owner serves, or until
//! it starts any other effect that may take long; no move waits for a permit longer than
//! [`HANDOFF_PERMIT_TIMEOUT_MS`]. Permits affect only latency: a handoff without one is still
//! correct.

use crate::download::range_bytes;
use crate::limits::{
    HANDOFF_PERMIT_TIMEOUT_MS, SMALL_COPY_PASS_MAX_BYTES, SMALL_PARTITIONS_PER_PERMIT,
};
use futures::future::{Either, select};
use narad_core::moves::target::InboundMoveEffect;
use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

enum PermitState {
    Released,
    Acquired(#[allow(dead_code, reason = "held for its drop")] OwnedSemaphorePermit),
    /// The wait timed out, and the move proceeds without a permit.
    TimedOut,
}

/// One partition move's permit from the semaphore that limits concurrent ownership handoffs.
pub(super) struct HandoffPermit {
    semaphore: Arc<Semaphore>,
    state: RefCell<PermitState>,
}

impl HandoffPermit {
    pub(super) fn new(semaphore: Arc<Semaphore>) -> Self {
        Self {
            semaphore,
            state: RefCell::new(PermitState::Released),
        }
    }

    /// Acquires a permit or a small partition's part of one, unless the move has one or has timed
    /// out. Returns whether it had to wait, in which case the source's tail may have grown.
    /// Dropping the future leaves the queue.
    pub(super) async fn acquire(&self, partition_bytes: u64) -> bool {
        let parts =
            narad_core::planner::move_weight_for_size(partition_bytes, SMALL_PARTITIONS_PER_PERMIT)
                as u32;
        if !matches!(*self.state.borrow(), PermitState::Released) {
            return false;
        }
        if let Ok(permit) = self.semaphore.clone().try_acquire_many_owned(parts) {
            self.state.replace(PermitState::Acquired(permit));
            return false;
        }
        let permit = pin!(self.semaphore.clone().acquire_many_owned(parts));
        let timeout = pin!(glommio::timer::sleep(Duration::from_millis(
            HANDOFF_PERMIT_TIMEOUT_MS
        )));
        let state = match select(permit, timeout).await {
            Either::Left((Ok(permit), _)) => PermitState::Acquired(permit),
            // The semaphore is never closed.
            Either::Left((Err(_), _)) | Either::Right(_) => PermitState::TimedOut,
        };
        self.state.replace(state);
        true
    }

    /// Releases the permit unless the move's next step is part of the ownership handoff.
    pub(super) fn release_unless_needed_for(&self, effect: &InboundMoveEffect) {
        let is_needed = match effect {
            InboundMoveEffect::RefreshSource
            | InboundMoveEffect::SteerSource(_)
            | InboundMoveEffect::PrepareInstall { .. }
            | InboundMoveEffect::Propose(_)
            | InboundMoveEffect::FreezeSource { .. }
            | InboundMoveEffect::FinishStaging { .. }
            | InboundMoveEffect::Install { .. }
            | InboundMoveEffect::Serve { .. }
            | InboundMoveEffect::QueryBarrier
            | InboundMoveEffect::Interrupt
            | InboundMoveEffect::Log(_) => true,
            InboundMoveEffect::CopyRanges { ranges, renew, .. } => {
                // A drain inside the freeze keeps the permit, and so does a small pass.
                renew.is_some() || range_bytes(ranges) <= SMALL_COPY_PASS_MAX_BYTES
            }
            InboundMoveEffect::CheckLocal
            | InboundMoveEffect::OpenStaging
            | InboundMoveEffect::OpenSource
            | InboundMoveEffect::CheckPrefixes { .. }
            | InboundMoveEffect::SetAside { .. }
            | InboundMoveEffect::RescueStaging(_)
            | InboundMoveEffect::ResetStaging { .. }
            | InboundMoveEffect::TrimStaging { .. }
            | InboundMoveEffect::RollBack { .. }
            | InboundMoveEffect::CloseSource
            | InboundMoveEffect::Wait { .. }
            | InboundMoveEffect::Done { .. } => false,
        };

        if !is_needed {
            self.state.replace(PermitState::Released);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use glommio::LocalExecutor;
    use narad_core::ids::{Epoch, Offset};

    fn pass(bytes: u64) -> InboundMoveEffect {
        use narad_core::manifest::SegmentId;
        use narad_core::moves::target::SegmentByteRange;
        let range = SegmentByteRange {
            segment: SegmentId {
                base: Offset(0),
                epoch: Epoch(1),
            },
            from: 0,
            to: bytes,
        };
        InboundMoveEffect::CopyRanges {
            ranges: vec![range],
            throttled: true,
            renew: None,
        }
    }

    #[test]
    fn permits_are_limited_and_kept_through_a_handoff() {
        LocalExecutor::default().run(async {
            let semaphore = Arc::new(Semaphore::new(1));
            let first = HandoffPermit::new(semaphore.clone());
            let second = HandoffPermit::new(semaphore.clone());
            assert!(!first.acquire(0).await);
            assert!(!first.acquire(0).await, "it has it already");

            let mut waits = Box::pin(second.acquire(0));
            assert!(waits.as_mut().now_or_never().is_none());
            for kept in [
                InboundMoveEffect::RefreshSource,
                pass(SMALL_COPY_PASS_MAX_BYTES),
                InboundMoveEffect::QueryBarrier,
            ] {
                first.release_unless_needed_for(&kept);
                assert_eq!(semaphore.available_permits(), 0);
            }

            let mut nonsense = pass(u64::MAX);
            if let InboundMoveEffect::CopyRanges { ranges, .. } = &mut nonsense {
                let backwards = narad_core::moves::target::SegmentByteRange {
                    from: 1,
                    to: 0,
                    ..ranges[0]
                };
                ranges.extend([ranges[0], backwards]);
            }
            first.release_unless_needed_for(&nonsense);
            assert!(waits.await, "the tail has grown");
            assert!(!second.acquire(0).await);

            drop(second);
            assert_eq!(semaphore.available_permits(), 1);
        });
    }

    #[test]
    fn the_wait_for_a_permit_times_out() {
        LocalExecutor::default().run(async {
            let semaphore = Arc::new(Semaphore::new(1));
            let first = HandoffPermit::new(semaphore.clone());
            let second = HandoffPermit::new(semaphore.clone());
            assert!(!first.acquire(0).await);
            assert!(second.acquire(0).await);
            assert!(!second.acquire(0).await, "it goes on without");
            second.release_unless_needed_for(&InboundMoveEffect::CloseSource);
            drop(first);
            assert!(!second.acquire(0).await);
        });
    }
}
