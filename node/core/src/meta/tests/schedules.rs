//! Schedules: their commands, and the leader's decisions.

use super::*;
use crate::defaults::{SCHEDULE_REWIND_MS, SCHEDULES_MAX};
use crate::leases::ClockSnapshot;
use crate::record::Record;
use crate::release::Release;
use crate::scheduler::{COUNTED_MISSES_MAX, Decision, next_multiple};
use alloc::sync::Arc;
use alloc::vec;

const MINUTE_MS: u64 = 60_000;
const ID: ScheduleId = ScheduleId(1);
/// The minute at which the tests' schedules are set.
const START: u64 = 1_000;

fn minute(number: u64) -> WallMs {
    WallMs(number * MINUTE_MS)
}

fn minutely(job: Record) -> ScheduleDefinition {
    ScheduleDefinition {
        timing: Timing::Cron {
            expression: "* * * * *".into(),
            zone: "UTC".into(),
        },
        max_late_ms: None,
        job: ScheduledJob::of(&job),
        author: None,
    }
}

struct Scheduled {
    world: World,
    topic: TopicId,
}

impl Scheduled {
    fn new(definition: ScheduleDefinition) -> Self {
        let mut world = World::new(0);
        for number in 1..=3 {
            world.done(member(number, "0.20.0"));
        }
        let release = Release::of_version("0.20.0");
        world.done(Command::Finalize { release });

        let topic = world.topic("t", 3, None);
        let mut scheduled = Self { world, topic };
        scheduled.set(definition, minute(START));
        scheduled
    }

    fn setting(&self, name: &str, definition: ScheduleDefinition, now: WallMs) -> Command {
        Command::SetSchedule {
            topic: self.topic,
            name: name.into(),
            definition: Arc::new(definition),
            now,
        }
    }

    fn set(&mut self, definition: ScheduleDefinition, now: WallMs) {
        self.world.done(self.setting("s", definition, now));
    }

    fn pause(&mut self, is_paused: bool, now: WallMs) {
        self.world.done(Command::PauseSchedule {
            topic: self.topic,
            name: "s".into(),
            is_paused,
            now,
        });
    }

    fn get(&self) -> &Schedule {
        &self.world.state.schedules[&ID]
    }

    fn decide(&self, wall: WallMs) -> Decision {
        let clock = ClockSnapshot {
            mono: MonoMs(0),
            wall,
            is_trusted: true,
        };
        let next_time = |time| next_multiple(MINUTE_MS, time);
        self.get().decide(clock, &next_time, &|_| PartitionIndex(0))
    }

    fn claiming(&self, now: WallMs) -> Command {
        let Decision::Claim(action) = self.decide(now) else {
            panic!("nothing is due at {now}");
        };
        let step = ClaimStep {
            id: ID,
            revision: self.get().revision,
            action,
        };
        Command::ClaimRuns { steps: vec![step] }
    }

    fn claim(&mut self, now: WallMs) {
        self.world.done(self.claiming(now));
    }

    fn close(&mut self, outcome: RunOutcome) {
        let report = RunReport {
            id: ID,
            seq: self.get().claim.unwrap().seq,
            outcome,
        };
        self.world.done(Command::CloseRuns {
            reports: vec![report],
        });
    }

    fn claimed_time(&self) -> Option<WallMs> {
        self.get().claim.map(|claim| claim.at)
    }
}

fn plain() -> Scheduled {
    Scheduled::new(minutely(Record::new("a")))
}

#[test]
fn six_hundred_missed_minutes_collapse_into_one_run() {
    let mut scheduled = plain();
    scheduled.claim(minute(START + 601));

    assert_eq!(scheduled.claimed_time(), Some(minute(START + 601)));
    assert_eq!(scheduled.get().skipped, 600);
}

#[test]
fn years_of_missed_minutes_end_at_the_latest_one() {
    for minutes in [COUNTED_MISSES_MAX + 1, COUNTED_MISSES_MAX + 2, 5_000_001] {
        let mut scheduled = plain();
        scheduled.claim(WallMs(minute(START + minutes).0 + 59_999));

        assert_eq!(scheduled.claimed_time(), Some(minute(START + minutes)));
        assert_eq!(scheduled.get().skipped, COUNTED_MISSES_MAX);
    }
}

#[test]
fn a_time_that_is_later_than_max_late_is_skipped_and_counted() {
    let mut scheduled = Scheduled::new(ScheduleDefinition {
        max_late_ms: Some(10_000),
        ..minutely(Record::new("a"))
    });
    scheduled.claim(WallMs(minute(START + 1).0 + 10_001));

    assert_eq!(
        (scheduled.claimed_time(), scheduled.get().skipped),
        (None, 1)
    );
}

#[test]
fn a_claim_of_a_stalled_leader_is_ignored() {
    let mut scheduled = plain();
    let stalled = scheduled.claiming(minute(START + 1));
    scheduled.claim(minute(START + 1));
    scheduled.close(RunOutcome::Stored);

    scheduled.world.done(stalled);
    assert_eq!(scheduled.claimed_time(), None);
}

