//! A replacing topic and a topic with a bound on each key are used through the faults.
//!
//! No outdated version may be delivered, and each key's last version must run (J16). No key may
//! pass its bound, and every job of that topic must run (J17). Each topic has
//! one partition, so offsets alone identify its records.

use crate::check::promoted;
use crate::history::{History, Key, Recorder, Span, Time, now};
use crate::load::Job;
use crate::redeliveries::has_two_owners;
use crate::setup::{Client, FAIR, REPLACING};
use crate::world::World;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Delivery, Lease, Produced, Record, Settings};
use narad_wire::error::WireError;
use rand::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const KEYS: [&str; 3] = ["a", "b", "c"];
const BOUND: usize = 2;
const VISIBILITY_MS: u32 = 5_000;
/// A lease that was asked for less than this ago has not run out.
const SURELY_RUNNING_US: Time = 4_000_000;

const DELIVERED: &str = "keyed jobs: delivered";

/// What the one client of both topics has been told.
#[derive(Default)]
pub(crate) struct KeyedJobs {
    topic_ids: [u64; 2],
    /// The highest confirmed offset of each key of the replacing topic, and its produce call.
    newest: BTreeMap<Vec<u8>, (Offset, Span)>,
    /// The values that were delivered, each of which is sent once.
    delivered: BTreeSet<Vec<u8>>,
    sent_count: u64,
    /// The unsettled leases of the fair topic, with their keys and the times of their requests.
    held: Vec<(Vec<u8>, Lease, Time)>,
    suspicions: Vec<Suspicion>,
}

/// A breach, which counts unless a fault has taken what the owner needed to prevent it: a key's
/// newest record, or the leases of a key.
struct Suspicion {
    topic: &'static str,
    breach: String,
    /// Those of the newest record, or of the leased ones.
    offsets: Vec<Offset>,
    /// When that record was stored, or those leases were held.
    during: Span,
}

impl Suspicion {
    fn is_excused(&self, history: &History, key: Key) -> bool {
        let mut offsets = self.offsets.iter();
        let is_damaged = offsets.any(|offset| history.holes.contains(&(key, offset.0)));
        // A wrong clock ends leases early, and a late extension then revives them.
        let is_revived = self.topic == FAIR && self.during.overlaps_any(&history.leaps);
        // An old owner that still serves knows neither the new one's records nor its leases.
        let mut changes = history.excuses.iter().filter(|change| change.key == key);
        let is_split = changes.any(|change| has_two_owners(history, change, self.during));

        is_damaged || is_revived || is_split || promoted(history, key, self.during)
    }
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
    let record = Record::new(format!("keyed-{number}")).key(key);
    let began = now();
    let stored = client
        .produce_once(topic, &[record], None)
        .await?
        .remove(0)?;

    if let Produced::Committed { offset, .. } = stored.place
        && topic == REPLACING
    {
        let newest = (offset, Span(began, now()));
        jobs(recorder, |jobs| jobs.newest.insert(key.into(), newest));
    }
    Ok(())
}

async fn consume(
    client: &Client,
    recorder: &Recorder,
    topic: &str,
) -> Result<Vec<Delivery>, WireError> {
    let ask = ConsumeRequest {
        max_records: 10,
        max_bytes: 1 << 20,
        wait_ms: 0,
        visibility_ms: VISIBILITY_MS,
        local_only: false,
    };
    let got = client.consume_once(topic, ask).await?;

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
            if let Some(&(newest, during)) = newest
                && newest > job.lease.offset
            {
                let breach = format!("outdated: offset {} runs after {newest}", job.lease.offset);
                jobs.suspicions.push(Suspicion {
                    topic: REPLACING,
                    breach,
                    offsets: vec![newest],
                    during,
                });
            }
        }
    });

    let leases = Vec::from_iter(got.iter().map(|job| job.lease));
    settle(client, REPLACING, &leases, how).await.map(drop)
}

