//! A cache of the read errors that a topic's other owners returned to recent polls.
//!
//! Polls are shared and may outlive their consumers, so their errors are kept here for consumers
//! that get no records.

use super::lock;
use narad_core::ids::{MonoMs, NodeId, PartitionIndex};
use narad_wire::error::WireFault;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The requested partition if any, and the polled node.
type Asked = (Option<PartitionIndex>, NodeId);

/// The errors of recent polls, each with the time at which it expires.
#[derive(Default)]
pub struct RemoteReadErrors(Mutex<BTreeMap<Asked, (MonoMs, WireFault)>>);

impl RemoteReadErrors {
    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Caches the read error of a poll until the given time, or clears the cached error if the poll
    /// had none.
    pub fn set_or_clear(&self, asked: Asked, now: MonoMs, error: Option<(MonoMs, WireFault)>) {
        let mut errors = lock(&self.0);
        errors.retain(|other, (until, _)| now < *until && *other != asked);
        errors.extend(error.map(|error| (asked, error)));
    }

    pub fn recent_error(&self, asked: &Asked, now: MonoMs) -> Option<WireFault> {
        let (until, fault) = lock(&self.0).get(asked)?.clone();
        (now < until).then_some(fault)
    }
}
