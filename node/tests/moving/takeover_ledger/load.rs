//! The producers and workers of one round, who write down what they send and get.
//!
//! A key has one producer, who sends its next id only when the last is confirmed. Workers hold the
//! jobs of some keys until the producers stop. So a move always meets leases, ids of unfinished
//! jobs, and in the ordered topic a backlog behind leased keys.

use super::ledger::{Answer, Entry, Job, Ledger};
use crate::client::{ask, with_client};
use crate::support::wait_for;
use futures::future::{join, join_all};
use glommio::timer::sleep;
use narad_wire::client::calls::Settle;
use narad_wire::client::{Client, Lease, Produced, Record, Stored};
use narad_wire::error::{ErrorCode, WireError};
use rand::prelude::{Rng, SeedableRng, StdRng};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

/// Each call has a fresh id for each key of its producer.
const KEYS_PER_PRODUCER: usize = 3;
/// The repeats of a call are among so many of the latest ids: most probably of held jobs, of jobs
/// that the move has just copied, and of any earlier round.
const REPEATS_AMONG: [usize; 4] = [10, 10, 300, usize::MAX];
/// Between two calls; it leaves the processors to the nodes.
const PAUSE: Duration = Duration::from_millis(60);
/// The held jobs lie scattered, and each takes a read of its own, so a poll asks for few.
const POLL_RECORDS: u32 = 20;
const POLL_MS: u32 = 1_000;
/// The repeats that each topic must drop before a move, and again after it.
const DROPPED_REPEATS: usize = 10;

/// A topic's ledger, which the load and the test share.
#[derive(Clone)]
pub(super) struct Topic(Arc<Mutex<Ledger>>);

impl Topic {
    pub(super) fn new(ledger: Ledger) -> Self {
        Self(Arc::new(Mutex::new(ledger)))
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap()
    }
}

/// A record's value is the number of the send, so every repeat can be told from its original.
pub(super) fn entry_of(offset: u64, record: &Record) -> Entry {
    let value = record.value.as_slice().try_into();
    Entry {
        offset,
        send: usize::from_le_bytes(value.expect("a value that was sent")),
        is_salvaged: record.extras.header("narad.salvaged").is_some(),
    }
}

#[derive(Default)]
struct Flags {
    should_stop_producing: AtomicBool,
    has_stopped_producing: AtomicBool,
    should_stop: AtomicBool,
}

pub(super) struct Load {
    topics: Vec<Topic>,
    flags: Arc<Flags>,
    thread: JoinHandle<()>,
}

impl Load {
    /// Each node is the first choice of one producer and one worker of each topic.
    pub(super) fn start(addrs: Vec<String>, topics: &[Topic], seed: u64) -> Self {
        let flags = Arc::new(Flags::default());
        let shared = flags.clone();
        let loaded = topics.to_vec();
        let nodes = addrs.clone();

        let run = async move |_| {
            let clients = Vec::from_iter((0..nodes.len()).map(|first| {
                let mut order = nodes.clone();
                order.rotate_left(first);
                Client::new(order)
            }));
            let mut seeds = StdRng::seed_from_u64(seed);
            let mut producers = Vec::new();
            let mut workers = Vec::new();
            for topic in &loaded {
                for (producer, client) in clients.iter().enumerate() {
                    let rng = StdRng::from_rng(&mut seeds);
                    producers.push(produce(client, topic, producer, rng, &shared));
                    workers.push(work(client, topic, &shared));
                }
            }

            let producing = async {
                join_all(producers).await;
                shared.has_stopped_producing.store(true, Ordering::SeqCst);
            };
            join(producing, join_all(workers)).await;
            join_all(clients.iter().map(Client::close)).await;
        };
        let thread = std::thread::spawn(move || with_client(addrs, run));
        Self {
            topics: topics.to_vec(),
            flags,
            thread,
        }
    }

    /// Waits until each topic has dropped further repeats, which only an owner with its ids can do.
    pub(super) fn wait_for_dropped_repeats(&self) {
        let dropped = |topic: &Topic| topic.ledger().dropped_repeats;
        let before = Vec::from_iter(self.topics.iter().map(dropped));
        for (topic, before) in self.topics.iter().zip(before) {
            let condition = format!("{} drops repeats", topic.ledger().kind.topic());
            self.wait_until(&condition, || dropped(topic) >= before + DROPPED_REPEATS);
        }
    }

    /// Returns when every id is confirmed. The workers then finish what they have held.
    pub(super) fn stop_producing(&self) {
        let flags = &self.flags;
        flags.should_stop_producing.store(true, Ordering::SeqCst);
        self.wait_until("the producers stop", || {
            flags.has_stopped_producing.load(Ordering::SeqCst)
        });
    }

