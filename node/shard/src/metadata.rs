//! A shard's own pointer to the applied metadata. Reading it takes no lock and writes nothing that
//! other threads read.
//!
//! Invariants: it is as new as
//! [`NodeContext::applied_metadata`](narad_base::context::NodeContext::applied_metadata), which the
//! checks before an append and before its ack need (R10).

use narad_core::meta::MetaState;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::watch;

/// The applied metadata. The outer `Rc` lets a shard clone it without touching the shared atomic
/// count.
pub(crate) type AppliedMetadata = Rc<Arc<MetaState>>;

pub(crate) struct ShardMetadataCache(RefCell<(watch::Receiver<Arc<MetaState>>, AppliedMetadata)>);

impl ShardMetadataCache {
    pub(super) fn new(mut published: watch::Receiver<Arc<MetaState>>) -> Rc<Self> {
        let newest = published.borrow_and_update().clone();
        Rc::new(Self(RefCell::new((published, Rc::new(newest)))))
    }

    pub(super) fn get(&self) -> AppliedMetadata {
        let (published, applied) = &mut *self.0.borrow_mut();
        if published.has_changed().unwrap_or(true) {
            let newest = published.borrow_and_update().clone();
            *applied = Rc::new(newest);
        }
        applied.clone()
    }
}
