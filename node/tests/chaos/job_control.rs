//! Jobs that wait through the faults, delayed or leased, among so many acked ones that their log is
//! compacted.
//!
//! They are repeated, cancelled and rejected while the faults go on. In the end each must be
//! accounted for.

use crate::history::{PROMOTION, Recorder, UNANSWERED, WaitingJob};
use crate::load::Job;
use crate::machine::Machine;
use crate::setup::{Client, WAITING};
use crate::world::World;
use futures::future::pending;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{CancelOutcome, FullRecord, Produced, Settings, Task, WorkerOptions};
use narad_wire::error::{ErrorCode, WireError};
use rand::prelude::*;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

const DEAD: &str = "waiting-dead";
/// Even ones are delayed, and odd ones leased.
const JOBS: usize = 200;
/// Acked records after each job. Three quarters of them are more than a compaction leaves.
const FILLERS: usize = 24;
const FILLER_BYTES: usize = 5_000;
const HOUR_MS: u32 = 3_600_000;

const BACK: &str = "back after its cancel";

pub(crate) const TOLD: &str = "waiting jobs: repeats told";
pub(crate) const CANCELLED: &str = "waiting jobs: cancelled";
pub(crate) const REJECTED: &str = "waiting jobs: rejected";

fn record(number: usize) -> FullRecord {
    let record = FullRecord::new(number.to_string()).dedup_id(number.to_string());
    match number % 2 {
        0 => record.delay(Duration::from_millis(HOUR_MS.into())),
        _ => record,
    }
}

fn number_of(record: &FullRecord) -> Option<usize> {
    str::from_utf8(&record.value).ok()?.parse().ok()
}

async fn fill(client: &Client) -> Result<Vec<WaitingJob>, WireError> {
    // An earlier attempt may have filled a part.
    let _ = client.delete_topic(WAITING).await;
    let mut settings = Settings::default();
    client.ensure_topic(DEAD, 1, &settings).await?;
    settings.max_deliveries = 100;
    settings.dead_letter = DEAD.into();
    settings.delete_acked = true;
    settings.dedup_until_done = true;
    settings.visibility_ms = HOUR_MS.into();
    client
        .create_topic_with(WAITING, 1, None, &settings)
        .await?;

    let mut jobs = vec![WaitingJob::default(); JOBS];
    for first in (0..JOBS).step_by(10) {
        let fillers = std::iter::repeat_n(FullRecord::new(vec![b'x'; FILLER_BYTES]), FILLERS);
        let records = (first..first + 10)
            .flat_map(|number| [record(number)].into_iter().chain(fillers.clone()));
        for stored in client
            .produce_once_full(WAITING, &Vec::from_iter(records), None)
            .await?
        {
            stored?;
        }
    }

    let ask = ConsumeRequest {
        max_records: 100,
        max_bytes: 1 << 20,
        wait_ms: 10_000,
        visibility_ms: 0,
        local_only: false,
    };
    let mut left = JOBS * FILLERS + JOBS / 2;
    while left > 0 {
        let got = client.consume_once_full(WAITING, ask).await?;
        if got.is_empty() {
            return Err(WireError::timeout(Duration::from_secs(10)));
        }
        left = left.saturating_sub(got.len());

        let mut fillers = Vec::new();
        for delivery in got {
            match number_of(&delivery.record) {
                Some(number) => jobs[number].lease = Some(delivery.lease),
                None => fillers.push(delivery.lease),
            }
        }
        for acked in client.settle_once(WAITING, &fillers, Settle::Ack).await? {
            acked?;
        }
    }
    Ok(jobs)
}

