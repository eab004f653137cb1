//! A schedule of one second runs through the faults. In the end its jobs are held against its
//! counts: no time is stored twice, and none is skipped without being counted (J15).

use crate::history::{History, PROMOTION, Span, now};
use crate::setup::{Client, SCHEDULED};
use crate::world::World;
use narad_core::defaults::SCHEDULE_REWIND_MS;
use narad_core::ids::{Offset, PartitionIndex};
use narad_core::meta::RUN_AT_HEADER;
use narad_wire::client::{Schedule, ScheduleView, Settings};
use narad_wire::error::WireError;
use std::time::{Duration, UNIX_EPOCH};

const NAME: &str = "every-second";
const INTERVAL_MS: u64 = 1_000;
/// A run may be stored after its time, by as much as the longest episode holds it up.
const NEAR_MS: i64 = 20_000;

/// What the logs of the schedule's topic hold.
struct Jobs {
    topic: u64,
    /// The wall time of each job's run, in order.
    times: Vec<u64>,
    /// The wall time at which the history's times begin.
    history_began_ms: i64,
}

async fn stored_jobs(client: &Client) -> Result<Jobs, WireError> {
    let topic = client.describe_topic(SCHEDULED).await?;
    let mut times = Vec::new();

    for partition in &topic.partitions {
        let mut replay = client.replay(SCHEDULED, PartitionIndex(partition.index), Offset(0), None);
        while let Some(batch) = crate::next_kept(&mut replay).await? {
            for job in batch.records {
                let at = job.record.extras.header(RUN_AT_HEADER).unwrap();
                times.push(str::from_utf8(at).unwrap().parse().unwrap());
            }
        }
    }

    times.sort_unstable();
    let history_began = UNIX_EPOCH.elapsed().unwrap() - Duration::from_micros(now());
    Ok(Jobs {
        topic: topic.id,
        times,
        history_began_ms: history_began.as_millis() as i64,
    })
}

/// Every counted run has its job, unless a flipped bit has destroyed it. A job of a run that counts
/// as skipped may arrive all the same, so there can be more jobs.
fn none_lost(history: &History, counts: &ScheduleView, jobs: &Jobs) -> Result<(), String> {
    let holes = history.holes.iter();
    let destroyed = holes.filter(|(key, _)| key.0 == jobs.topic).count();

    if ((jobs.times.len() + destroyed) as u64) < counts.runs {
        return Err(format!("lost: {} jobs of {counts:?}", jobs.times.len()));
    }
    Ok(())
}

/// The other promises that the jobs of a paused schedule break.
fn judge(history: &History, counts: &ScheduleView, jobs: &Jobs) -> Vec<String> {
    let repeating = repeating_faults(history, counts, jobs.topic);
    let mut violations = Vec::new();

    for copies in jobs.times.chunk_by(|a, b| a == b) {
        let at_ms = copies[0] as i64 - jobs.history_began_ms;
        let faults = repeating
            .iter()
            .filter(|fault| is_near(history, at_ms, **fault));
        if copies.len() > 1 + faults.count() {
            violations.push(format!("stored twice: the runs at {copies:?}"));
        }
    }

    if let (Some(first), Some(last)) = (jobs.times.first(), jobs.times.last())
        && (last - first) / INTERVAL_MS >= counts.runs + counts.skipped
    {
        violations.push(format!("skipped uncounted: {first} to {last}, {counts:?}"));
    }
    violations
}

/// The faults that can each store the runs of their time once more: forced promotions, and leaps so
/// far that the schedule has gone back. A flipped bit can do so to all earlier runs, by a salvage.
fn repeating_faults(history: &History, counts: &ScheduleView, topic: u64) -> Vec<Span> {
    let promotions = history
        .excuses
        .iter()
        .filter(|excuse| excuse.reason == PROMOTION && excuse.key.0 == topic)
        .map(|excuse| excuse.acks);

    let has_rewound = counts.skipped > SCHEDULE_REWIND_MS / INTERVAL_MS;
    let leaps = history
        .clocks
        .iter()
        .filter(|(_, ahead_ms)| has_rewound && ahead_ms.unsigned_abs() > SCHEDULE_REWIND_MS)
        .map(|(span, _)| *span);

    let flips = history
        .damaged_moves()
        .filter(|(key, _)| key.0 == topic)
        .map(|(_, damaged)| Span(0, damaged.1));

    promotions.chain(leaps).chain(flips).collect()
}

/// Whether some clock, right or wrong, showed a run's time near a fault. `at_ms` counts from the
/// history's beginning.
fn is_near(history: &History, at_ms: i64, fault: Span) -> bool {
    let from_ms = (fault.0 / 1_000) as i64 - NEAR_MS;
    let to_ms = (fault.1 / 1_000) as i64 + NEAR_MS;
    let wrong = history.clocks.iter().map(|(_, ahead_ms)| *ahead_ms);

    wrong
        .chain([0])
        .any(|ahead_ms| (from_ms..=to_ms).contains(&(at_ms - ahead_ms)))
}

