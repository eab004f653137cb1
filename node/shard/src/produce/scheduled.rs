//! Stores the job of a schedule's run at its partition's owner.
//!
//! An owner takes such an append as it takes one from an ingress WAL, without any admission. So
//! every rule of a produce is checked here, at each run, since the topic may have changed.

use super::admission::{check_record_size, refuse_delay_child};
use super::extras::validate_and_resolve_extras;
use super::ordered::ordered_partition;
use crate::Shard;
use narad_base::faults;
use narad_core::ids::{CopyId, NodeId, PartitionKey, ScheduleId};
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{MetaState, RunClaim, Schedule, Topic};
use narad_core::record::{Record, Sender};
use narad_core::suspicion::Suspicion;
use narad_wire::convert::trouble_of;
use narad_wire::error::{ErrorCode, WireError, WireFault};

/// Checks a run's job against its topic, and makes it ready to be appended.
pub fn admit_run(
    state: &MetaState,
    topic: &Topic,
    mut record: Record,
    clock: ClockSnapshot,
) -> Result<Record, WireFault> {
    refuse_delay_child(state, topic)?;
    check_record_size(topic, record.key.as_deref(), &record.value)?;
    if topic.settings.ordered {
        ordered_partition(topic, record.key.as_deref(), None, Sender::Producer)?;
    }

    // Within a window, the id would drop runs although their predecessor is done.
    if record.extras.dedup_id().is_some() && !topic.settings.dedup_until_done {
        return Err(faults::invalid(
            "a schedule with a dedup id needs a topic with dedup_until_done",
            match topic.may_dedup_until_done() {
                true => format!(
                    "run narad topic alter {} --dedup-until-done, or leave the id out",
                    topic.name
                ),
                false => "leave the id out, since this kind of topic cannot have that".into(),
            },
        ));
    }

    record.time = clock.wall;
    validate_and_resolve_extras(record, Sender::Producer, &topic.settings, clock)
}

/// Refuses a run while its topic is at its quota.
pub fn check_quota(state: &MetaState, topic: &Topic) -> Result<(), WireFault> {
    let is_at_quota = state.at_quota.contains(&topic.id);
    let refusal = is_at_quota.then(|| faults::quota::topic_at_quota(topic));
    refusal.flatten().map_or(Ok(()), Err)
}

impl Shard {
    /// Why an owner cannot store a run now, as far as this node knows.
    pub fn owner_trouble(&self, state: &MetaState, owner: &NodeId) -> Option<&'static str> {
        if !state.is_alive(owner) {
            return Some("it is dead");
        }

        let suspicion = match *owner == self.ctx.id {
            true => trouble_of(self.ctx.condition()),
            false => self.ctx.suspects.get().of(owner),
        };
        suspicion.map(Suspicion::reason)
    }

    /// Makes one attempt to store a claimed run. A repeat is dropped by the owner, and succeeds.
    pub async fn store_run(
        &self,
        id: ScheduleId,
        schedule: &Schedule,
        claim: RunClaim,
    ) -> Result<(), WireFault> {
        let state = self.ctx.applied_metadata();
        let key = PartitionKey {
            topic: schedule.topic,
            partition: claim.partition,
        };
        let (Some(topic), Some(assignment)) = (state.topics.get(&key.topic), state.assignment(key))
        else {
            return Err(faults::partition_topic_deleted(key));
        };

        check_quota(&state, topic)?;
        let owner = &assignment.owner;
        if let Some(trouble) = self.owner_trouble(&state, owner) {
            let place = self.ctx.label(key);
            let message = format!("the run waits for {owner}, the owner of {place}: {trouble}");
            return Err(WireFault::new(ErrorCode::Unavailable, message));
        }

        let record = schedule
            .definition
            .job
            .record_for_run(&schedule.name, claim.at);
        let record = admit_run(&state, topic, record, self.ctx.clock.time_for_lease_table())?;
        let copy = CopyId {
            key,
            epoch: assignment.epoch,
        };

        let records = [(claim.seq, record.as_ref())];
        let appended = self.append_at_owner(owner, copy, id.sender(), &records);
        appended.await.map(drop).map_err(WireError::into_fault)
    }
}