/// Repeats, cancels or rejects one job. A repeated one is left alone, since a late copy could
/// outlive its end.
pub(crate) async fn touch(
    client: &Client,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Result<(), WireError> {
    let number = rng.random_range(0..JOBS);
    let lease = recorder.get().waiting[number].lease;
    if number.is_multiple_of(3) {
        let stored = client
            .produce_once_full(WAITING, &[record(number)], None)
            .await?
            .remove(0)?;
        let mut history = recorder.get();
        history.count(TOLD, stored.is_duplicate.into());
        if stored.place != Produced::Accepted && !stored.is_duplicate {
            history.waiting[number].breach = Some("stored twice despite its id");
        }
    } else if let Some(lease) = lease {
        client.reject(WAITING, &[lease], "never").await?.remove(0)?;
        recorder.get().count(REJECTED, 1);
    } else {
        cancel(client, recorder, number).await?;
    }
    Ok(())
}

/// The first cancel must find its job, and none may find it after one was answered.
async fn cancel(client: &Client, recorder: &Recorder, number: usize) -> Result<(), WireError> {
    let was_tried = std::mem::replace(&mut recorder.get().waiting[number].is_cancel_sent, true);
    let is_found = client
        .cancel(WAITING, number.to_string().as_bytes(), None)
        .await?
        != CancelOutcome::NotFound;
    let mut history = recorder.get();
    history.count(CANCELLED, is_found.into());
    let job = &mut history.waiting[number];
    match is_found {
        true if job.is_cancelled => job.breach = Some(BACK),
        false if !was_tried => job.breach = Some("lost"),
        _ => {}
    }
    job.is_cancelled |= is_found;
    Ok(())
}

/// Cancels the delayed jobs. The leased ones are postponed, and then must reach a worker, or their
/// dead letters must.
async fn end_all(
    client: &Client,
    recorder: &Recorder,
    seen: &RefCell<BTreeSet<usize>>,
) -> Result<(), WireError> {
    let jobs = recorder.get().waiting.clone();
    let mut postponed = BTreeSet::new();
    for (number, job) in jobs.iter().enumerate() {
        match job.lease {
            None => cancel(client, recorder, number).await?,
            Some(lease) if client.postpone(WAITING, &[lease], 0).await?[0].is_ok() => {
                postponed.insert(lease.offset);
            }
            Some(_) => {}
        }
    }

    let mut options = WorkerOptions::new(16);
    options.until_empty = true;
    options.visibility_ms = 10_000;
    let handler = async |task: Task| {
        if let Some(number) =
            number_of(&task.record).filter(|number| seen.borrow_mut().insert(*number))
        {
            let job = &mut recorder.get().waiting[number];
            if task.topic() == WAITING
                && job
                    .lease
                    .is_some_and(|lease| lease.offset != task.lease.offset)
            {
                job.breach = Some("at another offset");
            } else if task.topic() == WAITING
                && postponed.contains(&task.lease.offset)
                && task.deliveries > 1
            {
                job.breach = Some("counted despite its postpone");
            }
        }
        Ok(())
    };

    client
        .worker(&format!("{WAITING},{DEAD}"), options)
        .run(handler, pending())
        .await
        .1
}

impl World {
    /// Needs a cluster without an old member.
    pub(crate) fn add_waiting_jobs(&mut self) -> Result<(), String> {
        let jobs = self.until(|world| world.ask(fill))?;
        self.load.recorder.get().waiting = jobs;
        self.start(&[Job::TouchWaiting]);
        Ok(())
    }

    pub(crate) fn await_compaction(&mut self) -> Result<(), String> {
        self.until(|world| {
            let partition = &world
                .ask(async |client| client.describe_topic(WAITING).await)?
                .partitions[0];
            let is_small =
                partition.known && partition.bytes < (JOBS * FILLERS * FILLER_BYTES * 3 / 4) as u64;
            is_small
                .then_some(())
                .ok_or(format!("not compacted: {partition:?}"))
        })
    }

    /// Checks the jobs, and deletes their topics.
    pub(crate) fn audit_waiting_jobs(&mut self) -> Result<(), String> {
        let recorder = self.load.recorder.clone();
        let seen = RefCell::default();
        if recorder.get().waiting.is_empty() {
            return Ok(());
        }

        self.machines.iter().for_each(Machine::note_unanswered);
        let mut is_damaged = false;
        let mut events = BTreeSet::new();
        for name in [WAITING, DEAD] {
            let key = (
                self.until(|world| world.ask(async |client| client.describe_topic(name).await))?
                    .id,
                0,
            );
            let history = recorder.get();
            is_damaged |= history.holes.iter().any(|hole| hole.0 == key);
            let excuses = history.excuses.iter().filter(|excuse| excuse.key == key);
            events.extend(excuses.map(|excuse| excuse.reason));
        }

        let is_excused = is_damaged || events.contains(PROMOTION);
        if !is_excused {
            self.await_compaction()?;
        }

        // A dead letter may have waited in an ingress WAL.
        let may_lose = is_damaged || recorder.get().counts.contains_key("faults: Flip(Wal)");
        self.until(|world| {
            world.ask(async |client| end_all(client, &recorder, &seen).await)?;
            let mut lost = (1..JOBS)
                .step_by(2)
                .filter(|number| !seen.borrow().contains(number));
            let lost = lost.find(|number| {
                !if number.is_multiple_of(3) {
                    is_damaged
                } else {
                    may_lose
                }
            });
            lost.map_or(Ok(()), |number| Err(format!("lost: waiting job {number}")))
        })?;

        let jobs = std::mem::take(&mut recorder.get().waiting);
        for (number, breach) in jobs
            .iter()
            .enumerate()
            .filter_map(|(number, job)| Some((number, job.breach?)))
        {
            // A cancel has the exceptions of a purge.
            match is_excused || (breach == BACK && events.contains(UNANSWERED)) {
                true => recorder
                    .get()
                    .count(format!("waiting jobs: {breach}, with an excuse"), 1),
                false => recorder
                    .get()
                    .violations
                    .push(format!("{breach}: waiting job {number}")),
            }
        }

        for name in [WAITING, DEAD] {
            self.until(|world| {
                world.ask(async |client| match client.delete_topic(name).await {
                    Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => Err(error),
                    _ => Ok(()),
                })
            })?;
        }
        Ok(())
    }
}
