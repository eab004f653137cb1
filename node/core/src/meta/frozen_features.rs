//! The features of releases before 0.20.0 by which `apply` refuses commands.
//!
//! No such release can run in a cluster any more, so these rules look needless. But the log also
//! holds the commands that were refused, and every start applies them again. Without a rule, a
//! replay would admit a member that was once refused. Partitions are placed among the members, so
//! that node would then disagree with the others about their owners.
//!
//! Invariant: the rules that read these features never change, and none is added.

use super::{Command, Member, MetaState, Redrive, Refusal, SqsQueueMetadata};
use crate::release::Release;
use alloc::format;
use alloc::vec::Vec;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrozenFeature {
    /// Records with headers, a due time or a dedup id.
    Extras,
    /// Topics that are paused, delete what is acked or only feed children.
    QueueCommands,
    /// The attributes of SQS queues.
    Sqs,
    /// Redrives of topics that are no queues of SQS.
    Redrives,
    /// Dedup ids that last until their job is done, and purges that free dedup ids.
    JobControl,
    /// Segments that hold only the unfinished records of a log's front.
    Compaction,
    /// Topics with a `max_rate`.
    MaxRate,
    /// The metadata keeps where the salvage of a forgotten node's old copies begins.
    SalvagePoints,
    /// The metadata keeps who votes in the place of an absent voter.
    LentVotes,
    /// New partitions are spread by topic.
    LoadSpreading,
}

impl FrozenFeature {
    const fn since(self) -> Release {
        let minor = match self {
            Self::Extras => 6,
            Self::QueueCommands => 7,
            Self::Sqs => 8,
            Self::Redrives => 11,
            Self::JobControl | Self::Compaction => 12,
            Self::MaxRate => 16,
            Self::SalvagePoints | Self::LentVotes => 18,
            Self::LoadSpreading => 19,
        };
        Release([0, minor, 0])
    }

    /// The feature that every member must have before `command` is applied, if any.
    fn needed_for(command: &Command) -> Option<Self> {
        match command {
            Command::AllowExtras => Some(Self::Extras),
            Command::AllowCompaction => Some(Self::Compaction),
            Command::ForgetIds { .. } => Some(Self::JobControl),
            Command::WithQueue { queue, .. } => Some(queue.required_cluster_feature()),
            _ => None,
        }
    }
}

impl SqsQueueMetadata {
    /// The feature that a release must support to read this queue.
    pub(super) fn required_cluster_feature(&self) -> FrozenFeature {
        match !self.only_redrives && self.redrives.iter().all(Redrive::is_sqs_move_task) {
            true => FrozenFeature::Sqs,
            false => FrozenFeature::Redrives,
        }
    }
}

impl Member {
    pub(super) fn lacks(&self, feature: FrozenFeature) -> bool {
        self.release() < feature.since()
    }
}

impl MetaState {
    /// A dead member counts too.
    pub(super) fn check_all_members_have(&self, feature: FrozenFeature) -> Result<(), Refusal> {
        match self.members.values().any(|member| member.lacks(feature)) {
            true => Err(Refusal::WrongStatus),
            false => Ok(()),
        }
    }

    /// Names the members because of whose old release `apply` would refuse this command. Its own
    /// refusal says nothing about them, and cannot change. Such a member is dead, and was not
    /// upgraded with the others.
    ///
    /// # Errors
    /// A refusal that says what to do.
    pub fn check_not_held_back(&self, command: &Command) -> Result<(), Refusal> {
        let Some(feature) = FrozenFeature::needed_for(command) else {
            return Ok(());
        };

        let holders = self.members.values().filter(|member| member.lacks(feature));
        let names = holders.map(|member| format!("{} ({})", member.id, member.version));
        let names = Vec::from_iter(names).join(", ");
        if names.is_empty() {
            return Ok(());
        }

        Err(Refusal::Conflict {
            detail: format!("this is held back by {names}; upgrade or forget it"),
        })
    }
}
