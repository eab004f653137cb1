//! The planner over a model of a WAL's segments.

use super::*;
use crate::ids::Epoch;

const SEGMENT_BYTES: u64 = 16 << 20;
const ENTRY_BYTES: u64 = 1 << 10;
const ENTRIES: u64 = SEGMENT_BYTES / ENTRY_BYTES;

struct Model {
    planner: WalCompactionPlanner,
    usage: WalUsage,
    now: MonoMs,
    next_base: u64,
    measurements: u64,
    written_bytes: u64,
}

impl Model {
    fn new(cap_bytes: u64) -> Self {
        Self {
            planner: WalCompactionPlanner::default(),
            usage: WalUsage {
                segments: Vec::new(),
                frontier: Offset(0),
                segment_bytes: SEGMENT_BYTES,
                cap_bytes,
            },
            now: MonoMs(0),
            next_base: 0,
            measurements: 0,
            written_bytes: 0,
        }
    }

    /// Adds a segment, and the gap of a deleted one.
    fn seal(&mut self, waiting: u64) {
        self.usage.segments.push(WalSegment {
            id: SegmentId {
                base: Offset(self.next_base),
                epoch: Epoch(1),
            },
            end: Offset(self.next_base + ENTRIES),
            bytes: SEGMENT_BYTES,
            entries: ENTRIES,
            waiting,
            is_damaged: false,
        });
        self.next_base += 2 * ENTRIES;
    }

    fn look_after(&mut self, pause_ms: u64) {
        self.now = self.now.plus_ms(pause_ms);

        while let Some(step) = self.planner.next_step(&self.usage, self.now) {
            let (WalCompactionStep::Measure(offsets) | WalCompactionStep::Compact(offsets)) = step;
            let segments = &mut self.usage.segments;
            let [from, to] = [offsets.from, offsets.to]
                .map(|at| segments.partition_point(|segment| segment.id.base < at));
            let waiting: u64 = segments[from..to].iter().map(|old| old.waiting).sum();

            if step == WalCompactionStep::Measure(offsets) {
                self.measurements += 1;
                self.planner.measured(offsets, Some(waiting * ENTRY_BYTES));
                continue;
            }

            let compacted = WalSegment {
                id: segments[from].id.next_generation().unwrap(),
                end: offsets.to,
                bytes: waiting * ENTRY_BYTES + 4096,
                entries: waiting,
                waiting,
                is_damaged: false,
            };
            self.written_bytes += compacted.bytes;
            assert!(
                segments
                    .splice(from..to, [compacted])
                    .all(|old| !old.is_damaged)
            );
        }
    }
}

#[test]
fn space_files_and_rewrites_follow_the_waiting_entries_and_not_the_outage() {
    for waiting in [1, 16, ENTRIES / 30, ENTRIES / 3, ENTRIES * 2 / 3] {
        let mut model = Model::new(u64::MAX);
        let mut waiting_bytes = 0;

        for _ in 0..1_000 {
            model.seal(waiting);
            model.look_after(DRAINING_MS);
            waiting_bytes += waiting * ENTRY_BYTES;

            assert!(model.usage.bytes() <= 2 * waiting_bytes + 3 * SEGMENT_BYTES);
            assert!(model.usage.segments.len() as u64 <= 12 + 3 * waiting_bytes / SEGMENT_BYTES);
        }

        assert!(model.measurements <= 1_000);
        assert!(model.written_bytes <= 10 * waiting_bytes + 1_000 * 2 * FILE_OVERHEAD_BYTES);
    }
}

#[test]
fn a_draining_wal_is_left_alone_unless_space_is_short() {
    for (cap_segments, is_compacted) in [(20, false), (19, true)] {
        let mut model = Model::new(cap_segments * SEGMENT_BYTES);
        (0..10).for_each(|_| model.seal(100));

        for _ in 0..50 {
            model.usage.frontier.0 += 1;
            model.usage.segments[0].waiting -= 1;
            model.look_after(DRAINING_MS / 2);
        }

        assert_eq!(model.measurements > 0, is_compacted);
        assert_eq!(model.written_bytes > 0, is_compacted);
        assert!(!model.usage.segments[0].id.is_compacted());
    }
}

#[test]
fn a_segment_is_measured_again_only_after_a_long_rest_and_a_damaged_one_stays() {
    let mut model = Model::new(u64::MAX);
    (0..5).for_each(|_| model.seal(ENTRIES));
    model.usage.segments[2].is_damaged = true;
    model.look_after(0);
    model.look_after(DRAINING_MS);

    for segment in &mut model.usage.segments {
        segment.waiting = 1;
    }
    model.look_after(0);
    model.look_after(LATER_REST_MS - 1);
    assert_eq!((model.measurements, model.written_bytes), (5, 0));

    model.look_after(1);
    let compacted = model
        .usage
        .segments
        .iter()
        .map(|segment| segment.id.is_compacted());
    assert!(compacted.eq([true, false, true]));
}
