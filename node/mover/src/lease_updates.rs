//! Has the shard copy the source's lease changes ahead of time, so that few remain at the flip.
//!
//! Invariants: one update runs at a time, beside the bytes.

use crate::limits::LEASE_UPDATE_INTERVAL_MS;
use futures::FutureExt;
use futures::future::poll_fn;
use narad_base::context::NodeContext;
use narad_base::messages::MoveStepRequest;
use narad_core::ids::CopyId;
use narad_wire::runtime::{cold, tasks};
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

/// The updates of one move's standby lease table.
#[derive(Default)]
pub(super) struct LeaseUpdates {
    running: RefCell<Option<tasks::Task<()>>>,
    began: Cell<Option<Instant>>,
}

impl LeaseUpdates {
    pub(super) fn is_due(&self) -> bool {
        let interval = Duration::from_millis(LEASE_UPDATE_INTERVAL_MS);
        self.began.get().is_none_or(|at| at.elapsed() >= interval)
    }

    /// Starts an update from the source of `copy`. The caller has awaited [`Self::ended`].
    pub(super) fn start(&self, ctx: Arc<NodeContext>, copy: CopyId, bulk_token: u64) {
        let request = move |answer| MoveStepRequest::FollowLeases {
            copy,
            bulk_token,
            answer,
        };
        let update = cold::spawn(async move {
            // The request fails only when the node is stopping.
            let shard = ctx.shard_for_partition(copy.key);
            let _ = shard.send_and_await_reply(request).await;
        });

        self.began.set(Some(Instant::now()));
        let earlier = self.running.replace(Some(update));
        assert!(earlier.is_none(), "the caller has waited for it");
    }

    /// Waits until no update runs. Cancel-safe.
    pub(super) async fn ended(&self) {
        poll_fn(|context| match &mut *self.running.borrow_mut() {
            Some(update) => update.poll_unpin(context),
            None => Poll::Ready(()),
        })
        .await;
        self.running.take();
    }
}
