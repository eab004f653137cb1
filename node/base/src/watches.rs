//! The watches that a node keeps at other owners, one at each, for the consumers of all its shards.
//! [`narad_core::watch`] decides what is sent.
//!
//! Invariants: a subject counts as quiet only while a [`WatchRunner`] lives. When that ends, for
//! whatever reason, every consumer wakes and polls.

use narad_core::ids::NodeId;
use narad_core::watch::{Subject, Watcher};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// Wakes a subject's consumers when it is dropped.
pub type SubjectWaker = watch::Sender<()>;

struct OwnerWatch {
    /// `None` while the owner is polled, because it has refused the watch.
    watcher: Option<Watcher<SubjectWaker>>,
    added: Arc<Notify>,
}

/// A node's watches, by owner.
#[derive(Clone, Default)]
pub struct OwnerWatches(Arc<Mutex<BTreeMap<NodeId, OwnerWatch>>>);

/// The duty to make the calls of one watch.
pub struct WatchRunner {
    watches: OwnerWatches,
    pub owner: NodeId,
    /// Notified when the watch has a new subject.
    pub added: Arc<Notify>,
}

impl OwnerWatches {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, OwnerWatch>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// While the owner has no records of the subject, a channel that closes once it may have some.
    pub fn quiet(&self, owner: &NodeId, subject: Subject) -> Option<watch::Receiver<()>> {
        let watches = self.lock();
        let watcher = watches.get(owner)?.watcher.as_ref()?;
        watcher.quiet(subject).map(SubjectWaker::subscribe)
    }

    /// Has the owner watch a subject. The caller gets the runner if the watch is new, and `id`
    /// then names it.
    #[must_use]
    pub fn add(&self, owner: &NodeId, subject: Subject, id: u64) -> Option<WatchRunner> {
        let mut watches = self.lock();
        let is_new = !watches.contains_key(owner);
        let watch = watches.entry(owner.clone()).or_insert_with(|| OwnerWatch {
            watcher: Some(Watcher::new(id)),
            added: Arc::default(),
        });

        let watcher = watch.watcher.as_mut()?;
        watcher.add(subject, || SubjectWaker::new(()));
        watch.added.notify_one();

        is_new.then(|| WatchRunner {
            watches: self.clone(),
            owner: owner.clone(),
            added: watch.added.clone(),
        })
    }
}

impl WatchRunner {
    /// Reads or changes the watch.
    ///
    /// # Panics
    /// After [`Self::leave_to_polls`].
    pub fn with<T>(&self, act: impl FnOnce(&mut Watcher<SubjectWaker>) -> T) -> T {
        let mut watches = self.watches.lock();
        let watch = watches.get_mut(&self.owner);
        act(watch
            .and_then(|watch| watch.watcher.as_mut())
            .expect("it runs"))
    }

    /// Wakes all consumers, and has them poll the owner until this runner is dropped.
    pub fn leave_to_polls(&self) {
        if let Some(watch) = self.watches.lock().get_mut(&self.owner) {
            watch.watcher = None;
        }
    }
}

impl Drop for WatchRunner {
    fn drop(&mut self) {
        self.watches.lock().remove(&self.owner);
    }
}
