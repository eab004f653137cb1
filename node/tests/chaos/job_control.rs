//! Jobs that wait through the faults, delayed or leased, among so many acked ones that their log is
//! compacted.
//!
//! They are repeated, cancelled and rejected while the faults go on. In the end each must be
//! accounted for.

use crate::breaches::Breach;
use crate::history::{History, Key, PROMOTION, Recorder, Span, WaitingJob, now};
use crate::load::Job;
use crate::machine::Machine;
use crate::setup::{Client, WAITING};
use crate::world::World;
use futures::future::pending;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{CancelOutcome, Produced, Record, Settings, Task, WorkerOptions};
use narad_wire::error::WireError;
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

/// Begins a job's value, so that it can be found in a damaged frame.
const TAG: &str = "waiting#";
const DIGITS: usize = 3;

pub(crate) const TOLD: &str = "waiting jobs: repeats told";
pub(crate) const CANCELLED: &str = "waiting jobs: cancelled";
pub(crate) const REJECTED: &str = "waiting jobs: rejected";

fn record(number: usize) -> Record {
    let record = Record::new(format!("{TAG}{number:0DIGITS$}")).dedup_id(number.to_string());
    match number % 2 {
        0 => record.delay(Duration::from_millis(HOUR_MS.into())),
        _ => record,
    }
}

/// The number of the job whose value begins here.
pub(crate) fn number_at(bytes: &[u8]) -> Option<usize> {
    let digits = bytes.strip_prefix(TAG.as_bytes())?.get(..DIGITS)?;
    str::from_utf8(digits).ok()?.parse().ok()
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
    client.create_topic(WAITING, 1, None, &settings).await?;

    let mut jobs = vec![WaitingJob::default(); JOBS];
    for first in (0..JOBS).step_by(10) {
        let fillers = std::iter::repeat_n(Record::new(vec![b'x'; FILLER_BYTES]), FILLERS);
        let records = (first..first + 10)
            .flat_map(|number| [record(number)].into_iter().chain(fillers.clone()));
        for stored in client
            .produce_once(WAITING, &Vec::from_iter(records), None)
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
        let got = client.consume_once(WAITING, ask).await?;
        if got.is_empty() {
            return Err(WireError::timeout(Duration::from_secs(10)));
        }
        left = left.saturating_sub(got.len());

        let mut fillers = Vec::new();
        for delivery in got {
            match number_at(&delivery.record.value) {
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
            .produce_once(WAITING, &[record(number)], None)
            .await?
            .remove(0)?;
        let mut history = recorder.get();
        history.count(TOLD, stored.is_duplicate.into());
        if stored.place != Produced::Accepted && !stored.is_duplicate {
            history.waiting[number]
                .breaches
                .push((Breach::StoredTwice, now()));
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
    let began = now();
    let is_found = client
        .cancel(WAITING, number.to_string().as_bytes(), None)
        .await?
        != CancelOutcome::NotFound;
    let mut history = recorder.get();
    history.count(CANCELLED, is_found.into());
    let job = &mut history.waiting[number];
    if is_found && let Some(earlier) = job.cancelled.replace(Span(began, now())) {
        job.breaches.push((Breach::BackAfterCancel(earlier), now()));
    } else if !is_found && !was_tried {
        job.breaches.push((Breach::Lost, now()));
    }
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
            number_at(&task.record.value).filter(|number| seen.borrow_mut().insert(*number))
        {
            let job = &mut recorder.get().waiting[number];
            if task.topic() == WAITING
                && job
                    .lease
                    .is_some_and(|lease| lease.offset != task.lease.offset)
            {
                job.breaches.push((Breach::AtAnotherOffset, now()));
            } else if task.topic() == WAITING
                && postponed.contains(&task.lease.offset)
                && task.deliveries > 1
            {
                job.breaches.push((Breach::CountedDespitePostpone, now()));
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

/// Damage keeps its segment, and a promotion may have lost the acks of the fillers.
fn must_be_compacted(history: &History, key: Key) -> bool {
    let is_promoted = history
        .excuses
        .iter()
        .any(|excuse| excuse.key == key && excuse.reason == PROMOTION);
    !is_promoted && history.holes.iter().all(|hole| hole.0 != key)
}

fn judge_breaches(history: &mut History, key: Key) {
    for (number, job) in std::mem::take(&mut history.waiting).into_iter().enumerate() {
        for (breach, seen) in job.breaches {
            let events = Vec::from_iter(history.excuses.iter().filter(|excuse| excuse.key == key));
            let name = breach.name();

            if breach.is_excused(seen, job.destroyed, &events) {
                history.count(format!("waiting jobs: {name}, with an excuse"), 1);
            } else {
                history.violations.push(format!(
                    "{name}: waiting job {number} at {seen}, {breach:?}"
                ));
            }
        }
    }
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
        let topic =
            self.until(|world| world.ask(async |client| client.describe_topic(WAITING).await))?;
        let key = (topic.id, 0);
        if must_be_compacted(&recorder.get(), key) {
            self.await_compaction()?;
        }

        self.until(|world| {
            world.ask(async |client| end_all(client, &recorder, &seen).await)?;
            let history = recorder.get();
            let lost = (1..JOBS).step_by(2).find(|number| {
                !seen.borrow().contains(number) && history.waiting[*number].destroyed.is_none()
            });
            lost.map_or(Ok(()), |number| Err(format!("lost: waiting job {number}")))
        })?;
        judge_breaches(&mut recorder.get(), key);

        self.delete_topic(WAITING)?;
        self.delete_topic(DEAD)
    }
}
