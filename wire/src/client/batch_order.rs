//! Keeps the batches of one producer in the order in which their calls began.
//!
//! A node stores the calls of a connection in order. But before it is sent, a batch may wait for a
//! lookup of the owners, which a later one no longer needs. And a node's first batch may wait for
//! the dial, the login, or the node's own lookup of a new topic.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Tokio's lock is fair: callers get it in the order in which they asked.
type FairLock = Arc<Mutex<()>>;

#[derive(Default)]
pub(super) struct BatchOrder {
    /// A batch holds this while it chooses its node.
    choosing: FairLock,
    /// For each node, a lock that its first batch holds until the answer. `None` stands for the
    /// client's preferred node.
    first_calls: RefCell<HashMap<Option<Rc<str>>, FairLock>>,
}

/// A free lock is taken without a wait, where tokio might first yield to a later batch.
async fn lock(mutex: FairLock) -> OwnedMutexGuard<()> {
    match mutex.clone().try_lock_owned() {
        Ok(guard) => guard,
        Err(_) => mutex.lock_owned().await,
    }
}

impl BatchOrder {
    /// Runs `choice` after those of all earlier batches.
    pub(super) async fn in_turn<T>(&self, choice: impl Future<Output = T>) -> T {
        let _turn = lock(self.choosing.clone()).await;
        choice.await
    }

    /// Waits until this node has answered its first batch. That batch itself gets a guard at once,
    /// which it must keep until then.
    pub(super) async fn after_first_call(
        &self,
        node: Option<Rc<str>>,
    ) -> Option<OwnedMutexGuard<()>> {
        let is_first = !self.first_calls.borrow().contains_key(&node);
        let line = self
            .first_calls
            .borrow_mut()
            .entry(node)
            .or_default()
            .clone();

        let guard = lock(line).await;
        is_first.then_some(guard)
    }
}
