//! The metadata that Raft replicates: members, topics, assignments, and the commands that change
//! them: [`MetaState::apply`] holds the rules.
//!
//! What this module keeps true: every guard is evaluated here, when a command is applied, so a
//! duplicate or late command can only fail; the result depends on the state, the command and its
//! log index alone.

mod apply;
mod apply_forget;
mod apply_member;
mod apply_move;
mod apply_topic;
mod changes;
mod children;
mod chunks;
mod command;
mod heritage;
mod invariants;
mod loads;
mod placement;
mod queue;
mod settings;
mod state;

#[cfg(test)]
pub(crate) mod tests;

pub use changes::Share;
pub use children::{Attachment, Child};
pub use chunks::{ChunkedList, ChunkedMap};
pub use command::{Command, Refusal, Reply};
pub use heritage::{Heritage, LogPoint, Recovery, Stranger};
pub use loads::Loads;
pub use queue::{Queue, REDRIVES_MAX, Redrive, RedriveStatus};
pub use settings::{Setting, TopicSettings};
pub use state::{
    Assignment, EndedEpoch, EpochEnd, Holdings, Member, MemberStatus, MetaState, MoveTarget, Topic,
};
