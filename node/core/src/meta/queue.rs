//! What a topic has beside its settings once SQS has made or changed it, or the cluster has redriven it.
//!
//! Invariants: a queue changes in one entry with its topic's creation or settings, and only from the state that its
//! proposer has seen; no member is of a release that does not know queues.

use super::settings::Scope;
use crate::features::Feature;
use crate::ids::{Offset, RaftIndex, TopicName, WallMs};
use crate::redrive::Report;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Redrives that a queue remembers, as many as SQS lists.
pub const REDRIVES_MAX: usize = 10;

/// The attributes, tags and redrives of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Queue {
    /// The entry that has changed it last.
    pub changed: RaftIndex,
    /// When its topic was made; 0 if that is not known.
    pub created: WallMs,
    /// When an attribute was last set.
    pub modified: WallMs,
    /// The delay of a message that names none. In a FIFO queue, a change applies to the messages that it holds.
    pub delay_s: u32,
    /// How long a receive waits that names no time.
    pub wait_s: u32,
    /// A message without a dedup id gets the hash of its body.
    pub dedup_by_content: bool,
    /// Which records are repeats of each other.
    pub dedup: Scope,
    /// The topics that may name it as their dead-letter topic; `None` allows all.
    pub allowed_sources: Option<Vec<String>>,
    /// Attributes that read back as they were written, by name.
    pub texts: BTreeMap<String, String>,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// Redrives out of it, the latest first. Only that one may be active.
    pub redrives: Vec<Redrive>,
    /// SQS has neither made nor changed the topic, which therefore does not behave as a queue.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub only_redrives: bool,
}

/// A task of the cluster that moves the records of a dead-letter topic back, or elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redrive {
    /// Drawn at random.
    pub id: [u64; 2],
    /// Whose grants it works with; `None` if no user has started it.
    pub user: Option<String>,
    /// `None`: each record goes where it came from.
    pub to: Option<TopicName>,
    /// Most records a second.
    pub records_per_s: Option<u32>,
    /// When it was started.
    pub started: WallMs,
    /// The records that waited then.
    pub wanted: u64,
    /// The end of each partition then. Later records stay, so those that fail again do not circle. Emptied when it ends.
    pub ends: Vec<Offset>,
    /// Records that it is known to have moved.
    pub moved: u64,
    /// Where it stands.
    pub status: RedriveStatus,
    /// `None` in a move task of SQS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<Report>,
}

impl Redrive {
    /// Whether it follows the rules of SQS: it makes new messages, and moves them all or fails.
    #[must_use]
    pub const fn is_move_task(&self) -> bool {
        self.report.is_none()
    }
}

/// Where a [`Redrive`] stands.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RedriveStatus {
    /// It moves records.
    Running,
    /// It is to stop after its batch.
    Cancelling,
    /// It has stopped for that.
    Cancelled,
    /// Nothing is left to move.
    Completed,
    /// It has stopped for this reason.
    Failed(String),
}

impl Queue {
    /// The redrive that has not ended.
    #[must_use]
    pub fn active_redrive(&self) -> Option<&Redrive> {
        let latest = self.redrives.first()?;
        matches!(
            latest.status,
            RedriveStatus::Running | RedriveStatus::Cancelling
        )
        .then_some(latest)
    }

    /// What a release must know to read it.
    pub(super) fn feature(&self) -> Feature {
        match !self.only_redrives && self.redrives.iter().all(Redrive::is_move_task) {
            true => Feature::Sqs,
            false => Feature::Redrives,
        }
    }

    pub(super) fn text_bytes(&self) -> usize {
        let all = self.texts.iter().chain(&self.tags);
        all.map(|(name, text)| name.len() + text.len()).sum()
    }
}
