//! Fan-out from a parent topic to its children: where each child starts, when records are due, and
//! which partition gets them.
//!
//! A cursor sends records as a dispatcher does, with their offsets as sequences, so the child drops
//! what it gets twice. Offsets can be reused after a forced promotion or a restore. So each opening
//! of a log draws a new stream id, and uses an earlier one only for the offsets that were saved
//! with it.
//!
//! Invariants: a cursor never advances past a record that its child topic should receive and does
//! not have yet.

use crate::defaults::CLOCK_JUMP_MS;
pub use crate::defaults::{
    CHILD_TOPICS_MAX, DELAY_MAX_MS, DELAY_MIN_MS, RETENTION_BEYOND_DELAY_MS,
};
use crate::ids::{AttachEpoch, Offset, PartitionIndex, StreamId, TopicId, WalId, WalSeq, WallMs};
use crate::meta::{AttachedChildTopic, MetaState, Topic};
use crate::routing;
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Clock skew between nodes above this causes a warning: after a move, delayed records can be early
/// by as much.
pub const CLOCK_SKEW_WARN_MS: u64 = 500;
/// How many consecutive unkeyed records go to the same child partition, so that appends stay large.
const UNKEYED_RUN: u64 = 1_024;

/// A child topic's position in one partition of its parent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cursor {
    /// The child topic's id.
    pub child: TopicId,
    /// The attachment of the child that this cursor belongs to.
    pub epoch: AttachEpoch,
    /// The first record that is not known to be durable in the child.
    pub next: Offset,
    /// The stream id under which records are sent, for deduplication in the child.
    pub stream: StreamId,
    /// The parent offset up to which the cursor's stream id may be used.
    pub stream_end: Offset,
}

impl Cursor {
    /// Creates the cursor of a child topic that has been sent no records yet.
    pub fn new(child: TopicId, epoch: AttachEpoch, next: Offset) -> Self {
        Self {
            child,
            epoch,
            next,
            ..Self::default()
        }
    }

    /// The cursor after the log was truncated at `hwm`, so that later offsets may be reused.
    #[must_use]
    pub fn truncated_to(self, hwm: Offset) -> Self {
        Self {
            next: self.next.min(hwm),
            stream_end: self.stream_end.min(hwm),
            ..self
        }
    }

    /// The cursor with its stream ended, so that no child takes its next records for duplicates.
    #[must_use]
    pub const fn without_stream(self) -> Self {
        Self {
            stream_end: self.next,
            ..self
        }
    }

    /// The cursor to use for the next batch, which must end by `stream_end`. `own` is the stream id
    /// drawn when the log was opened.
    #[must_use]
    pub fn for_batch(self, own: StreamId, hwm: Offset) -> Self {
        if self.stream != own && self.next < self.stream_end {
            return self;
        }
        Self {
            stream: own,
            stream_end: hwm,
            ..self
        }
    }
}

/// Finds the fan-out cursor of an attached child topic.
pub fn find_child_cursor(cursors: &[Cursor], epoch: AttachEpoch) -> Option<Cursor> {
    cursors.iter().find(|cursor| cursor.epoch == epoch).copied()
}

/// The cursors that a partition should have. A child without a known beginning gets none here: it
/// begins at the first record stored since [`AttachedChildTopic::earliest_record_time`].
pub fn reconcile_cursors(
    cursors: &[Cursor],
    children: &[Arc<AttachedChildTopic>],
    partition: PartitionIndex,
    hwm: Offset,
) -> Vec<Cursor> {
    let begin = |child: &AttachedChildTopic| {
        Some(
            Cursor::new(child.topic, child.epoch, child.start_offset(partition)?).truncated_to(hwm),
        )
    };
    children
        .iter()
        .filter_map(|child| find_child_cursor(cursors, child.epoch).or_else(|| begin(child)))
        .collect()
}

/// The first offset that retention must leave for the children.
pub fn first_offset_needed_by_children(
    cursors: &[Cursor],
    children: &[Arc<AttachedChildTopic>],
) -> Option<Offset> {
    children
        .iter()
        .map(|child| {
            find_child_cursor(cursors, child.epoch).map_or(Offset(0), |cursor| cursor.next)
        })
        .min()
}

/// The sequence number by which a child topic deduplicates the parent's record at this offset.
pub const fn dedup_sequence_for_offset(offset: Offset) -> WalSeq {
    WalSeq(offset.0 + 1)
}

/// Maps the records of one parent partition to the partitions of a child topic.
#[derive(Clone, Copy, Debug)]
pub struct PartitionMapping {
    /// The parent's partition.
    pub from: PartitionIndex,
    /// The parent topic's partition count.
    pub parent_partitions: u32,
    /// The child topic's partition count.
    pub child_partitions: u32,
}

impl PartitionMapping {
    /// The child partition for a record. An unkeyed record goes to one that placement keeps off the
    /// parent partition's node.
    pub fn child_partition(self, offset: Offset, key: Option<&[u8]>) -> PartitionIndex {
        if let Some(key) = key {
            return routing::partition_for_key(key, self.child_partitions);
        }
        let first = self.from.0 % self.child_partitions;
        let choices = (self.child_partitions - first).div_ceil(self.parent_partitions);
        let turn = offset.0 / UNKEYED_RUN % u64::from(choices);
        PartitionIndex(first + turn as u32 * self.parent_partitions)
    }