#[test]
fn setting_it_again_keeps_a_due_time() {
    let mut scheduled = plain();
    scheduled.set(minutely(Record::new("b")), WallMs(minute(START + 1).0 + 1));
    scheduled.claim(WallMs(minute(START + 1).0 + 2));

    assert_eq!(scheduled.claimed_time(), Some(minute(START + 1)));
    assert_eq!(scheduled.get().definition.job.to_record().value, b"b");
}

#[test]
fn setting_it_again_keeps_a_pause() {
    let mut scheduled = plain();
    scheduled.pause(true, minute(START));
    scheduled.set(minutely(Record::new("b")), minute(START + 1));

    assert_eq!(scheduled.decide(minute(START + 9)), Decision::Wait);
}

#[test]
fn resuming_catches_nothing_up() {
    let mut scheduled = plain();
    scheduled.pause(true, minute(START));
    scheduled.pause(false, minute(START + 9));

    assert_eq!(scheduled.decide(minute(START + 9)), Decision::Wait);
    assert_eq!(scheduled.get().skipped, 0);
}

#[test]
fn a_new_key_ends_the_claim_of_the_old_one() {
    let mut scheduled = plain();
    scheduled.claim(minute(START + 1));
    scheduled.set(minutely(Record::new("a").key("k")), minute(START + 1));

    assert_eq!(
        (scheduled.claimed_time(), scheduled.get().skipped),
        (None, 1)
    );
}

#[test]
fn a_clock_that_goes_back_ten_minutes_repeats_nothing() {
    assert_eq!(plain().decide(minute(START - 10)), Decision::Wait);
}

#[test]
fn a_clock_that_goes_back_over_three_hours_restarts_the_schedule() {
    let mut scheduled = plain();
    let corrected = START - SCHEDULE_REWIND_MS / MINUTE_MS - 1;
    scheduled.claim(minute(corrected));
    scheduled.claim(minute(corrected + 1));

    assert_eq!(scheduled.claimed_time(), Some(minute(corrected + 1)));
}

#[test]
fn a_schedule_is_overdue_from_its_first_failed_run_until_one_is_stored() {
    let mut scheduled = plain();
    for number in 1..=5 {
        scheduled.claim(minute(START + number));
    }
    let overdue_ms = |scheduled: &Scheduled| {
        scheduled
            .get()
            .overdue_ms(Some(minute(START + 6)), minute(START + 5))
    };
    assert_eq!(overdue_ms(&scheduled), 4 * MINUTE_MS);

    scheduled.close(RunOutcome::Stored);
    assert_eq!(overdue_ms(&scheduled), 0);
}

#[test]
fn a_run_avoids_sick_partitions_unless_its_key_binds_it() {
    let unbound = plain();
    let bound = Scheduled::new(minutely(Record::new("a").key("k")));
    let topic = &unbound.world.state.topics[&unbound.topic];

    for number in 0..20 {
        let place = |scheduled: &Scheduled, healthy: u32| {
            let is_healthy = |index| index == PartitionIndex(healthy);
            scheduled
                .get()
                .partition_for_run(topic, minute(number), is_healthy)
        };

        assert_eq!(place(&unbound, 2), PartitionIndex(2));
        assert_eq!(place(&bound, 0), place(&bound, 1));
    }
}

#[test]
fn a_cluster_holds_a_bounded_number_and_uses_free_numbers_again() {
    let mut scheduled = plain();
    let setting = |scheduled: &Scheduled, name: &str| {
        scheduled.setting(name, minutely(Record::new("a")), minute(START))
    };
    for number in 2..=SCHEDULES_MAX {
        scheduled
            .world
            .done(setting(&scheduled, &format!("s{number}")));
    }
    let refusal = scheduled.world.refused(&setting(&scheduled, "more"));
    assert!(matches!(refusal, Refusal::BadSettings { .. }));

    scheduled.world.done(Command::DeleteSchedule {
        topic: scheduled.topic,
        name: "s".into(),
    });
    scheduled.world.done(setting(&scheduled, "more"));
    assert_eq!(scheduled.get().name, "more");
}

#[test]
fn schedules_go_with_their_topic() {
    let mut scheduled = plain();
    let topic = scheduled.topic;
    scheduled.world.done(Command::DeleteTopic { topic });

    assert!(scheduled.world.state.schedules.is_empty());
}

#[test]
fn a_claim_needs_no_new_plan_but_a_death_beside_it_does() {
    let mut scheduled = plain();
    let before = scheduled.world.state.clone();

    scheduled.claim(minute(START + 1));
    assert!(scheduled.world.state.differs_only_in_schedules(&before));

    scheduled.world.kill(2);
    assert!(!scheduled.world.state.differs_only_in_schedules(&before));
}

#[test]
fn every_byte_of_a_job_survives_a_snapshot() {
    let bytes = alloc::vec::Vec::from_iter(0..=u8::MAX);
    let job = Record::new(bytes.clone())
        .key([0xff])
        .header("h", &bytes)
        .dedup_id([0]);
    let state = Scheduled::new(minutely(job.clone())).world.state;

    let read: MetaState = serde_json::from_str(&serde_json::to_string(&state).unwrap()).unwrap();
    assert_eq!(read.schedules[&ID].definition.job.to_record(), job);
}
