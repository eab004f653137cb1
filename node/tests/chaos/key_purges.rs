//! A fair topic's keys are purged in turn, while jobs come and go through the faults (J19).
//!
//! A key is purged until one call has succeeded, and never again. It gets jobs before and after
//! that. So every job that is sent afterwards must run, as must those of the keys not yet purged.
//!
//! A call without success may go on at the node, for the jobs that were stored before it. It thus
//! excuses their loss, but promises nothing.

use crate::breaches::Breach;
use crate::check::Finding;
use crate::history::{History, Place, Recorder, Span, Time, now, say};
use crate::load::Job;
use crate::machine::Machine;
use crate::redeliveries::ROUNDING_US;
use crate::setup::{self, Client, PURGED_KEYS};
use crate::upkeep::LATE_US;
use crate::world::World;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Produced, Record, Settings};
use narad_wire::error::WireError;
use rand::prelude::*;

const PARTITIONS: u32 = 2;
/// New jobs go to this many keys on either side of the one that is purged next.
const NEIGHBOUR_KEYS: usize = 2;
/// Producing outruns consuming, so that a purge finds its jobs among those of other keys.
const PRODUCED_AT_ONCE: usize = 8;
const CONSUMED_AT_ONCE: u32 = 6;

const PURGES: &str = "purges of a key: succeeded";
pub(crate) const ENDED: &str = "purges of a key: jobs ended";
pub(crate) const SPARED: &str = "purges of a key: later jobs of the key that ran";

/// What the topic's one client has sent, and has been told.
#[derive(Default)]
pub(crate) struct KeyPurges {
    topic_id: u64,
    /// A job's value is its index.
    jobs: Vec<KeyedJob>,
    /// A key is its index. The last one is purged next.
    keys: Vec<PurgedKey>,
}

