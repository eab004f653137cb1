//! Diverts new records from a moving partition that is written faster than it can be copied.

use crate::partition::Partition;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_core::ids::MoveId;
use narad_core::moves::Steer;
use narad_core::routing::live_unmoving_partitions;
use narad_wire::error::WireFault;

impl Partition {
    /// Diverts new records to the topic's other partitions as the move's target requests, if one of
    /// them can take the records.
    pub(crate) fn steer_writes_to_siblings(&self, move_id: MoveId, steer: Steer) {
        if self.source.machine().require_copy_session(move_id).is_err() {
            return;
        }

        let state = self.ctx.applied_metadata();
        let key = self.key();
        if state
            .topics
            .get(&key.topic)
            .is_none_or(|topic| live_unmoving_partitions(&state, topic).next().is_none())
        {
            return self.stop_steering_writes();
        }

        let before = self.ctx.steered.steering_for_partition(key);
        self.ctx
            .steered
            .lock()
            .entry(key)
            .or_default()
            .start(mono_ms(), steer);

        if let Some(steer) = self
            .ctx
            .steered
            .steering_for_partition(key)
            .filter(|now| Some(*now) != before)
        {
            self.ctx
                .metrics
                .moves_steered
                .inc_by(before.is_none().into());
            tracing::info!(copy = %self.copy, %move_id, ?steer, "written faster than it is copied: fresh records go to its siblings");
        }
    }

    pub(crate) fn stop_steering_writes(&self) {
        let state = self.ctx.applied_metadata();
        let ended = self.key();
        // Also stop diverting writes for moves that ended before they had a copy session.
        self.ctx.steered.lock().retain(|key, _| {
            *key != ended && state.assignment(*key).is_some_and(|a| a.target.is_some())
        });
    }

    /// Refuses records from ingress WALs while writes are diverted from this moving partition. They
    /// are durable at their sender, so they can wait for the ownership change.
    pub(crate) fn refuse_if_steering_writes(&self) -> Result<(), WireFault> {
        let steered = self
            .source
            .machine()
            .copy_session_move_id()
            .and_then(|_| self.ctx.steered.steering_for_new_record(self.key()));
        steered.map_or(Ok(()), |_| {
            Err(faults::node_overloaded("the tail of a moving partition"))
        })
    }
}
