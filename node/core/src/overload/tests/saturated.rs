//! Small calls and the copies of moves beside a flood.

use super::*;
use crate::throttle::{CopyThrottleLimits, ThrottleSetting};

/// How often a node updates the limits of its copies.
const PACING_MS: u64 = 100;
/// What a copy has in flight if nothing limits it.
const UNLIMITED_BYTES: u64 = 8 * MIB;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutation {
    ExpressHistoryIsIgnored,
    TailBypassesWindow,
    PartStaysReserved,
    /// The admission does not learn what copies have in flight, so a probe takes it for latency.
    CopiesAreUnseen,
}

/// Copies that always have more to write.
#[derive(Default)]
pub(super) struct Copies {
    demand: Option<CopyDemand>,
    /// The demand stays, but nothing is written, as between the steps of a handoff.
    is_idle: bool,
    limit_bytes: u64,
    /// The size of each write, by its end.
    writes: BTreeMap<MonoMs, u64>,
    written_bytes: u64,
}

impl Model {
    pub(super) fn run_copies(&mut self) {
        self.copies.written_bytes += self.copies.writes.remove(&self.now).unwrap_or(0);

        let is_forgotten =
            self.copies.demand.is_none() && self.off == Some(Mutation::PartStaysReserved);
        if self.now.0.is_multiple_of(PACING_MS) && !is_forgotten {
            self.pace_copies();
        }

        let chunk_bytes = if self.copies.limit_bytes < MIB {
            MIB / 2
        } else {
            MIB
        };
        let mut in_flight_bytes: u64 = self.copies.writes.values().sum();
        while self.copies.demand.is_some()
            && !self.copies.is_idle
            && (in_flight_bytes == 0 || in_flight_bytes + chunk_bytes <= self.copies.limit_bytes)
        {
            let end = self.submit(chunk_bytes);
            *self.copies.writes.entry(end).or_default() += chunk_bytes;
            in_flight_bytes += chunk_bytes;
        }

        if self.off != Some(Mutation::CopiesAreUnseen) {
            self.admission.set_copy_bytes(in_flight_bytes);
        }
    }

    fn pace_copies(&mut self) {
        let part_bytes = self
            .admission
            .share_with_copies(self.copies.demand, self.now);
        let limits = match part_bytes {
            Some(bytes) => CopyThrottleLimits::on_saturated_disk(bytes, ThrottleSetting::Adaptive),
            None => CopyThrottleLimits::UNTHROTTLED,
        };

        self.copies.limit_bytes = match self.off {
            Some(Mutation::TailBypassesWindow) => UNLIMITED_BYTES,
            _ => limits.in_flight_max_bytes,
        };
    }
}

/// A disk that a flood has saturated.
fn flooded(speed: u64, flood: Load, off: Option<Mutation>) -> Model {
    let mut model = Model::new(speed, 2);
    model.off = off;
    model.run(5, [flood]);
    model
}

/// Tiny calls, five a second.
fn tiny(timeout_ms: u64) -> Load {
    load(5 * KIB, KIB, timeout_ms)
}

#[test]
fn a_flood_shuts_out_no_other_topic_whatever_its_timeout() {
    for (speed, call_bytes, least_ms) in [
        (8 * MIB, MIB, 1_000),
        (20 * MIB, 256 * KIB, 300),
        (125 * MIB, 256 * KIB, 200),
        (400 * MIB, MIB, 200),
    ] {
        let timeouts = [200, 300, 500, 1_000, 2_000, 5_000, 10_000];
        for timeout_ms in timeouts.into_iter().filter(|ms| *ms >= least_ms) {
            let flood = load(3 * speed / 2, call_bytes, 10_000);
            let [_, quiet] = flooded(speed, flood, None).run(10, [flood, tiny(timeout_ms)]);

            let failed = quiet.refused + quiet.late;
            assert!(
                failed * 36 <= quiet.confirmed,
                "{speed} {timeout_ms}: {quiet:?}"
            );
        }
    }
}

#[test]
fn small_calls_that_end_late_are_soon_refused_instead() {
    let late_calls = |off| {
        let flood = load(12 * MIB, 2 * MIB, 10_000);
        let [_, hasty] = flooded(4 * MIB, flood, off).run(60, [flood, tiny(300)]);
        hasty.late
    };

    let unchecked = late_calls(Some(Mutation::ExpressHistoryIsIgnored));
    let checked = late_calls(None);
    assert!(checked * 2 < unchecked, "{checked} {unchecked}");
}

