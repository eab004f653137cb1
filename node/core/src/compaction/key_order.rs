//! Keeps an ordered topic's log in key order through its compactions (J6).
//!
//! Acks can be lost, with the journal or in a promotion, and every record on the disk then comes
//! again. So a key's finished record must not outlast its newer one, or it would run last.
//!
//! Invariants: a finished record is removed only with or after all finished records before it. That
//! holds if the ranges are compacted in order, up to the first failure, and by acks that were read
//! from the last segment to the first.

use super::{CompactionPlanner, PlanningContext, SegmentUsage, URGENT_DONE_SHARE};
use crate::leases::OffsetRange;
use alloc::vec::Vec;

impl CompactionPlanner {
    /// Sorts a [plan](Self::plan), and adds each earlier segment that has a finished record. The
    /// result ends where those would cost more than the plan frees; the log is then within twice
    /// its unfinished records.
    pub fn in_key_order(
        &self,
        plan: &[OffsetRange],
        segments: &[SegmentUsage],
        conditions: PlanningContext,
    ) -> Vec<OffsetRange> {
        let mut plan = plan.to_vec();
        plan.sort_unstable();
        let done_share = match conditions.is_short_of_space {
            true => URGENT_DONE_SHARE,
            false => 2,
        };

        let mut planned_ranges = plan.into_iter().peekable();
        let mut ranges = Vec::new();
        let mut total_bytes = 0;
        let mut done_bytes = 0;
        let mut has_added_segment = false;
        let mut worthwhile_len = 0;

        for segment in segments {
            let Some(next_range) = planned_ranges.peek() else {
                break;
            };
            // A segment outside the plan is added only if it has a finished record.
            if segment.end <= next_range.from {
                if segment.unfinished >= segment.records {
                    continue;
                }
                ranges.push(segment.offset_range());
                has_added_segment = true;
            }

            total_bytes += segment.bytes;
            done_bytes += match self.sizes.contains_key(&segment.id) {
                true => segment.bytes - self.least_bytes(segment),
                false => segment.estimated_done_bytes(),
            };

            // The result may end after any planned range, if enough of all bytes up to there are
            // done.
            if let Some(range) = planned_ranges.next_if(|next_range| next_range.to <= segment.end) {
                ranges.push(range);
                if !has_added_segment || done_bytes * done_share >= total_bytes {
                    worthwhile_len = ranges.len();
                }
            }
        }

        ranges.truncate(worthwhile_len);
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Offset, WallMs};
    use crate::manifest::SegmentId;

    /// Segments of 100 records, with so many unfinished ones. Takes and returns their indices.
    fn compacted(unfinished: &[u64], planned: &[usize], is_short_of_space: bool) -> Vec<u64> {
        let usage = |(at, unfinished): (u64, &u64)| SegmentUsage {
            id: SegmentId {
                base: Offset(100 * at),
                epoch: Epoch(1),
            },
            end: Offset(100 * at + 100),
            bytes: 1 << 20,
            records: 100,
            unfinished: *unfinished,
            stored: WallMs(0),
        };
        let segments: Vec<_> = (0..).zip(unfinished).map(usage).collect();

        let plan: Vec<_> = planned
            .iter()
            .map(|at| segments[*at].offset_range())
            .collect();
        let conditions = PlanningContext {
            is_short_of_space,
            ..PlanningContext::default()
        };

        let ranges = CompactionPlanner::default().in_key_order(&plan, &segments, conditions);
        ranges.iter().map(|range| range.from.0 / 100).collect()
    }

    #[test]
    fn earlier_segments_with_a_finished_record_go_first() {
        assert_eq!(compacted(&[99, 100, 1, 0, 50], &[3, 2], false), [0, 2, 3]);
    }

    #[test]
    fn a_plan_waits_until_it_frees_what_the_earlier_segments_cost() {
        let unfinished = [1, 99, 99, 99, 0, 0];
        assert_eq!(compacted(&unfinished, &[0, 4], false), [0]);
        assert_eq!(compacted(&unfinished, &[0, 4], true), [0, 1, 2, 3, 4]);
        assert_eq!(
            compacted(&unfinished, &[0, 4, 5], false),
            [0, 1, 2, 3, 4, 5]
        );
    }
}
