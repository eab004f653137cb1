//! What the measurements of one run share: its time and space, its topics, and its progress line.
//!
//! Invariants: no topic's name is used twice, so a late call cannot reach the next one.

use crate::error::{RigError, call};
use crate::lines::Lines;
use crate::rig::checked_topic::CheckedTopic;
use crate::rig::loan::SUFFIX;
use crate::rig::moves::Mover;
use narad_cli::ProgressDisplay;
use narad_text::units::format_size;
use narad_wire::client::MoveView;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The most that a test partition holds: a tenth of a second on a link of 100 Gbit/s.
const ROOM_MAX_BYTES: u64 = 1 << 30;
/// With less, a move measures round trips and not bandwidth.
const ROOM_MIN_BYTES: u64 = 32 << 20;
/// A test partition takes at most the free space divided by this, because a deleted one stays on
/// the disk for a moment, and the user's topics go on growing.
const FREE_SPACE_SHARE: u64 = 10;
/// Up to so many nodes share the time for the pairs. More make the run longer, since shorter copies
/// would say little.
const PAIRS_SHARING_MAX: u32 = 12;
/// How long a new leader may take to hear of the nodes' disks.
const DISKS_KNOWN_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A move that takes this long is stuck, unless its bytes explain it.
const STUCK_AFTER: Duration = Duration::from_secs(40);
/// So many times its expected time is added for a move with many bytes.
const PATIENCE: u32 = 10;

/// The time and the space that a run aims at.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    pub(super) whole: Duration,
    /// For measuring B between one pair of nodes.
    pub(super) pair: Duration,
    pub(super) room_bytes: u64,
}

impl Budget {
    /// `usual` is the time for a cluster of a few nodes.
    pub(super) async fn of(mover: &Mover, usual: Duration) -> Result<Self, RigError> {
        let (node, free_bytes) = fullest_node(mover).await?;
        let room_bytes = ROOM_MAX_BYTES.min(free_bytes / FREE_SPACE_SHARE);
        if room_bytes < ROOM_MIN_BYTES {
            let free = format_size(free_bytes);
            let needed = format_size(ROOM_MIN_BYTES * FREE_SPACE_SHARE);
            let why =
                format!("{node} has {free} free, and the benchmark needs {needed}; free space");
            return Err(RigError::Failed(why));
        }

        let count = u32::try_from(mover.nodes.len()).expect("a cluster has few nodes");
        let sharing = count.min(PAIRS_SHARING_MAX);
        let pair = usual / 3 / sharing;
        Ok(Self {
            whole: usual + pair * (count - sharing),
            pair,
            room_bytes,
        })
    }
}

/// The living node with the least free space, and that space in bytes.
async fn fullest_node(mover: &Mover) -> Result<(String, u64), RigError> {
    let began = Instant::now();
    loop {
        let view = call(
            "looking at the members",
            mover.servers.next().members().await,
        )?;
        let living = view
            .members
            .into_iter()
            .filter(|node| node.status == "alive");

        // `None` is less than any size, so a node that has not reported comes first.
        let fullest = living.min_by_key(|node| node.disk_free_bytes);
        if let Some(node) = fullest
            && let Some(free_bytes) = node.disk_free_bytes
        {
            return Ok((node.id, free_bytes));
        }
        if began.elapsed() >= DISKS_KNOWN_WITHIN {
            let why = "not every node reports its free space; see narad cluster members";
            return Err(RigError::Failed(why.into()));
        }
        mover.stop.check()?;
        glommio::timer::sleep(LOOK_EVERY).await;
    }
}

pub(super) struct Session<'a> {
    pub(super) mover: &'a Mover,
    pub(super) budget: Budget,
    lines: Lines,
    progress: ProgressDisplay,
    began: Instant,
    created_topics: Cell<u32>,
    lost_records: Cell<u64>,
}

impl<'a> Session<'a> {
    pub(super) fn begin(mover: &'a Mover, budget: Budget, as_json: bool) -> Self {
        Self {
            mover,
            budget,
            lines: Lines::random(),
            progress: ProgressDisplay::new(as_json),
            began: Instant::now(),
            created_topics: Cell::new(0),
            lost_records: Cell::new(0),
        }
    }

    pub(super) fn time_left(&self) -> Duration {
        self.budget.whole.saturating_sub(self.began.elapsed())
    }

    /// Shows what is being measured.
    pub(super) fn show(&self, step: &str) {
        let left_s = self.time_left().as_secs();
        self.progress.set_message(match left_s {
            0 => step.to_owned(),
            _ => format!("{step}; about {left_s} s left"),
        });
    }

    /// Makes an empty topic whose only partition is at `node`. Calls then go to that node.
    pub(super) async fn topic_at(&self, node: &str) -> Result<CheckedTopic<'_>, RigError> {
        self.created_topics.update(|count| count + 1);
        let name = format!("test-{}{SUFFIX}", self.created_topics.get());

        self.mover.prefer(node);
        let topic = CheckedTopic::create(self.mover, &self.lines, &name, 1).await?;
        let (owner, _) = self.mover.owner(&name).await?;
        if owner != node {
            self.move_to(&topic, node, Duration::ZERO).await?;
        }
        Ok(topic)
    }

    pub(super) async fn move_to(
        &self,
        topic: &CheckedTopic<'_>,
        node: &str,
        expected: Duration,
    ) -> Result<MoveView, RigError> {
        let within = STUCK_AFTER + expected * PATIENCE;
        self.mover.to(topic.name(), node, within).await
    }

    /// Counts the records that the topic has lost, and deletes it.
    pub(super) async fn finish(&self, topic: CheckedTopic<'_>) -> Result<(), RigError> {
        let totals = topic.verify_and_delete().await?;
        let lost = totals.lost_in_log + totals.wrong;
        self.lost_records.update(|sum| sum + lost);
        Ok(())
    }

    pub(super) fn lost(&self) -> u64 {
        self.lost_records.get()
    }
}