    /// The sender id under which the child partition `home` deduplicates these records. It hashes
    /// every input of the mapping: a partition drops sequences below the highest seen from a
    /// sender, so a changed mapping needs a new id.
    pub fn dedup_sender_id(self, cursor: &Cursor, home: PartitionIndex) -> WalId {
        let parts = [
            cursor.stream.0,
            self.from.0,
            self.parent_partitions,
            self.child_partitions,
            home.0,
        ];
        let bytes = parts
            .into_iter()
            .flat_map(u32::to_le_bytes)
            .chain(cursor.epoch.0.to_le_bytes());
        WalId(routing::stable_hash(&bytes.collect::<Vec<u8>>()))
    }
}

/// The child partition to send to: `home`, or one with a live owner while the owner of `home` is
/// dead; `None` if there is none.
pub fn live_child_partition(
    state: &MetaState,
    child: &Topic,
    home: PartitionIndex,
) -> Option<PartitionIndex> {
    if state.is_alive(&child.partitions.get(home.0 as usize)?.owner) {
        return Some(home);
    }
    routing::pick_other_live_partition(
        state,
        child,
        home,
        routing::stable_hash(&home.0.to_le_bytes()),
    )
}

/// Computes when the records of a parent partition are due in a delayed child topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct DelaySchedule {
    /// The records below this offset existed at this time.
    seen: (Offset, WallMs),
}

impl DelaySchedule {
    /// When the record at `offset` is due in the child. A record without a `stored` time is from an
    /// older release and predates the attach. A time far in the future comes from a wrong clock and
    /// would block all later records, so the delay then counts from when the record was first seen.
    pub fn record_due_time(
        &mut self,
        child: &AttachedChildTopic,
        offset: Offset,
        stored: Option<WallMs>,
        hwm: Offset,
        now: WallMs,
    ) -> WallMs {
        let mut stored = stored.unwrap_or(child.attached);
        if stored.0 > now.0.saturating_add(CLOCK_JUMP_MS) && offset >= self.seen.0 {
            self.seen = (hwm, now);
        }
        if offset < self.seen.0 {
            stored = stored.min(self.seen.1);
        }
        WallMs(stored.0.saturating_add(child.delay_ms))
    }
}

/// How far a child topic lags behind its parent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The id of the parent-child attachment whose lag this is.
    pub epoch: AttachEpoch,
    /// Records that the child has not received, due or not.
    pub records: u64,
    /// The approximate bytes of the parent's records that the child has not received.
    pub bytes: u64,
    /// How long the oldest record that the child has not received has been due.
    pub overdue_ms: u64,
    /// Records lost to retention or damage before the child received them, since the parent's log
    /// was opened.
    pub dropped: u64,
    /// The number of records that the child has not received because their delay is not over.
    pub not_due: u64,
}

impl core::ops::AddAssign for Lag {
    fn add_assign(&mut self, other: Self) {
        self.records = self.records.saturating_add(other.records);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.overdue_ms = self.overdue_ms.max(other.overdue_ms);
        self.dropped = self.dropped.saturating_add(other.dropped);
        self.not_due = self.not_due.saturating_add(other.not_due);
    }
}

/// By how much at least another clock is ahead, if it showed `theirs` between `sent` and `received`
/// on ours.
pub fn clock_skew_ms(sent: WallMs, theirs: WallMs, received: WallMs) -> i64 {
    theirs.0.wrapping_sub(theirs.max(sent).min(received).0) as i64
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;

    #[test]
    fn records_without_keys_reach_every_partition_that_is_placed_for_them() {
        for (from, parent_partitions, child_partitions, homes) in
            [(1, 3, 3, &[1][..]), (1, 3, 8, &[1, 4, 7]), (5, 6, 2, &[1])]
        {
            let spread = PartitionMapping {
                from: PartitionIndex(from),
                parent_partitions,
                child_partitions,
            };
            let found: BTreeSet<u32> = (0..9 * UNKEYED_RUN)
                .map(|at| spread.child_partition(Offset(at), None).0)
                .collect();
            assert!(found.iter().eq(homes), "{spread:?}: {found:?}");
        }
    }

    #[test]
    fn a_wrong_or_missing_time_holds_nothing_up() {
        let child = AttachedChildTopic {
            delay_ms: 1_000,
            attached: WallMs(7),
            ..AttachedChildTopic::default()
        };
        let mut schedule = DelaySchedule::default();
        let mut due = |at, stored: Option<u64>, now| {
            schedule
                .record_due_time(
                    &child,
                    Offset(at),
                    stored.map(WallMs),
                    Offset(9),
                    WallMs(now),
                )
                .0
        };

        assert_eq!(due(0, None, 50), 1_007);
        assert_eq!(due(1, Some(60), 50), 1_060);
        assert_eq!(due(2, Some(u64::MAX), 70), 1_070);
        assert_eq!(due(8, Some(u64::MAX), 2_000), 1_070);
        assert_eq!(due(9, Some(1_900), 2_000), 2_900);
    }

    #[test]
    fn a_slow_answer_is_no_skew() {
        let skews = [400, 3_000, 5_700]
            .map(|theirs| clock_skew_ms(WallMs(1_000), WallMs(theirs), WallMs(5_000)));
        assert_eq!(skews, [-600, 0, 700]);
    }
}