/// Takes what the fair topic gives, and checks each key's leases against the bound. A crash can
/// forget a lease, so only those count that the owner still extends.
async fn hold_fair_jobs(client: &Client, recorder: &Recorder) -> Result<(), WireError> {
    let asked = now();
    let got = consume(client, recorder, FAIR).await?;
    let new = got
        .into_iter()
        .map(|job| (job.record.key.unwrap_or_default(), job.lease, asked));
    let held = jobs(recorder, |jobs| {
        jobs.held
            .retain(|(.., asked)| now() - asked < SURELY_RUNNING_US);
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
        let first_asked = of_key().map(|(.., asked)| *asked).min().unwrap();
        if valid_count > BOUND && now() - first_asked < SURELY_RUNNING_US {
            let suspicion = Suspicion {
                topic: FAIR,
                breach: format!("bound passed: key {key} has {valid_count} leases"),
                offsets: leases.iter().map(|lease| lease.offset).collect(),
                during: Span(first_asked, now()),
            };
            jobs(recorder, |jobs| jobs.suspicions.push(suspicion));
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

    while let Some(batch) = crate::next_kept(&mut replay).await? {
        for record in batch.records.into_iter().map(|job| job.record) {
            let name = record.key.filter(|_| topic == REPLACING);
            owed.insert(name.unwrap_or(record.value.clone()), record.value);
        }
    }
    Ok(owed.into_values().collect())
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
            self.delete_topic(topic)?;
        }
        Ok(())
    }
}

fn judge(history: &mut History, index: usize, topic: &str, owed: &[Vec<u8>]) {
    let jobs = history.keyed.as_ref().expect("the topics exist");
    let lost = owed.iter().filter(|value| !jobs.delivered.contains(*value));
    let lost = lost.map(|value| format!("lost: {} of {topic}", value.escape_ascii()));

    let key = (jobs.topic_ids[index], 0);
    let breaches = jobs
        .suspicions
        .iter()
        .filter(|suspicion| suspicion.topic == topic && !suspicion.is_excused(history, key))
        .map(|suspicion| format!("{}, {:?}", suspicion.breach, suspicion.during));

    let violations = Vec::from_iter(lost.chain(breaches));
    history.violations.extend(violations);
}

mod tests {
    use super::*;
    use crate::history::{ANSWERED, Excuse, PROMOTION, UNANSWERED};

    const KEY: Key = (0, 0);
    const SECOND: Time = 1_000_000;

    fn seconds(from: Time, to: Time) -> Span {
        Span(from * SECOND, to * SECOND)
    }

    fn suspicion(topic: &'static str) -> Suspicion {
        Suspicion {
            topic,
            breach: "bound passed".into(),
            offsets: vec![Offset(7)],
            during: seconds(20, 30),
        }
    }

    #[test]
    fn the_check_notices_a_lost_job_and_a_breach() {
        let mut history = History {
            keyed: Some(KeyedJobs {
                delivered: BTreeSet::from([b"ran".to_vec()]),
                suspicions: vec![suspicion(FAIR)],
                ..KeyedJobs::default()
            }),
            ..History::default()
        };

        judge(&mut history, 1, FAIR, &[b"ran".to_vec(), b"not".to_vec()]);

        assert_eq!(
            history.violations,
            [
                "lost: not of tenants",
                "bound passed, Span(20000000, 30000000)"
            ]
        );
    }

    #[test]
    fn a_promotion_or_a_wrong_clock_excuses_only_a_breach_of_its_time() {
        for (span, is_excused) in [
            (seconds(0, 18), false),
            (seconds(0, 20), true),
            (seconds(31, 40), false),
        ] {
            let mut history = History::default();
            history.leaps.push(span);
            assert_eq!(suspicion(FAIR).is_excused(&history, KEY), is_excused);
            assert!(!suspicion(REPLACING).is_excused(&history, KEY));

            history.excuses.push(Excuse {
                reason: PROMOTION,
                key: KEY,
                node: String::new(),
                acks: span,
                event: span.1,
            });
            assert_eq!(suspicion(REPLACING).is_excused(&history, KEY), is_excused);
        }
    }

    #[test]
    fn two_owners_excuse_only_a_breach_of_their_time() {
        for (reason, event, is_excused) in [
            (UNANSWERED, 10, true),
            (UNANSWERED, 31, false),
            (ANSWERED, 10, false),
        ] {
            let mut history = History::default();
            history.excuses.push(Excuse {
                reason,
                key: KEY,
                node: String::new(),
                acks: seconds(0, 40),
                event: event * SECOND,
            });

            assert_eq!(suspicion(REPLACING).is_excused(&history, KEY), is_excused);
        }
    }

    #[test]
    fn damage_excuses_only_a_breach_of_its_record() {
        for (hole, is_excused) in [(6, false), (7, true)] {
            let mut history = History::default();
            history.holes.insert((KEY, hole));

            assert_eq!(suspicion(REPLACING).is_excused(&history, KEY), is_excused);
        }
    }
}