    fn wait_until(&self, condition: &str, is_so: impl Fn() -> bool) {
        wait_for(condition, || {
            assert!(!self.thread.is_finished(), "the load has failed");
            is_so().then_some(())
        });
    }

    pub(super) fn stop(self) {
        self.flags.should_stop.store(true, Ordering::SeqCst);
        self.thread.join().expect("the load goes through");
    }
}

async fn produce(client: &Client, topic: &Topic, producer: usize, mut rng: StdRng, flags: &Flags) {
    while !flags.should_stop_producing.load(Ordering::SeqCst) {
        let keys = producer * KEYS_PER_PRODUCER..(producer + 1) * KEYS_PER_PRODUCER;
        let mut jobs = Vec::from_iter(keys.map(|key| topic.ledger().fresh_job(key)));
        for latest in REPEATS_AMONG {
            let confirmed = &topic.ledger().confirmed;
            if !confirmed.is_empty() {
                let first = confirmed.len().saturating_sub(latest);
                jobs.push(confirmed[rng.random_range(first..confirmed.len())]);
            }
        }

        while !jobs.is_empty() {
            jobs = send(client, topic, jobs).await;
            sleep(PAUSE).await;
        }
    }
}

/// Makes one call, and returns the jobs that it has not confirmed.
async fn send(client: &Client, topic: &Topic, jobs: Vec<Job>) -> Vec<Job> {
    let name = topic.ledger().kind.topic();
    let sends = Vec::from_iter(jobs.iter().map(|job| topic.ledger().begin_send(*job)));
    let records = Vec::from_iter(jobs.iter().zip(&sends).map(|(job, send)| {
        let record = Record::new(send.to_le_bytes()).key(job.key.to_string());
        record.dedup_id(job.id.to_string())
    }));

    let results = match client.produce_once(name, &records, None).await {
        Ok(results) => results,
        Err(error) => {
            assert_passing(name, &error);
            return jobs;
        }
    };

    let mut unconfirmed = Vec::new();
    for ((job, send), result) in jobs.into_iter().zip(sends).zip(results) {
        match result.map_err(WireError::from) {
            Ok(stored) => topic.ledger().confirm(send, answer_of(stored)),
            Err(error) => {
                assert_passing(name, &error);
                unconfirmed.push(job);
            }
        }
    }
    unconfirmed
}

/// An ordered topic refuses jobs while its owner is dead. Every other error must be transient.
#[track_caller]
fn assert_passing(topic: &str, error: &WireError) {
    let is_dead = error.code() == Some(ErrorCode::Dead);
    assert!(error.is_transient() || is_dead, "{topic}: {error}");
}

fn answer_of(stored: Stored) -> Answer {
    match stored.place {
        Produced::Accepted => Answer::Accepted,
        Produced::Committed { offset, .. } if stored.is_duplicate => Answer::Dropped(offset.0),
        Produced::Committed { offset, .. } => Answer::Stored(offset.0),
    }
}

async fn work(client: &Client, topic: &Topic, flags: &Flags) {
    let name = topic.ledger().kind.topic();
    let mut held: Vec<(Entry, Lease)> = Vec::new();
    while !flags.should_stop.load(Ordering::SeqCst) {
        let asked = topic.ledger().tick();
        let deliveries = match client.consume_once(name, ask(POLL_RECORDS, POLL_MS)).await {
            Ok(deliveries) => deliveries,
            Err(error) => {
                assert_passing(name, &error);
                sleep(PAUSE).await;
                continue;
            }
        };

        let mut done = Vec::new();
        for delivery in deliveries {
            let entry = entry_of(delivery.lease.offset.0, &delivery.record);
            let job = topic.ledger().deliver(entry, asked);
            match job.key % KEYS_PER_PRODUCER {
                0 => held.push((entry, delivery.lease)),
                _ => done.push((entry, delivery.lease)),
            }
        }
        if flags.has_stopped_producing.load(Ordering::SeqCst) {
            done.append(&mut held);
        }

        for part in done.chunks(1_000) {
            ack(client, topic, part).await;
        }
    }
}

/// A job whose ack fails comes again.
async fn ack(client: &Client, topic: &Topic, done: &[(Entry, Lease)]) {
    let name = topic.ledger().kind.topic();
    let leases = Vec::from_iter(done.iter().map(|(_, lease)| *lease));
    for (entry, _) in done {
        topic.ledger().begin_ack(*entry);
    }

    let results = client.settle_once(name, &leases, Settle::Ack).await;
    for ((entry, _), result) in done.iter().zip(results.unwrap_or_default()) {
        if result.is_ok() {
            topic.ledger().confirm_ack(*entry);
        }
    }
}
