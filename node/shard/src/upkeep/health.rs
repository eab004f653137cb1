//! The health of this shard's partitions: their counters and their failures.
//!
//! Invariants: readiness, metrics, heartbeats and descriptions share one definition of "failed". It
//! is derived from the current state, so a failure ends when its cause does. Readiness looks only
//! at suspects, which a failed open, append or read adds at once, and each heartbeat's summary
//! finds anew.

use crate::{PartitionOpenState, PartitionSlot, Shard};
use narad_base::clock::mono_ms;
use narad_base::messages::{PartitionStat, ShardHealth};
use narad_core::ids::{CopyId, PartitionKey, TopicId};
use narad_core::reclaim::partition_log_was_created;
use narad_core::retention::Retention;
use std::rc::Rc;

/// Why a partition cannot be opened, written or read.
fn failure(slot: &PartitionSlot) -> Option<String> {
    match &*slot.state.borrow() {
        PartitionOpenState::Idle => None,
        PartitionOpenState::Failed { fault, .. } | PartitionOpenState::Stopped { fault, .. } => {
            Some(fault.message.clone())
        }
        PartitionOpenState::Open(open) => open
            .log
            .failed()
            .or_else(|| open.delivery.read_failures().latest_cause(mono_ms())),
    }
}

fn was_tried(slot: &PartitionSlot) -> bool {
    match &*slot.state.borrow() {
        PartitionOpenState::Idle => false,
        PartitionOpenState::Failed { .. } | PartitionOpenState::Stopped { .. } => true,
        PartitionOpenState::Open(open) => !open.delivery.is_reading_ahead(),
    }
}

impl Shard {
    fn owned_slots(
        &self,
        topic: Option<TopicId>,
    ) -> impl Iterator<Item = (CopyId, Rc<PartitionSlot>)> {
        let state = self.ctx.applied_metadata();
        self.slots_of(topic).into_iter().filter_map(move |slot| {
            let key = slot.key;
            let assignment = state.assignment(key)?;
            let epoch = assignment.epoch;
            self.node_owns_partition(assignment)
                .then_some((CopyId { key, epoch }, slot))
        })
    }

    /// Whether the shard has started, and its failed partitions, each with its reason.
    pub(crate) fn health(&self) -> ShardHealth {
        let suspects = self.upkeep.suspects.borrow();
        let failed = suspects
            .iter()
            .filter_map(|key| Some((*key, self.failure_of(*key)?)));

        ShardHealth {
            started: self.update_started(),
            failures: failed.collect(),
        }
    }

    fn failure_of(&self, key: PartitionKey) -> Option<String> {
        let slot = self.existing_partition_slot(key)?;
        let reason = failure(&slot)?;

        let state = self.applied_metadata();
        let assignment = state.assignment(key)?;
        self.node_owns_partition(assignment).then_some(reason)
    }

    /// Makes a partition a suspect if it has failed.
    pub(crate) fn note_if_failed(&self, key: PartitionKey) {
        if self.failure_of(key).is_some() {
            self.upkeep.suspects.borrow_mut().insert(key);
        }
    }

    /// Finds the suspects anew, since a log can also stop in background work, which tells nobody.
    pub(crate) fn look_for_failures(&self) {
        let failed = self.map_slots(None, |slot| failure(slot).map(|_| slot.key));

        self.upkeep.suspects.replace(failed.into_iter().collect());
    }

    /// Statistics of the open and the failed partitions of one topic, or of all topics.
    pub(crate) fn partition_stats(
        &self,
        topic: Option<TopicId>,
        retention: Retention,
    ) -> Vec<PartitionStat> {
        let stats = self.owned_slots(topic).map(|(copy, slot)| PartitionStat {
            copy,
            figures: slot
                .partition_if_open()
                .filter(|open| open.copy == copy)
                .map(|open| open.counters(retention)),
            failure: failure(&slot).unwrap_or_default(),
            lags: slot
                .partition_if_open()
                .map(|open| open.child_lags())
                .unwrap_or_default(),
        });
        stats
            .filter(|stat| stat.figures.is_some() || !stat.failure.is_empty())
            .collect()
    }

    /// Notes whether the shard has started, and returns that. Once true it stays true, even when
    /// more partitions arrive.
    pub(super) fn update_started(&self) -> bool {
        let has_started = self.upkeep.started.get() || self.has_tried_all_logs();
        self.upkeep.started.set(has_started);
        has_started
    }

    /// Whether the shard has tried to open every owned log, and has read each as far as a first
    /// delivery needs.
    fn has_tried_all_logs(&self) -> bool {
        // The metadata is read after the confirmation, so that it has every owned partition.
        let is_confirmed = *self.ctx.confirmed.borrow();
        let state = self.ctx.applied_metadata();
        let mut slots = state
            .partitions_owned_by(&self.ctx.id)
            .filter(|(key, owned)| self.is_shard_of(*key) && partition_log_was_created(owned))
            .map(|(key, _)| self.existing_partition_slot(key));

        is_confirmed && slots.all(|slot| slot.is_some_and(|slot| was_tried(&slot)))
    }
}
