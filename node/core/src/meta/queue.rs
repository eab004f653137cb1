//! A topic's SQS attributes, tags and redrive history, as the metadata stores them.
//!
//! Invariants: a queue changes in one entry with its topic's creation or settings, and only from
//! the state that its proposer has seen; no member is of a release that does not know queues.

use super::settings::DedupScope;
use crate::ids::{Offset, RaftIndex, TopicName, WallMs};
use crate::redrive::RedriveProgressReport;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The most redrives in a queue's history: as many as SQS lists.
pub const REDRIVE_HISTORY_MAX: usize = 10;

/// The attributes, tags and redrives of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SqsQueueMetadata {
    /// The Raft index of the last change to the queue's attributes.
    pub changed: RaftIndex,
    /// When the queue's topic was made; 0 if that is not known.
    pub created: WallMs,
    /// When an attribute was last set.
    pub modified: WallMs,
    /// The default delivery delay of the queue's messages. In a FIFO queue, a change applies to the
    /// messages that it holds.
    pub delay_s: u32,
    /// The default long-poll time of a receive, in seconds.
    pub wait_s: u32,
    /// A message without a dedup id gets the hash of its body.
    pub dedup_by_content: bool,
    /// Which records are duplicates of each other.
    pub dedup: DedupScope,
    /// The topics that may name the queue as their dead-letter topic; `None` allows all.
    pub allowed_sources: Option<Vec<String>>,
    /// SQS attributes that are stored as text and returned unchanged, by name.
    pub texts: BTreeMap<String, String>,
    /// The queue's tags.
    pub tags: BTreeMap<String, String>,
    /// Redrives out of the queue, the latest first. Only that one may be active.
    pub redrives: Vec<Redrive>,
    /// SQS has neither made nor changed the topic, which therefore does not behave as a queue.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub only_redrives: bool,
}

/// A task of the cluster that moves the records of a dead-letter topic back, or elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redrive {
    /// The redrive's random id.
    pub id: [u64; 2],
    /// The user whose grants authorize the redrive; `None` if no user started it.
    pub user: Option<String>,
    /// The redrive's destination topic. With `None`, each record returns to its original topic.
    pub to: Option<TopicName>,
    /// The maximum number of records a second.
    pub records_per_s: Option<u32>,
    /// When the redrive was started.
    pub started: WallMs,
    /// The number of records that were waiting when the redrive started.
    pub wanted: u64,
    /// Each partition's end when the redrive started. Later records stay, so records that fail
    /// again do not loop. Emptied when the redrive ends.
    pub ends: Vec<Offset>,
    /// Records that the redrive is known to have moved.
    pub moved: u64,
    /// The redrive's status.
    pub status: RedriveStatus,
    /// The redrive's report; `None` for an SQS message move task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<RedriveProgressReport>,
}

impl Redrive {
    /// Whether this is an SQS message move task, which creates new messages, and either moves them
    /// all or fails.
    pub const fn is_sqs_move_task(&self) -> bool {
        self.report.is_none()
    }
}

/// The status of a [`Redrive`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RedriveStatus {
    /// The redrive moves records.
    Running,
    /// The redrive is to stop after its batch.
    Cancelling,
    /// The redrive was cancelled and has stopped.
    Cancelled,
    /// The redrive has completed: no record is left to move.
    Completed,
    /// The redrive has stopped for this reason.
    Failed(String),
}

impl SqsQueueMetadata {
    /// The redrive that has not ended.
    pub fn active_redrive(&self) -> Option<&Redrive> {
        let latest = self.redrives.first()?;
        matches!(
            latest.status,
            RedriveStatus::Running | RedriveStatus::Cancelling
        )
        .then_some(latest)
    }

    pub(super) fn attribute_and_tag_bytes(&self) -> usize {
        let all = self.texts.iter().chain(&self.tags);
        all.map(|(name, text)| name.len() + text.len()).sum()
    }
}
