//! A schedule of one second runs through the faults. In the end its jobs are held against its
//! counts: no time is stored twice, and none is skipped without being counted (J15).

use crate::history::{History, PROMOTION};
use crate::setup::{Client, SCHEDULED};
use crate::world::World;
use narad_core::defaults::SCHEDULE_REWIND_MS;
use narad_core::ids::{Offset, PartitionIndex};
use narad_core::meta::RUN_AT_HEADER;
use narad_wire::client::{Schedule, ScheduleView, Settings};
use narad_wire::error::{ErrorCode, WireError};
use std::time::Duration;

const NAME: &str = "every-second";
const INTERVAL_MS: u64 = 1_000;

/// The time of each job in the topic's logs, in order.
async fn stored_times(client: &Client) -> Result<(u64, Vec<u64>), WireError> {
    let topic = client.describe_topic(SCHEDULED).await?;
    let mut times = Vec::new();

    for partition in &topic.partitions {
        let mut replay = client.replay(SCHEDULED, PartitionIndex(partition.index), Offset(0), None);
        while let Some(batch) = replay.next_full().await? {
            for job in batch.records {
                let at = job.record.extras.header(RUN_AT_HEADER).unwrap();
                times.push(str::from_utf8(at).unwrap().parse().unwrap());
            }
        }
    }

    times.sort_unstable();
    Ok((topic.id, times))
}

/// The promises that the jobs of a paused schedule break.
fn judge(history: &History, topic: u64, counts: &ScheduleView, times: &[u64]) -> Vec<String> {
    let mut excuses = history.excuses.iter();
    let is_promoted = excuses.any(|excuse| excuse.reason == PROMOTION && excuse.key.0 == topic);
    let destroyed = history
        .holes
        .iter()
        .filter(|(key, _)| key.0 == topic)
        .count();
    let mut violations = Vec::new();

    // A job of a run that counts as skipped may arrive all the same, so there can be more jobs.
    if !is_promoted && ((times.len() + destroyed) as u64) < counts.runs {
        violations.push(format!("lost: {} jobs of {counts:?}", times.len()));
    }

    // Only a leap that far can make the schedule go back.
    let mut clocks = history.clocks.iter();
    let may_rewind = clocks.any(|(_, ahead_ms)| ahead_ms.unsigned_abs() > SCHEDULE_REWIND_MS);
    let has_rewound = may_rewind && counts.skipped > SCHEDULE_REWIND_MS / INTERVAL_MS;
    if let Some(pair) = times.windows(2).find(|pair| pair[0] == pair[1])
        && !is_promoted
        && !has_rewound
    {
        violations.push(format!("stored twice: the run at {}", pair[0]));
    }

    if let (Some(first), Some(last)) = (times.first(), times.last())
        && (last - first) / INTERVAL_MS >= counts.runs + counts.skipped
    {
        violations.push(format!("skipped uncounted: {first} to {last}, {counts:?}"));
    }
    violations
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
        let (topic, times) = self.until(|world| world.ask(stored_times))?;
        let mut history = self.load.recorder.get();
        let violations = judge(&history, topic, &counts, &times);
        history.violations.extend(violations);
        history.count("schedule: runs", counts.runs);
        history.count("schedule: skips", counts.skipped);
        drop(history);

        self.until(|world| {
            world.ask(async |client| match client.delete_topic(SCHEDULED).await {
                Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => Err(error),
                _ => Ok(()),
            })
        })
    }
}

#[test]
fn the_check_notices_a_lost_a_doubled_and_an_uncounted_run() {
    for (times, runs, skipped, violation) in [
        (&[1_000, 3_000][..], 2, 1, None),
        (&[1_000], 2, 1, Some("lost")),
        (&[1_000, 1_000], 1, 0, Some("stored twice")),
        (&[1_000, 3_000], 2, 0, Some("skipped uncounted")),
    ] {
        let mut counts = ScheduleView::default();
        counts.runs = runs;
        counts.skipped = skipped;

        let found = judge(&History::default(), 1, &counts, times);
        assert_eq!(
            found.first().and_then(|text| text.split(':').next()),
            violation
        );
    }
}