#[test]
fn a_refused_quiet_flow_may_return_soon_and_a_flood_may_not() {
    let flood = load(24 * MIB, 256 * KIB, 10_000);
    let model = flooded(8 * MIB, flood, None);

    let pause_ms = |topic| {
        let flow = Flow::new(TopicId(topic), CallTimeout::Stated(10_000));
        u64::from(model.admission.retry_after_ms(flow))
    };
    assert!(pause_ms(1) < 400, "{}", pause_ms(1));
    assert_eq!(pause_ms(flood.call_bytes), RETRY_AFTER_MAX_MS);
}

#[test]
fn copies_get_their_part_of_a_saturated_disk_and_producers_the_rest() {
    for (speed, call_bytes) in [(4 * MIB, 64 * KIB), (32 * MIB, MIB), (125 * MIB, MIB)] {
        for (demand, percents) in [(CopyDemand::Normal, 40..=70), (CopyDemand::Urgent, 60..=82)] {
            let flood = load(2 * speed, call_bytes, 10_000);
            let mut model = flooded(speed, flood, None);
            model.copies.demand = Some(demand);
            let [flood] = model.run(30, [flood]);

            let copied_bytes = model.copies.written_bytes;
            let percent = copied_bytes * 100 / (30 * speed);
            assert!(percents.contains(&percent), "{speed} {demand:?}: {percent}");
            assert!(
                flood.confirmed_bytes + copied_bytes > 28 * speed,
                "{flood:?}"
            );
        }
    }
}

#[test]
fn a_tail_makes_no_admitted_call_late() {
    let late_calls = |off| {
        let flood = load(8 * MIB, 64 * KIB, 1_500);
        let mut model = flooded(4 * MIB, flood, off);
        model.copies.demand = Some(CopyDemand::Urgent);
        model.run(20, [flood])[0].late
    };

    assert_eq!(late_calls(None), 0);
    assert!(late_calls(Some(Mutation::TailBypassesWindow)) > 0);
}

/// The longest that a small write takes on a flooded disk, after 20 s beside these copies.
fn queue_ms_beside(speed: u64, copies: Copies, off: Option<Mutation>) -> u64 {
    let flood = load(2 * speed, speed.min(8 * MIB) / 32, 10_000);
    let mut model = flooded(speed, flood, off);
    model.copies = copies;
    model.run(20, [flood]);

    model.run(10, [flood, tiny(10_000)])[1].slowest_ms
}

#[test]
fn a_probe_does_not_take_the_copies_queue_for_latency() {
    let queue_ms = |off| {
        let copies = Copies {
            demand: Some(CopyDemand::Urgent),
            ..Copies::default()
        };
        queue_ms_beside(2 * MIB, copies, off)
    };

    let sound_ms = queue_ms(None);
    let unseen_ms = queue_ms(Some(Mutation::CopiesAreUnseen));
    assert!(sound_ms < 800 && unseen_ms > 800, "{sound_ms} {unseen_ms}");
}

#[test]
fn the_small_writes_of_a_handoff_find_a_short_queue() {
    let copies = Copies {
        demand: Some(CopyDemand::Urgent),
        is_idle: true,
        ..Copies::default()
    };
    let queue_ms = queue_ms_beside(32 * MIB, copies, None);
    assert!(queue_ms < 80, "{queue_ms}");
}

#[test]
fn producers_get_the_whole_window_back_when_the_copies_end() {
    // With slow syncs, a quarter of the window cannot keep the disk busy.
    let seconds_of_disk = |off| {
        let flood = load(64 * MIB, MIB, 10_000);
        let mut model = flooded(32 * MIB, flood, off);
        model.latency_ms = 200;
        model.copies.demand = Some(CopyDemand::Urgent);
        model.run(20, [flood]);

        model.copies.demand = None;
        model.run(20, [flood])[0].confirmed_bytes / (32 * MIB)
    };

    assert!(seconds_of_disk(None) >= 17, "{}", seconds_of_disk(None));
    assert!(seconds_of_disk(Some(Mutation::PartStaysReserved)) < 17);
}

#[test]
fn a_disk_with_room_keeps_nothing_for_copies() {
    let mut model = Model::new(500 * MIB, 1);
    model.copies.demand = Some(CopyDemand::Urgent);
    let [calm] = model.run(10, [load(100 * MIB, 256 * KIB, 10_000)]);

    assert_eq!(model.admission.copy_demand, None);
    assert!(calm.refused == 0 && calm.slowest_ms < 50, "{calm:?}");
}
