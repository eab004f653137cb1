//! A replacing topic and a topic with a bound on each key are used through the faults.
//!
//! No outdated version may be delivered, and each key's last version must run (J16). No key may
//! pass its bound, and every job of that topic must run (J17). Each topic has
//! one partition, so offsets alone identify its records.

use crate::history::{History, PROMOTION, Recorder};
use crate::load::Job;
use crate::setup::{Client, FAIR, REPLACING};
use crate::world::World;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Delivery, FullRecord, Lease, Produced, Settings};
use narad_wire::error::{ErrorCode, WireError};
use rand::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const KEYS: [&str; 3] = ["a", "b", "c"];
const BOUND: usize = 2;
const VISIBILITY_MS: u32 = 5_000;
/// A lease that was asked for less than this ago has not run out.
const SURELY_RUNNING: Duration = Duration::from_secs(4);

const DELIVERED: &str = "keyed jobs: delivered";

/// What the one client of both topics has been told.
#[derive(Default)]
pub(crate) struct KeyedJobs {
    topic_ids: [u64; 2],
    /// The highest confirmed offset of each key of the replacing topic.
    newest: BTreeMap<Vec<u8>, Offset>,
    /// The values that were delivered, each of which is sent once.
    delivered: BTreeSet<Vec<u8>>,
    sent_count: u64,
    /// The unsettled leases of the fair topic, with their keys and the times of their requests.
    held: Vec<(Vec<u8>, Lease, Instant)>,
    /// Breaches, which count unless their topic has lost records.
    suspicions: Vec<(&'static str, String)>,
}

fn jobs<T>(recorder: &Recorder, work: impl FnOnce(&mut KeyedJobs) -> T) -> T {
    work(recorder.get().keyed.as_mut().expect("the topics exist"))
}

async fn create(client: &Client) -> Result<[u64; 2], WireError> {
    let mut replacing = Settings::default();
    replacing.replace_waiting = true;
    client.ensure_topic(REPLACING, 1, &replacing).await?;

    let mut fair = Settings::default();
    fair.key_max_leases = BOUND as u32;
    client.ensure_topic(FAIR, 1, &fair).await?;

    let replacing_id = client.describe_topic(REPLACING).await?.id;
    Ok([replacing_id, client.describe_topic(FAIR).await?.id])
}

async fn produce(
    client: &Client,
    recorder: &Recorder,
    topic: &str,
    key: &str,
) -> Result<(), WireError> {
    let number = jobs(recorder, |jobs| {
        jobs.sent_count += 1;
        jobs.sent_count
    });
    let record = FullRecord::new(format!("keyed-{number}")).key(key);
    let stored = client
        .produce_once_full(topic, &[record], None)
        .await?
        .remove(0)?;

    if let Produced::Committed { offset, .. } = stored.place
        && topic == REPLACING
    {
        jobs(recorder, |jobs| jobs.newest.insert(key.into(), offset));
    }
    Ok(())
}

async fn consume(
    client: &Client,
    recorder: &Recorder,
    topic: &str,
) -> Result<Vec<Delivery<FullRecord>>, WireError> {
    let ask = ConsumeRequest {
        max_records: 10,
        max_bytes: 1 << 20,
        wait_ms: 0,
        visibility_ms: VISIBILITY_MS,
        local_only: false,
    };
    let got = client.consume_once_full(topic, ask).await?;

    recorder.get().count(DELIVERED, got.len() as u64);
    let values = got.iter().map(|job| job.record.value.clone());
    jobs(recorder, |jobs| jobs.delivered.extend(values));
    Ok(got)
}

async fn settle(
    client: &Client,
    topic: &str,
    leases: &[Lease],
    how: Settle,
) -> Result<usize, WireError> {
    if leases.is_empty() {
        return Ok(0);
    }

    let results = client.settle_once(topic, leases, how).await?;
    Ok(results.iter().filter(|result| result.is_ok()).count())
}

/// Runs the ready versions. Every confirmed record was stored before this call began.
async fn run_versions(client: &Client, recorder: &Recorder, how: Settle) -> Result<(), WireError> {
    let got = consume(client, recorder, REPLACING).await?;

    jobs(recorder, |jobs| {
        for job in &got {
            let newest = job.record.key.as_ref().and_then(|key| jobs.newest.get(key));
            if newest.is_some_and(|newest| *newest > job.lease.offset) {
                let breach = format!(
                    "outdated: offset {} runs after {newest:?}",
                    job.lease.offset
                );
                jobs.suspicions.push((REPLACING, breach));
            }
        }
    });

    let leases = Vec::from_iter(got.iter().map(|job| job.lease));
    settle(client, REPLACING, &leases, how).await.map(drop)
}

/// Takes what the fair topic gives, and checks each key's leases against the bound. A crash can
/// forget a lease, so only those count that the owner still extends.
async fn hold_fair_jobs(client: &Client, recorder: &Recorder) -> Result<(), WireError> {
    let asked = Instant::now();
    let got = consume(client, recorder, FAIR).await?;
    let new = got
        .into_iter()
        .map(|job| (job.record.key.unwrap_or_default(), job.lease, asked));
    let held = jobs(recorder, |jobs| {
        jobs.held
            .retain(|(.., asked)| asked.elapsed() < SURELY_RUNNING);
        jobs.held.extend(new);
        jobs.held.clone()
    });

    for key in KEYS {
        let of_key = || held.iter().filter(|(of, ..)| of == key.as_bytes());
        let leases = Vec::from_iter(of_key().map(|(_, lease, _)| *lease));
        if leases.len() <= BOUND {
            continue;
        }

        let extend = Settle::Extend {
            visibility_ms: VISIBILITY_MS,
        };
        let valid_count = settle(client, FAIR, &leases, extend).await?;
        if valid_count > BOUND && of_key().all(|(.., asked)| asked.elapsed() < SURELY_RUNNING) {
            let breach = format!("bound passed: key {key} has {valid_count} leases");
            jobs(recorder, |jobs| jobs.suspicions.push((FAIR, breach)));
        }
    }
    Ok(())
}

async fn finish_fair_jobs(
    client: &Client,
    recorder: &Recorder,
    how: Settle,
) -> Result<(), WireError> {
    let held = jobs(recorder, |jobs| std::mem::take(&mut jobs.held));
    let leases = Vec::from_iter(held.into_iter().map(|(_, lease, _)| lease));
    settle(client, FAIR, &leases, how).await.map(drop)
}

/// One call or two on one of the topics.
pub(crate) async fn touch(
    client: &Client,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Result<(), WireError> {
    let key = KEYS.choose(rng).unwrap();
    let how = match rng.random_ratio(1, 4) {
        true => Settle::Nack { delay_ms: 0 },
        false => Settle::Ack,
    };

    match rng.random_range(0..10) {
        0..3 => produce(client, recorder, REPLACING, key).await,
        3..6 => produce(client, recorder, FAIR, key).await,
        6 => run_versions(client, recorder, how).await,
        7 | 8 => hold_fair_jobs(client, recorder).await,
        _ => finish_fair_jobs(client, recorder, how).await,
    }
}

/// Runs jobs of both topics, and returns whether any is unfinished.
async fn work(client: &Client, recorder: &Recorder) -> Result<bool, WireError> {
    run_versions(client, recorder, Settle::Ack).await?;
    loop {
        finish_fair_jobs(client, recorder, Settle::Ack).await?;
        hold_fair_jobs(client, recorder).await?;
        if jobs(recorder, |jobs| jobs.held.is_empty()) {
            break;
        }
    }

    // A dry purge also counts the records in ingress WALs.
    let replacing = client.purge_topic(REPLACING, true).await?;
    let fair = client.purge_topic(FAIR, true).await?;
    Ok(replacing.records + fair.records > 0)
}

/// The values that must have run: all of the fair topic, and each key's last of the other.
async fn owed_values(client: &Client, topic: &str) -> Result<Vec<Vec<u8>>, WireError> {
    let mut owed = BTreeMap::new();
    let mut replay = client.replay(topic, PartitionIndex(0), Offset(0), None);

    while let Some(batch) = replay.next_full().await? {
        for record in batch.records.into_iter().map(|job| job.record) {
            let name = record.key.filter(|_| topic == REPLACING);
            owed.insert(name.unwrap_or(record.value.clone()), record.value);
        }
    }
    Ok(owed.into_values().collect())
}

/// Whether a forced promotion or damage may have taken records or leases of a topic.
fn has_lost_state(history: &History, topic: u64) -> bool {
    let mut excuses = history.excuses.iter();
    excuses.any(|excuse| excuse.reason == PROMOTION && excuse.key.0 == topic)
        || history.holes.iter().any(|(key, _)| key.0 == topic)
}

impl World {
    /// Needs a cluster without an old member.
    pub(crate) fn add_keyed_jobs(&mut self) -> Result<(), String> {
        let topic_ids = self.until(|world| world.ask(create))?;
        self.load.recorder.get().keyed = Some(KeyedJobs {
            topic_ids,
            ..KeyedJobs::default()
        });

        self.start(&[Job::TouchKeys]);
        Ok(())
    }

    /// Runs what is left, and judges both topics. It deletes them.
    pub(crate) fn audit_keyed_jobs(&mut self) -> Result<(), String> {
        let recorder = self.load.recorder.clone();
        if recorder.get().keyed.is_none() {
            return Ok(());
        }

        self.until(
            |world| match world.ask(async |client| work(client, &recorder).await)? {
                true => Err("stuck: keyed jobs are left".into()),
                false => Ok(()),
            },
        )?;

        for (index, topic) in [REPLACING, FAIR].into_iter().enumerate() {
            let owed =
                self.until(|world| world.ask(async |client| owed_values(client, topic).await))?;
            judge(&mut recorder.get(), index, topic, &owed);

            self.until(|world| {
                world.ask(async |client| match client.delete_topic(topic).await {
                    Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => Err(error),
                    _ => Ok(()),
                })
            })?;
        }
        Ok(())
    }
}

fn judge(history: &mut History, index: usize, topic: &str, owed: &[Vec<u8>]) {
    let jobs = history.keyed.as_ref().expect("the topics exist");
    let lost = owed.iter().filter(|value| !jobs.delivered.contains(*value));
    let lost = lost.map(|value| format!("lost: {} of {topic}", value.escape_ascii()));

    // A wrong clock ends leases early, and a late extension then revives them.
    let is_excused = has_lost_state(history, jobs.topic_ids[index])
        || (topic == FAIR && !history.leaps.is_empty());
    let breaches = jobs
        .suspicions
        .iter()
        .filter(|(of, _)| *of == topic && !is_excused);

    let violations = Vec::from_iter(lost.chain(breaches.map(|(_, breach)| breach.clone())));
    history.violations.extend(violations);
}

#[test]
fn the_check_notices_a_lost_job_and_a_breach() {
    let mut history = History {
        keyed: Some(KeyedJobs {
            delivered: BTreeSet::from([b"ran".to_vec()]),
            suspicions: vec![(FAIR, "bound passed".into())],
            ..KeyedJobs::default()
        }),
        ..History::default()
    };

    judge(&mut history, 1, FAIR, &[b"ran".to_vec(), b"not".to_vec()]);

    assert_eq!(history.violations, ["lost: not of tenants", "bound passed"]);
}
