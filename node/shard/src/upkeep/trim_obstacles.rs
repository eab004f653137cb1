//! Finds out why a trim has left a partition's oldest segment. It only explains, and deletes
//! nothing.

use crate::partition::Partition;
use narad_base::clock::mono_ms;
use narad_base::messages::trim::{TrimObstacle, UntrimmedPartition};
use narad_core::fanout::first_offset_needed_by_children;
use narad_core::leases::{JobState, OffsetRange};
use narad_core::manifest::SegmentState;
use narad_core::meta::Topic;

/// `None` if the partition is empty, or if the obstacle has ended since the trim.
pub(super) fn find(partition: &Partition, topic: &Topic) -> Option<UntrimmedPartition> {
    let log = &partition.log;
    let oldest = log.manifest().segments.into_iter().next()?;

    let candidates = [
        unfinished(partition, &oldest),
        lagging_child(partition, topic, &oldest),
        dedup_ids(partition, &oldest),
        copy(partition, &oldest),
    ];
    let obstacles = Vec::from_iter(candidates.into_iter().flatten());

    (!obstacles.is_empty()).then(|| UntrimmedPartition {
        index: partition.key().partition,
        acked_offsets: log.frontier().0.saturating_sub(log.start().0),
        obstacles,
    })
}

fn unfinished(partition: &Partition, segment: &SegmentState) -> Option<TrimObstacle> {
    let first = partition.log.frontier().max(partition.log.start());
    if first >= segment.end {
        return None;
    }

    let table = partition.leases.borrow();
    let up_to = |to| OffsetRange { from: first, to };
    let with_fresh = false;
    let delayed = table
        .list_unfinished_jobs(up_to(first.plus(1)), with_fresh, mono_ms())
        .find(|job| job.state == JobState::Delayed);
    let count = table.unfinished_count_within(up_to(segment.end));

    Some(TrimObstacle::Unfinished {
        first,
        due_in_ms: delayed.map(|job| job.due_in_ms),
        others: count.saturating_sub(1),
    })
}

fn lagging_child(
    partition: &Partition,
    topic: &Topic,
    segment: &SegmentState,
) -> Option<TrimObstacle> {
    let cursors = partition.log.cursors();
    let needs = topic.children.iter().filter_map(|child| {
        let first = first_offset_needed_by_children(&cursors, std::slice::from_ref(child))?;
        Some((first, child))
    });

    let (first, child) = needs.min_by_key(|(first, _)| *first)?;
    (first < segment.end).then_some(TrimObstacle::Child {
        child: child.topic,
        delay_ms: child.delay_ms,
    })
}

fn dedup_ids(partition: &Partition, segment: &SegmentState) -> Option<TrimObstacle> {
    let first = partition.dedup_window_start_offset()?;
    let stored_at = partition.log.stored_at(segment.id)?;
    (first < segment.end).then(|| TrimObstacle::DedupIds {
        left_ms: partition.dedup_window_left_ms(stored_at),
    })
}

/// Moves and backups both pin the log. A backup that runs beside a move is not told apart.
fn copy(partition: &Partition, segment: &SegmentState) -> Option<TrimObstacle> {
    let is_pinned = partition.log.pinned_from() < segment.end.min(partition.log.hwm());
    is_pinned.then(|| match partition.source.session_move_id() {
        Some(_) => TrimObstacle::Move,
        None => TrimObstacle::Backup,
    })
}
