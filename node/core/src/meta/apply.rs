//! Applies one command to the metadata.
//!
//! Invariants: applying is total and deterministic (state, command and log index in, state and
//! reply out), a refused command changes nothing but `applied`, and no command may be applied at an
//! index that is not above the last one, because indexes become identities.

use crate::ids::{NodeId, PartitionKey, RaftIndex};
use crate::meta::frozen_features::FrozenFeature;
use crate::meta::{Assignment, Command, MemberStatus, MetaState, Refusal, Reply};
use alloc::string::String;
use alloc::sync::Arc;

/// The result of applying a command: the log index to reply with, or the refusal.
pub(super) type ApplyResult = Result<RaftIndex, Refusal>;

impl MetaState {
    /// Applies `command` at log index `index`.
    ///
    /// # Panics
    /// When `index` is not above the last index applied: the log would give one identity twice.
    pub fn apply(&mut self, index: RaftIndex, command: &Command) -> Reply {
        assert!(
            index > self.applied,
            "log index {index} applied after {}",
            self.applied
        );
        let applied = self.apply_by_kind(index, command);
        self.applied = index;
        match applied {
            Ok(index) => Reply::Done { index },
            Err(refusal) => Reply::Refused { refusal },
        }
    }

    pub(super) fn apply_by_kind(&mut self, index: RaftIndex, command: &Command) -> ApplyResult {
        match command {
            Command::Register { .. }
            | Command::MarkDead { .. }
            | Command::MarkAlive { .. }
            | Command::SetDraining { .. }
            | Command::SetDrainingTogether { .. }
            | Command::RemoveMember { .. }
            | Command::SetLentVotes { .. }
            | Command::ForgetMember { .. } => self.apply_member_command(index, command),
            Command::CreateTopic { .. }
            | Command::CreateTopicAvoiding { .. }
            | Command::SetTopicSettings { .. }
            | Command::AlterWithoutDeadLetter { .. }
            | Command::GrowTopic { .. }
            | Command::DeleteTopic { .. }
            | Command::MarkOpened { .. }
            | Command::MarkReclaimed { .. } => self.apply_topic_command(index, command),
            Command::CreateChild { .. }
            | Command::AttachChild { .. }
            | Command::DetachChild { .. } => self.apply_child_topic_command(index, command),
            Command::SetTarget { .. }
            | Command::ClearTarget { .. }
            | Command::BeginHandoff { .. }
            | Command::CancelHandoff { .. }
            | Command::CompleteMove { .. }
            | Command::ForcePromote { .. } => self.apply_move_command(index, command),
            Command::SetSchedule { .. }
            | Command::DeleteSchedule { .. }
            | Command::PauseSchedule { .. }
            | Command::ClaimRuns { .. }
            | Command::CloseRuns { .. } => self.apply_schedule_command(index, command),
            Command::SetThrottle { bytes_per_s } => {
                if *bytes_per_s == Some(0) {
                    return Err(bad_settings_refusal(
                        "a rate limit must be above 0; lift it instead",
                    ));
                }
                self.throttle_bytes_per_s = *bytes_per_s;
                Ok(index)
            }
            Command::WithinQuota {
                user,
                at_ms,
                change: command,
            } => {
                self.check_user_partition_quota(user, command)?;
                let applied_index = self.apply_by_kind(index, command)?;
                self.record_topic_creator(index, user, *at_ms);
                Ok(applied_index)
            }
            Command::WithQueue { queue, change } => {
                self.apply_with_sqs_attributes(index, queue, change)
            }
            Command::SetAtQuota {
                topic,
                quota_bytes,
                full,
            } => {
                let current_topic = self.topics.get(topic).ok_or(Refusal::UnknownTopic)?;
                // The quota may have been raised since the leader looked.
                if *full && current_topic.settings.quota_bytes == Some(*quota_bytes) {
                    self.at_quota.insert(*topic);
                } else {
                    self.at_quota.remove(topic);
                }
                Ok(index)
            }
            Command::AllowExtras => {
                self.check_all_members_have(FrozenFeature::Extras)?;
                self.allows_extras = true;
                Ok(index)
            }
            Command::AllowCompaction => {
                self.check_all_members_have(FrozenFeature::Compaction)?;
                self.allows_compaction = true;
                Ok(index)
            }
            Command::Finalize { release } => self.finalize(index, *release),
            Command::ForgetIds { topic, purged } => {
                self.forget_purged_dedup_ids(index, *topic, purged)
            }
            Command::SetRebalancePaused { paused } => {
                self.rebalance_paused = *paused;
                Ok(index)
            }
            Command::ChangeAccess {
                user,
                change,
                at_ms,
            } => self
                .apply_user_change(index, user, change, *at_ms)
                .map(|()| index),
            Command::IdentifyCluster { cluster } => self.set_cluster_id(index, *cluster),
            Command::Recovered { recovery } => self.record_quorum_recovery(index, *recovery),
        }
    }

    /// The assignment of a partition of a living topic.
    pub(super) fn require_assignment(&self, key: PartitionKey) -> Result<&Assignment, Refusal> {
        self.assignment(key).ok_or(Refusal::UnknownTopic)
    }

    /// Changes a partition's assignment. The caller has checked that it exists.
    pub(super) fn change_assignment(
        &mut self,
        key: PartitionKey,
        change: impl FnOnce(&mut Assignment),
    ) {
        let topic = self
            .topics
            .get_mut(&key.topic)
            .expect("the guard found the topic");
        change(&mut Arc::make_mut(topic).partitions[key.partition.0 as usize]);
    }

    /// A member's status. The error distinguishes a removed node from an unknown one.
    pub(super) fn member_status(&self, id: &NodeId) -> Result<MemberStatus, Refusal> {
        match self.members.get(id) {
            Some(member) => Ok(member.status),
            None if self.removed.contains_key(id) => Err(Refusal::MemberRemoved),
            None => Err(Refusal::UnknownMember),
        }
    }
}

pub(super) fn bad_settings_refusal(detail: impl Into<String>) -> Refusal {
    Refusal::BadSettings {
        detail: detail.into(),
    }
}
