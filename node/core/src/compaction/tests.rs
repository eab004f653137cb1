//! The planner against a log that exists only as the sizes of its records.

use super::*;
use crate::ids::Epoch;
use alloc::vec;

const KIB: u64 = 1 << 10;

#[derive(Default)]
struct Log {
    planner: CompactionPlanner,
    segments: Vec<SegmentUsage>,
    /// The size of each unfinished record.
    unfinished: BTreeMap<u64, u64>,
    end: u64,
    conditions: PlanningContext,
    held_from: Option<Offset>,
    produced_bytes: u64,
    copied_bytes: u64,
    measured_bytes: u64,
}

impl Log {
    /// Appends one segment, and acks the records that do not stay.
    fn append(&mut self, count: u64, size: impl Fn(u64) -> u64, stays: impl Fn(u64) -> bool) {
        let offsets = self.end..self.end + count;
        let bytes = offsets.clone().map(&size).sum();
        self.segments.push(SegmentUsage {
            id: SegmentId {
                base: Offset(self.end),
                epoch: Epoch(1),
            },
            end: Offset(offsets.end),
            bytes,
            records: count,
            unfinished: 0,
            stored: WallMs(self.conditions.now.0),
        });
        self.end = offsets.end;
        self.produced_bytes += bytes;
        self.unfinished
            .extend(offsets.filter(|at| stays(*at)).map(|at| (at, size(at))));
    }

    fn sizes(&self, run: OffsetRange) -> UnfinishedRecordSizes {
        let mut sizes = UnfinishedRecordSizes::default();
        for (at, size) in self.unfinished.range(run.from.0..run.to.0) {
            sizes.push(Offset(*at), *size);
        }
        sizes
    }

    fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    fn pass(&mut self, seconds: u64) {
        (0..seconds / 5).for_each(|_| self.tick());
    }

    fn tick(&mut self) {
        self.conditions.now.0 += 5_000;
        self.conditions.held_from = self.held_from.unwrap_or(Offset(self.end));

        let frontier = self.unfinished.keys().next().copied().unwrap_or(self.end);
        self.segments.retain(|segment| segment.end.0 > frontier);
        let count = |run: OffsetRange| self.unfinished.range(run.from.0..run.to.0).count() as u64;
        for segment in &mut self.segments {
            segment.unfinished = count(segment.offset_range());
            self.planner.recount(segment, count);
        }

        let ahead = self.end - frontier - self.unfinished.len() as u64;
        self.planner
            .observe_log(&self.segments, Offset(frontier), ahead, self.conditions.now);

        let candidates = self
            .planner
            .candidate_segments(&self.segments, self.conditions);
        for segment in &self.segments {
            for run in self.planner.ranges_to_measure(segment, &candidates) {
                let sizes = self.sizes(run);
                self.measured_bytes += sizes.most_bytes();
                self.planner.set_record_sizes(segment.id, run, sizes);
            }
        }

        for run in self.planner.plan(&self.segments, self.conditions) {
            let sizes = self.sizes(run);
            let [from, to] = [run.from, run.to].map(|at| {
                self.segments
                    .partition_point(|segment| segment.id.base < at)
            });
            let merged = SegmentUsage {
                id: self.segments[from].id.next_generation().unwrap(),
                bytes: sizes.most_bytes() + 512,
                records: count(run),
                ..self.segments[to - 1]
            };
            self.copied_bytes += merged.bytes;
            self.segments.splice(from..to, [merged]);
        }
    }
}

#[test]
fn a_log_shrinks_to_its_bound_whatever_the_sizes_and_places_of_its_records() {
    for (every, inverted) in [1_000, 17, 3, 2]
        .into_iter()
        .flat_map(|n| [(n, false), (n, true)])
    {
        for (staying, acked) in [(10, 1024 * KIB), (64 * KIB, 64 * KIB), (1024 * KIB, KIB)] {
            let mut log = Log::default();
            let stays = |at: u64| at.is_multiple_of(every) != inverted;
            (0..40).for_each(|_| {
                log.append(1_000, |at| if stays(at) { staying } else { acked }, stays)
            });

            for finished_but in [1, 7, 11] {
                log.unfinished.retain(|at, _| at % finished_but == 0);
                log.pass(30);
                let bound = 2 * log.unfinished.values().sum::<u64>() + TOLERATED_WASTE_BYTES;
                assert!(
                    log.bytes() <= bound,
                    "{every} {inverted} {staying} {finished_but}"
                );

                log.pass(10);
                let copied = log.copied_bytes;
                log.pass(30);
                assert_eq!(log.copied_bytes, copied, "a log at rest is rewritten");
            }
        }
    }
}

#[test]
fn one_delayed_record_in_a_thousand_costs_few_bytes_and_few_files() {
    let mut log = Log::default();
    for _ in 0..500 {
        log.append(10_000, |_| KIB, |at| at % 1_000 == 0);
        log.tick();
        assert!(log.segments.len() <= 12, "{:?}", log.segments);
    }
    assert!((1..log.produced_bytes / 100).contains(&log.copied_bytes));
}

#[test]
fn a_slow_consumer_of_a_backlog_is_not_copied_ahead_of() {
    for has_delayed in [false, true] {
        let mut log = Log::default();
        (0..8).for_each(|_| log.append(1_000, |_| 256 * KIB, |_| true));
        for reached in (0..7_000).step_by(50) {
            log.unfinished
                .retain(|at, _| *at >= reached || (has_delayed && at % 1_000 == 0));
            log.tick();
        }
        assert_eq!(log.copied_bytes > 0, has_delayed);
        assert!(log.copied_bytes < log.produced_bytes / 10);
    }
}

#[test]
fn a_slow_consumer_costs_one_read_of_a_backlog_whatever_its_large_records() {
    for large in [1, 50] {
        let mut log = Log::default();
        let size = |at| if at < 50_000 { KIB } else { 1_000 * KIB };
        log.append(50_000 + large, size, |_| true);
        for _ in 0..40 {
            (0..100).for_each(|_| _ = log.unfinished.pop_first());
            log.tick();
        }
        assert!((1..=log.produced_bytes).contains(&log.measured_bytes));
    }
}

#[test]
fn a_small_log_is_compacted_only_when_space_is_short_and_nothing_holds_it() {
    let mut log = Log::default();
    log.append(1_000, |_| KIB, |at| at == 0);
    log.pass(60);
    log.conditions.is_short_of_space = true;
    log.held_from = Some(Offset(999));
    log.pass(60);
    assert_eq!(log.copied_bytes, 0);
    log.held_from = None;
    log.tick();
    assert!(log.bytes() < 2 * KIB);
}

#[test]
fn records_of_different_ages_expire_apart() {
    for (retention_ms, ends) in [(None, vec![200]), (Some(320_000), vec![100, 200])] {
        let mut log = Log::default();
        log.conditions.retention_ms = retention_ms;
        for _ in 0..2 {
            log.append(100, |at| at % 100 * 10 * KIB, |at| at % 100 == 1);
            log.pass(15);
        }
        assert_eq!(
            log.segments
                .iter()
                .map(|segment| segment.end.0)
                .collect::<Vec<_>>(),
            ends
        );
    }
}

#[test]
fn a_mostly_unfinished_segment_is_compacted_when_space_is_short() {
    let mut log = Log::default();
    log.append(1_000, |_| 10 * KIB, |at| at % 10 < 8);
    log.conditions.is_short_of_space = true;
    log.pass(60);
    assert_eq!([log.bytes(), log.copied_bytes], [8_000 * KIB + 512; 2]);
}