impl World {
    /// Needs a cluster without an old member.
    pub(crate) fn add_schedule(&mut self) -> Result<(), String> {
        let schedule = Schedule::every(Duration::from_millis(INTERVAL_MS));
        self.until(|world| {
            world.ask(async |client| {
                client
                    .ensure_topic(SCHEDULED, 3, &Settings::default())
                    .await?;
                client.set_schedule(SCHEDULED, NAME, &schedule).await
            })
        })?;

        self.load.recorder.get().has_schedule = true;
        Ok(())
    }

    /// Checks that the schedule still runs, and then its jobs. It deletes their topic.
    pub(crate) fn audit_schedule(&mut self) -> Result<(), String> {
        if !self.load.recorder.get().has_schedule {
            return Ok(());
        }

        let listed =
            |world: &mut Self| world.ask(async |client| client.list_schedules(SCHEDULED).await);
        let runs_before = self.until(listed)?[0].runs;
        self.until(|world| match listed(world)?.remove(0) {
            schedule if schedule.runs > runs_before => Ok(()),
            schedule => Err(format!("stuck: {schedule:?}")),
        })?;

        let counts = self.until(|world| {
            world.ask(async |client| client.pause_schedule(SCHEDULED, NAME, true).await)
        })?;
        // The jobs that a forced promotion has left behind come with their salvage.
        let jobs = self.until(|world| {
            let jobs = world.ask(stored_jobs)?;
            none_lost(&world.load.recorder.get(), &counts, &jobs)?;
            Ok(jobs)
        })?;

        let mut history = self.load.recorder.get();
        let violations = judge(&history, &counts, &jobs);
        history.violations.extend(violations);
        history.count("schedule: runs", counts.runs);
        history.count("schedule: skips", counts.skipped);
        drop(history);

        self.delete_topic(SCHEDULED)
    }
}

mod tests {
    use super::*;
    use crate::history::{ANSWERED, Excuse};

    const TOPIC: u64 = 1;
    const BEGAN_MS: u64 = 1_000_000;
    const FAULT: Span = Span(100_000_000, 110_000_000);
    const DAY_MS: u64 = 86_400_000;

    fn owner_change(reason: &'static str) -> Excuse {
        Excuse {
            reason,
            key: (TOPIC, 0),
            node: String::new(),
            acks: FAULT,
            event: FAULT.1,
        }
    }

    /// The kind of the first violation, for jobs with these times since the history began.
    fn kind(history: &History, times: &[u64], runs: u64, skipped: u64) -> String {
        let mut counts = ScheduleView::default();
        counts.runs = runs;
        counts.skipped = skipped;
        let jobs = Jobs {
            topic: TOPIC,
            times: times.iter().map(|at| BEGAN_MS + at).collect(),
            history_began_ms: BEGAN_MS as i64,
        };

        let mut found = Vec::from_iter(none_lost(history, &counts, &jobs).err());
        found.extend(judge(history, &counts, &jobs));
        found.concat().split(':').next().unwrap().into()
    }

    #[test]
    fn the_check_notices_a_lost_a_doubled_and_an_uncounted_run() {
        let history = History::default();

        assert_eq!(kind(&history, &[1_000, 3_000], 2, 1), "");
        assert_eq!(kind(&history, &[1_000], 2, 1), "lost");
        assert_eq!(kind(&history, &[1_000, 1_000], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[1_000, 3_000], 2, 0), "skipped uncounted");
    }

    #[test]
    fn a_promotion_excuses_one_more_job_of_its_time_and_no_loss() {
        let mut history = History::default();
        history.excuses.push(owner_change(PROMOTION));

        assert_eq!(kind(&history, &[105_000; 2], 1, 0), "");
        assert_eq!(kind(&history, &[105_000; 3], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[5_000; 2], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[200_000; 2], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[105_000], 2, 0), "lost");
    }

    #[test]
    fn a_flipped_bit_excuses_one_more_job_of_earlier_runs() {
        let mut history = History::default();
        history.flips.push(((TOPIC, 0), FAULT.0));
        history.excuses.push(owner_change(ANSWERED));

        assert_eq!(kind(&history, &[5_000; 2], 1, 0), "");
        assert_eq!(kind(&history, &[5_000; 3], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[200_000; 2], 1, 0), "stored twice");
    }

    #[test]
    fn a_schedule_that_goes_back_repeats_only_the_runs_of_that_time() {
        let mut history = History::default();
        history.clocks.push((FAULT, DAY_MS as i64));
        let skipped = DAY_MS / INTERVAL_MS;

        assert_eq!(kind(&history, &[105_000; 2], 1, skipped), "");
        assert_eq!(kind(&history, &[DAY_MS + 105_000; 2], 1, skipped), "");
        assert_eq!(kind(&history, &[105_000; 2], 1, 0), "stored twice");
        assert_eq!(kind(&history, &[200_000; 2], 1, skipped), "stored twice");
    }
}
