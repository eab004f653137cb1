//! A cache of the read errors that other partition owners returned to recent polls.
//!
//! Polls are shared and may outlive their consumers, so their errors are kept here for consumers that get no records.

use crate::clock::mono_ms;
use crate::messages::LeaseRequest;
use crate::shard::limits::REMOTE_READ_ERROR_TTL_MS;
use narad_core::ids::{MonoMs, NodeId, PartitionIndex, TopicId};
use narad_wire::error::WireFault;
use std::collections::BTreeMap;

/// The cache key of a remote read error: the topic, the requested partition if any, and the polled node.
type Asked = (TopicId, Option<PartitionIndex>, NodeId);

/// The errors of recent polls, each with its time.
#[derive(Default)]
pub(super) struct RemoteReadErrors(BTreeMap<Asked, (MonoMs, WireFault)>);

fn asked(node: &NodeId, spec: &LeaseRequest) -> Asked {
    (spec.topic, spec.partition, node.clone())
}

impl RemoteReadErrors {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Caches the read error of a poll, or clears the cached error if the poll had none.
    pub(super) fn set_or_clear(
        &mut self,
        node: &NodeId,
        spec: &LeaseRequest,
        fault: Option<&WireFault>,
    ) {
        let now = mono_ms();
        self.0
            .retain(|_, (at, _)| now.since(*at) < REMOTE_READ_ERROR_TTL_MS);
        match fault {
            Some(fault) => self.0.insert(asked(node, spec), (now, fault.clone())),
            None => self.0.remove(&asked(node, spec)),
        };
    }

    pub(super) fn recent_error(&self, node: &NodeId, spec: &LeaseRequest) -> Option<WireFault> {
        let (at, fault) = self.0.get(&asked(node, spec))?;
        (mono_ms().since(*at) < REMOTE_READ_ERROR_TTL_MS).then(|| fault.clone())
    }
}
