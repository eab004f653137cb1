//! Steers new records away from a partition whose move does not converge, and routes records around
//! such partitions.

use crate::clock::mono_ms;
use crate::faults;
use crate::shard::Shard;
use crate::shard::partition::Partition;
use narad_core::ids::{MoveId, PartitionIndex, PartitionKey};
use narad_core::meta::{MetaState, Topic};
use narad_core::moves::Steer;
use narad_core::routing::{Affinity, Route, RouteContext, stable_partitions};
use narad_wire::error::WireFault;

impl Partition {
    /// Applies the steering that the session's target requests, if a sibling can take the records.
    pub(in crate::shard) fn steer(&self, move_id: MoveId, steer: Steer) {
        if self.source.borrow().in_session(move_id).is_err() {
            return;
        }
        let (state, key) = (self.ctx.state(), self.key());
        if state
            .topics
            .get(&key.topic)
            .is_none_or(|topic| stable_partitions(&state, topic).next().is_none())
        {
            return self.end_steering();
        }
        let before = self.ctx.steered.now(key);
        self.ctx
            .steered
            .table()
            .entry(key)
            .or_default()
            .ask(mono_ms(), steer);
        if let Some(steer) = self.ctx.steered.now(key).filter(|now| Some(*now) != before) {
            self.ctx
                .metrics
                .moves_steered
                .inc_by(before.is_none().into());
            tracing::info!(copy = %self.copy, %move_id, ?steer, "written faster than it is copied: fresh records go to its siblings");
        }
    }

    pub(in crate::shard) fn end_steering(&self) {
        let (state, ended) = (self.ctx.state(), self.key());
        // Also drop the entries of moves that ended before they had a session.
        self.ctx.steered.table().retain(|key, _| {
            *key != ended && state.assignment(*key).is_some_and(|a| a.target.is_some())
        });
    }

    /// Refuses dispatched records while the partition is steered. They are durable at their sender,
    /// so they can wait for the flip.
    pub(in crate::shard) fn check_unsteered(&self) -> Result<(), WireFault> {
        let steered = self
            .source
            .borrow()
            .session()
            .and_then(|_| self.ctx.steered.for_steerable(self.key()));
        steered.map_or(Ok(()), |_| {
            Err(faults::busy("the tail of a moving partition"))
        })
    }
}

impl Shard {
    /// Routes one record, or a batch of `bytes` without keys. Only `usable` partitions are appended
    /// to.
    pub(in crate::shard) fn route_one(
        &self,
        state: &MetaState,
        topic: &Topic,
        affinity: Affinity<'_>,
        bytes: u64,
        usable: impl Fn(PartitionIndex) -> bool,
    ) -> Route {
        let target = |index: PartitionIndex| topic.partitions[index.0 as usize].target.as_ref();
        let shards = u32::try_from(self.ctx.shards.len()).expect("shards fit u32");
        let context = RouteContext {
            state,
            topic,
            node: &self.ctx.id,
            shard: self.index,
            shards,
            take_turn: &|open| {
                let mut turns = self.ctx.unkeyed_turns();
                turns
                    .entry(topic.id)
                    .or_default()
                    .take(self.index, shards, open)
            },
            open: &|index| {
                usable(index) && target(index).is_none_or(|target| target.handoff.is_none())
            },
        };
        // The lock of the steering table is taken only for a moving partition.
        let steered = |partition| {
            target(partition).and_then(|_| {
                let key = PartitionKey {
                    topic: topic.id,
                    partition,
                };
                match affinity {
                    Affinity::Any => self.ctx.steered.for_steerable(key),
                    Affinity::Keyed(_) | Affinity::Pinned(_) => self.ctx.steered.now(key),
                }
            })
        };
        context.route_around(
            steered,
            || self.wal().has_spare_room(bytes),
            affinity,
            bytes,
            self.sticky.borrow_mut().entry(topic.id).or_default(),
        )
    }
}
