//! The lines in which a node's waiting consumers of a topic share the polls of its other owners.
//! [`narad_core::poll_line`] decides who polls.
//!
//! Invariants: a head that leaves, for whatever reason, hands its place on.

use super::{TopicBoard, lock};
use narad_core::ids::{MonoMs, NodeId, PartitionIndex};
use narad_core::poll_line::{Place, PollLine};
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::mpsc;

/// What decides the records that a consumer can get. Each user has its own lines, so that none
/// depends on another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LineKey {
    pub user: Option<String>,
    pub partition: Option<PartitionIndex>,
    pub runs: bool,
    pub redrive: bool,
}

/// What a consumer in a line is told to do.
pub enum Cue {
    /// Poll all owners from now on.
    Lead,
    /// Poll this owner once.
    Scout(NodeId),
}

/// A consumer reads its cues at once, and each follows from an answer with records, so they do not
/// pile up.
#[derive(Default)]
pub(super) struct PollLines(Mutex<BTreeMap<LineKey, PollLine<mpsc::UnboundedSender<Cue>>>>);

/// A consumer's place in a line, until it is dropped.
pub struct LineMember<'a> {
    lines: &'a PollLines,
    key: &'a LineKey,
    place: Place,
    cues: mpsc::UnboundedReceiver<Cue>,
    is_head: bool,
}

impl TopicBoard {
    /// Whether a consumer of this line is polling the other owners, and has found nothing there.
    pub fn has_line(&self, key: &LineKey) -> bool {
        lock(&self.lines.0).contains_key(key)
    }

    /// Adds a consumer that waits `until` then.
    pub fn join_line<'a>(&'a self, key: &'a LineKey, until: MonoMs) -> LineMember<'a> {
        let (sender, cues) = mpsc::unbounded_channel();
        let mut lines = lock(&self.lines.0);
        let (place, is_head) = lines.entry(key.clone()).or_default().join(until, sender);
        LineMember {
            lines: &self.lines,
            key,
            place,
            cues,
            is_head,
        }
    }
}

impl LineMember<'_> {
    pub const fn is_head(&self) -> bool {
        self.is_head
    }

    /// Waits for the next cue. The head gets none.
    pub async fn next_cue(&mut self) -> Cue {
        let Some(cue) = self.cues.recv().await else {
            return std::future::pending().await;
        };
        self.is_head |= matches!(cue, Cue::Lead);
        cue
    }

    /// Lets further consumers poll an owner that has just had records.
    pub fn send_scouts(&self, owner: &NodeId) {
        if let Some(line) = lock(&self.lines.0).get_mut(self.key) {
            for scout in line.next_scouts() {
                let _ = scout.send(Cue::Scout(owner.clone()));
            }
        }
    }
}

impl Drop for LineMember<'_> {
    fn drop(&mut self) {
        let mut lines = lock(&self.lines.0);
        let line = lines
            .get_mut(self.key)
            .expect("a line outlives its members");
        if let Some(head) = line.leave(self.place) {
            // A consumer that leaves before it reads this is the head all the same, and hands the
            // place on.
            let _ = head.send(Cue::Lead);
        } else if line.is_empty() {
            lines.remove(self.key);
        }
    }
}
