//! The metadata that Raft replicates: members, topics, assignments, and the commands that change
//! them: [`MetaState::apply`] holds the rules.
//!
//! Invariants: every guard is evaluated here, when a command is applied, so a duplicate or late
//! command can only fail; the result depends on the state, the command and its log index alone.

mod apply;
mod apply_forget;
mod apply_member;
mod apply_move;
mod apply_queue;
mod apply_schedule;
mod apply_topic;
mod changes;
mod children;
mod chunks;
mod command;
mod finalization;
mod frozen_features;
mod invariants;
mod placement;
mod provenance;
mod queue;
mod rate;
mod reply;
mod schedules;
mod settings;
mod state;
pub(crate) mod users;

#[cfg(test)]
pub(crate) mod tests;

pub use chunks::{ChunkedList, ChunkedMap};
pub use command::Command;
pub use provenance::{MetadataProvenance, ProvenanceMismatch};
pub use queue::{REDRIVE_HISTORY_MAX, Redrive, RedriveStatus, SqsQueueMetadata};
pub use rate::{BadRate, Rate, RateUnit};
pub use reply::{Refusal, Reply};
pub use schedules::{
    ClaimAction, ClaimStep, RUN_AT_HEADER, RunClaim, RunOutcome, RunReport, SCHEDULE_HEADER,
    Schedule, ScheduleDefinition, ScheduledJob, Timing,
};
pub use settings::{Backoff, DedupScope, PurgedDedupRange, Setting, TopicSettings};
pub use state::index::{TopicIndex, TopicKind};
pub use state::{
    Assignment, AttachedChildTopic, ChildAttachmentSpec, EpochEndCause, Member, MemberStatus,
    MetaState, MoveTarget, NodePartitionCounts, QuorumRecovery, RaftLogPosition, SalvagePoint,
    Topic, UnreclaimedEpoch, partition_log_was_created,
};