#[derive(Debug, Default)]
struct KeyedJob {
    key: usize,
    /// Before its only produce call.
    sent_at: Time,
    confirmed_at: Option<Time>,
    /// `None` also if it went to an ingress WAL.
    committed: Option<Place>,
    /// Each with its consume call.
    deliveries: Vec<(Place, Span)>,
    is_ack_sent: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct PurgedKey {
    /// No purge may end a job that was sent after this.
    reach: Time,
    /// The call that every node has carried out.
    success: Option<Span>,
}

fn state<T>(recorder: &Recorder, work: impl FnOnce(&mut KeyPurges) -> T) -> T {
    work(
        recorder
            .get()
            .key_purges
            .as_mut()
            .expect("the topic exists"),
    )
}

fn number_of(record: &Record) -> usize {
    let text = str::from_utf8(&record.value).expect("a job is its number");
    text.parse().expect("a job is its number")
}

async fn create(client: &Client) -> Result<u64, WireError> {
    let mut settings = Settings::default();
    settings.fair = true;
    client
        .ensure_topic(PURGED_KEYS, PARTITIONS, &settings)
        .await?;
    Ok(client.describe_topic(PURGED_KEYS).await?.id)
}

/// The jobs name their partition. So each key is in all partitions, and no job is rerouted, which
/// could store it after its purge.
async fn produce(client: &Client, recorder: &Recorder, rng: &mut StdRng) -> Result<(), WireError> {
    let new_record = |_| {
        state(recorder, |state| {
            let next = state.keys.len() - 1;
            let key = rng.random_range(next.saturating_sub(NEIGHBOUR_KEYS)..=next + NEIGHBOUR_KEYS);
            state.jobs.push(KeyedJob {
                key,
                sent_at: now(),
                ..KeyedJob::default()
            });
            Record::new((state.jobs.len() - 1).to_string()).key(key.to_string())
        })
    };
    let records = Vec::from_iter((0..PRODUCED_AT_ONCE).map(new_record));

    let partition = rng.random_range(0..PARTITIONS);
    let outcomes = client
        .produce_once(PURGED_KEYS, &records, Some(PartitionIndex(partition)))
        .await?;

    state(recorder, |state| {
        for (record, outcome) in records.iter().zip(outcomes) {
            let Ok(stored) = outcome else { continue };
            let job = &mut state.jobs[number_of(record)];
            job.confirmed_at = Some(now());
            if let Produced::Committed { offset, .. } = stored.place {
                job.committed = Some(((state.topic_id, partition), offset.0));
            }
        }
    });
    Ok(())
}

/// Takes jobs, and returns how many. Without `how`, they stay leased until their leases run out.
async fn consume(
    client: &Client,
    recorder: &Recorder,
    max_records: u32,
    how: Option<Settle>,
) -> Result<usize, WireError> {
    let ask = ConsumeRequest {
        max_records,
        max_bytes: 1 << 20,
        wait_ms: 0,
        visibility_ms: 5_000,
        local_only: false,
    };
    let began = now();
    let got = client.consume_once(PURGED_KEYS, ask).await?;

    state(recorder, |state| {
        for delivery in &got {
            let lease = delivery.lease;
            let place = ((state.topic_id, lease.partition.0), lease.offset.0);
            let job = &mut state.jobs[number_of(&delivery.record)];
            job.deliveries.push((place, Span(began, now())));
            job.is_ack_sent |= matches!(how, Some(Settle::Ack));
        }
    });

    if let Some(how) = how.filter(|_| !got.is_empty()) {
        let leases = Vec::from_iter(got.iter().map(|delivery| delivery.lease));
        client.settle_once(PURGED_KEYS, &leases, how).await?;
    }
    Ok(got.len())
}

/// One attempt at the next key.
async fn purge(client: &Client, recorder: &Recorder) -> Result<(), WireError> {
    let key = state(recorder, |state| state.keys.len() - 1);
    let client = setup::with_deadline(client, setup::ORDER_DEADLINE);

    let began = now();
    let answer = client
        .purge_key(PURGED_KEYS, key.to_string().as_bytes(), false)
        .await;
    let call = Span(began, now());
    say(format_args!("  order: purge of key {key}: {answer:?}"));

    let may_arrive_late = answer.as_ref().is_err_and(WireError::outcome_unknown);
    let has_succeeded = answer
        .as_ref()
        .is_ok_and(|view| view.purged.unreached.is_empty());
    state(recorder, |state| {
        let purged = &mut state.keys[key];
        let reach = call.1 + if may_arrive_late { LATE_US } else { 0 };
        purged.reach = purged.reach.max(reach);

        if has_succeeded {
            purged.success = Some(call);
            state.keys.push(PurgedKey::default());
        }
    });

    recorder.get().count(PURGES, has_succeeded.into());
    answer.map(drop)
}

/// A produce, a consume or a purge.
pub(crate) async fn touch(
    client: &Client,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Result<(), WireError> {
    let how = match rng.random_range(0..20) {
        0 => return purge(client, recorder).await,
        1..11 => return produce(client, recorder, rng).await,
        11 | 12 => None,
        13 | 14 => Some(Settle::Nack { delay_ms: 0 }),
        _ => Some(Settle::Ack),
    };
    consume(client, recorder, CONSUMED_AT_ONCE, how)
        .await
        .map(drop)
}

/// Runs the ready jobs, and returns whether any may be unfinished.
async fn work(client: &Client, recorder: &Recorder) -> Result<bool, WireError> {
    while consume(client, recorder, 200, Some(Settle::Ack)).await? > 0 {}

    // A dry purge also counts the records in ingress WALs.
    let left = client.purge_topic(PURGED_KEYS, true).await?;
    Ok(left.records > 0 || !left.unreached.is_empty())
}

/// The jobs in the logs. A purge only acks, so it leaves its jobs there.
async fn stored_jobs(client: &Client) -> Result<Vec<usize>, WireError> {
    let mut numbers = Vec::new();
    for partition in (0..PARTITIONS).map(PartitionIndex) {
        let mut replay = client.replay(PURGED_KEYS, partition, Offset(0), None);
        while let Some(batch) = crate::next_kept(&mut replay).await? {
            numbers.extend(batch.records.iter().map(|job| number_of(&job.record)));
        }
    }
    Ok(numbers)
}

impl KeyPurges {
    fn purge_of(&self, job: &KeyedJob) -> PurgedKey {
        self.keys.get(job.key).copied().unwrap_or_default()
    }

    /// Once no job is unfinished, each stored one was acked, or was within its key's purge.
    fn judge_end(&self, job: &KeyedJob) -> Option<Finding> {
        let purge = self.purge_of(job);
        let may_be_purged = job.sent_at < purge.reach;

        match (job.is_ack_sent, may_be_purged) {
            (false, false) => Some(Err(format!("lost beside a purge: {job:?} {purge:?}"))),
            (false, true) => Some(Ok(ENDED.into())),
            (true, false) => purge.success.map(|_| Ok(SPARED.into())),
            (true, true) => None,
        }
    }

    /// A job that was confirmed before its key's purge is not delivered after it. A crash is no
    /// excuse: a purge is saved first.
    fn judge_delivery(
        &self,
        history: &History,
        job: &KeyedJob,
        place: Place,
        call: Span,
    ) -> Option<Finding> {
        let taken = Span(job.sent_at, job.confirmed_at?);
        let purge = self.purge_of(job).success?;
        if purge.0 <= taken.1 || call.0 <= purge.1 + ROUNDING_US {
            return None;
        }

        let events = Vec::from_iter(history.excuses.iter().filter(|event| event.key == place.0));
        let meets_damage = |(key, until_moved): (_, Span)| {
            key == place.0 && until_moved.overlaps(Span(job.sent_at, call.1))
        };

        let reason = if Breach::BackAfterCancel(purge).is_excused(call.1, None, &events) {
            "a move whose source died or stalled"
        } else if history.damaged_moves().any(meets_damage) {
            "damage"
        } else if taken.overlaps_any(&history.breaks) && job.committed.is_some_and(|at| at != place)
        {
            // A call that a node has given up may still store a copy.
            "a copy that came late"
        } else {
            return Some(Err(format!(
                "back after its key's purge: {job:?} {purge:?}"
            )));
        };
        Some(Ok(format!("purges of a key: jobs back, {reason}")))
    }
}

fn judge(history: &mut History, stored: &[usize]) {
    let state = history.key_purges.as_ref().expect("the topic exists");

    let ends = stored.iter().map(|number| &state.jobs[*number]);
    let mut findings = Vec::from_iter(ends.filter_map(|job| state.judge_end(job)));
    for job in &state.jobs {
        for &(place, call) in &job.deliveries {
            findings.extend(state.judge_delivery(history, job, place, call));
        }
    }

    for finding in findings {
        match finding {
            Ok(counter) => history.count(counter, 1),
            Err(violation) => history.violations.push(violation),
        }
    }
}

impl World {
    /// Needs a cluster without an old member.
    pub(crate) fn add_key_purges(&mut self) -> Result<(), String> {
        let topic_id = self.until(|world| world.ask(create))?;
        self.load.recorder.get().key_purges = Some(KeyPurges {
            topic_id,
            jobs: Vec::new(),
            keys: vec![PurgedKey::default()],
        });

        self.start(&[Job::PurgeKeys]);
        Ok(())
    }

    /// Waits until so many further keys are purged.
    pub(crate) fn await_key_purges(&mut self, count: usize) -> Result<(), String> {
        let key_count = |world: &Self| state(&world.load.recorder, |state| state.keys.len());
        let wanted = key_count(self) + count;

        self.until(|world| match key_count(world) >= wanted {
            true => Ok(()),
            false => Err("stuck: no purge of a key succeeds".into()),
        })
    }

    /// Runs what is left, judges the topic, and deletes it.
    pub(crate) fn audit_key_purges(&mut self) -> Result<(), String> {
        let recorder = self.load.recorder.clone();
        if recorder.get().key_purges.is_none() {
            return Ok(());
        }

        self.until(
            |world| match world.ask(async |client| work(client, &recorder).await)? {
                true => Err("stuck: jobs are left beside the purged keys".into()),
                false => Ok(()),
            },
        )?;
        let stored = self.until(|world| world.ask(stored_jobs))?;

        self.machines.iter().for_each(Machine::note_unanswered);
        judge(&mut recorder.get(), &stored);
        self.delete_topic(PURGED_KEYS)
    }
}

mod tests {
    use super::*;
    use crate::history::{ANSWERED, CRASH, Excuse, PROMOTION, UNANSWERED};

    const SECOND: Time = 1_000_000;
    const PLACE: Place = ((1, 0), 7);
    const PURGE: Span = Span(10 * SECOND, 11 * SECOND);

    /// The key 0 is purged, and the only job is confirmed at this second.
    fn with_job(key: usize, second: Time, delivered_at: Option<Time>) -> History {
        let job = KeyedJob {
            key,
            sent_at: second * SECOND,
            confirmed_at: Some(second * SECOND),
            committed: Some(PLACE),
            deliveries: Vec::from_iter(
                delivered_at.map(|second| (PLACE, Span(second * SECOND, second * SECOND))),
            ),
            is_ack_sent: false,
        };
        let purged = PurgedKey {
            reach: PURGE.1,
            success: Some(PURGE),
        };

        History {
            key_purges: Some(KeyPurges {
                topic_id: 1,
                jobs: vec![job],
                keys: vec![purged, PurgedKey::default()],
            }),
            ..History::default()
        }
    }

    fn violations(mut history: History) -> String {
        judge(&mut history, &[0]);
        history.violations.join("\n")
    }

    #[test]
    fn a_purge_excuses_only_the_loss_of_its_keys_earlier_jobs() {
        assert_eq!(violations(with_job(0, 5, None)), "");

        for (key, second) in [(0, 12), (1, 5), (2, 5)] {
            assert!(violations(with_job(key, second, None)).starts_with("lost"));
        }
    }

    #[test]
    fn only_a_move_without_its_source_excuses_the_return_of_a_purged_job() {
        assert_eq!(violations(with_job(0, 5, Some(9))), "");

        for (reason, is_excused) in [
            (CRASH, false),
            (ANSWERED, false),
            (UNANSWERED, true),
            (PROMOTION, true),
        ] {
            let mut history = with_job(0, 5, Some(20));
            history.excuses.push(Excuse {
                reason,
                key: PLACE.0,
                node: String::new(),
                acks: PURGE,
                event: 15 * SECOND,
            });

            assert_eq!(violations(history).starts_with("back"), !is_excused);
        }
    }
}
