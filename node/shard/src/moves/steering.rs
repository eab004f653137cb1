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
        let has_usable_sibling = state
            .topics
            .get(&key.topic)
            .is_some_and(|topic| live_unmoving_partitions(&state, topic).next().is_some());
        if !has_usable_sibling {
            return self.stop_steering_writes();
        }

        let previous_steer = self.ctx.steered.steering_for_partition(key);
        self.ctx
            .steered
            .lock()
            .entry(key)
            .or_default()
            .start(mono_ms(), steer);

        // Report only a change, since the target repeats its request.
        let current_steer = self.ctx.steered.steering_for_partition(key);
        if current_steer != previous_steer
            && let Some(steer) = current_steer
        {
            self.ctx
                .metrics
                .moves_steered
                .inc_by(previous_steer.is_none().into());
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
