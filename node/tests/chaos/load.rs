//! Producers and consumers, who go on whatever happens and tell the recorder everything.

use crate::access;
use crate::history::{Ack, Delivered, Recorder, Span, Time, now};
use crate::producer::Producer;
use crate::setup::{self, Client};
use futures::future::join_all;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Lease, TopicView};
use narad_wire::error::WireError;
use rand::prelude::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

/// The shortest visibility that a topic ever has.
pub(crate) const VISIBILITY_MIN_MS: u32 = 1_000;
/// The lease of a slow job: longer than the job and most episodes together.
const SLOW_LEASE_MS: u32 = 20_000;
/// Longer than a restart on a busy machine.
const ACROSS_LEASE_MS: u32 = 90_000;
/// Tries to get a job past the other consumers, or an ack to an owner that is opening its logs.
const TRIES_MAX: usize = 20;
const RAN_OUT: &str = "its lease ran out";

/// A delivery's index in the history, and its lease.
type Held = (usize, Lease);

fn after_ms(at: Time, ms: u32) -> Time {
    at + Time::from(ms) * 1_000
}

pub(crate) async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Whatever else fails, no node may turn the load's user away.
pub(crate) fn noted<T>(recorder: &Recorder, result: Result<T, WireError>) -> Result<T, WireError> {
    result.inspect_err(|error| {
        if access::is_turned_away(error) {
            let violation = format!("turned away: at {}: {error}", now());
            recorder.get().violations.push(violation);
        }
    })
}

#[derive(Clone, Copy)]
pub(crate) enum Job {
    Produce,
    Consume,
    /// Consumers whose jobs take seconds, so that faults and moves meet leases.
    Hold,
    Operate,
    ChangeUsers,
}

impl Job {
    fn is_admin(self) -> bool {
        matches!(self, Self::Operate | Self::ChangeUsers)
    }
}

#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) recorder: Recorder,
    pub(crate) topics: Vec<TopicView>,
    pub(crate) hosts: usize,
}

/// A job on its thread, until this is dropped.
pub(crate) struct Running {
    go_on: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.go_on.store(false, Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

impl Load {
    pub(crate) fn start(&self, job: Job, seed: u64) -> Running {
        let go_on = Arc::new(AtomicBool::new(true));
        let (load, flag) = (self.clone(), go_on.clone());
        // Two a topic: one goes on while the other waits for a silent node.
        let clients = if job.is_admin() {
            1
        } else {
            2 * self.topics.len()
        };
        let thread = std::thread::spawn(move || {
            let mut rng = StdRng::seed_from_u64(seed);
            setup::block_on(join_all(
                load.topics
                    .iter()
                    .cycle()
                    .take(clients)
                    .map(|topic| load.work(job, topic, StdRng::from_rng(&mut rng), &flag)),
            ));
        });
        Running {
            go_on,
            thread: Some(thread),
        }
    }

    async fn work(&self, job: Job, topic: &TopicView, mut rng: StdRng, go_on: &AtomicBool) {
        let mut producer = Producer::new(&mut rng);
        while go_on.load(Relaxed) {
            // A slow job's ack goes through whichever node is there by then.
            let known = if matches!(job, Job::Hold) {
                self.hosts
            } else {
                1
            };
            let first = rng.random_range(0..self.hosts);
            let addrs = (first..first + known).map(|host| setup::addr(host % self.hosts));
            let client = if job.is_admin() {
                setup::client(addrs)
            } else {
                setup::worker(addrs)
            };
            while go_on.load(Relaxed) {
                let (lives, rest_ms) = match job {
                    Job::Produce => (
                        producer
                            .send(&client, &self.recorder, topic, &mut rng)
                            .await,
                        400,
                    ),
                    Job::Consume => (self.consume(&client, topic, &mut rng).await, 400),
                    Job::Hold => (self.hold(&client, topic, &mut rng).await, 10),
                    Job::Operate => (self.operate(&client, &mut rng).await.is_ok(), 2_500),
                    Job::ChangeUsers => (
                        access::change_users(&client, &self.recorder).await.is_ok(),
                        4_000,
                    ),
                };
                pause(rng.random_range(0..rest_ms)).await;
                if !lives || rng.random_ratio(1, 20) {
                    break;
                }
            }
        }
    }

    /// Leases records; a visibility of 0 is the topic's.
    async fn take(
        &self,
        client: &Client,
        topic: &TopicView,
        max_records: u32,
        visibility_ms: u32,
    ) -> Option<Vec<Held>> {
        let ask = ConsumeRequest {
            max_records,
            max_bytes: 1 << 20,
            wait_ms: 300,
            visibility_ms,
            local_only: false,
        };
        let began = now();
        let got = client.consume_once_full(&topic.name, ask).await;
        let (call, got) = (Span(began, now()), noted(&self.recorder, got).ok()?);
        let (mut held, mut history) = (Vec::new(), self.recorder.get());
        for one in got {
            let place = ((topic.id, one.lease.partition.0), one.lease.offset.0);
            if let Some(id) = history.identify(place, &one.record) {
                held.push((history.deliveries.len(), one.lease));
                history.deliveries.push(Delivered {
                    id,
                    place,
                    call,
                    free: (
                        after_ms(began, visibility_ms.max(VISIBILITY_MIN_MS)),
                        RAN_OUT,
                    ),
                });
            }
        }
        Some(held)
    }

    async fn hold(&self, client: &Client, topic: &TopicView, rng: &mut StdRng) -> bool {
        let Some(held) = self.take(client, topic, 10, SLOW_LEASE_MS).await else {
            return false;
        };
        if !held.is_empty() {
            pause(rng.random_range(2_000..6_000)).await;
            self.settle(client, topic, &held, Settle::Ack).await;
        }
        true
    }

    /// Leases jobs at every node, and acks them after `event`.
    pub(crate) fn hold_across(&self, event: impl FnOnce()) {
        let topic = &self.topics[0];
        let client = |host| setup::worker([setup::addr(host)]);
        let mut held = Vec::new();
        for host in 0..self.hosts {
            setup::block_on(async {
                let client = client(host);
                for _ in 0..TRIES_MAX {
                    let before = held.len();
                    held.extend(
                        self.take(&client, topic, 10, ACROSS_LEASE_MS)
                            .await
                            .into_iter()
                            .flatten(),
                    );
                    // This call also tells the node that the answer has arrived.
                    let view = client.describe_topic(&topic.name).await.unwrap();
                    let owner =
                        |(_, lease): &Held| &view.partitions[lease.partition.0 as usize].owner;
                    let here = client.info().await.unwrap().id;
                    if held[before..].iter().any(|one| *owner(one) == here) {
                        break;
                    }
                }
            });
        }
        event();
        setup::block_on(async {
            for _ in 0..TRIES_MAX {
                self.settle(&client(0), topic, &held, Settle::Ack).await;
                let history = self.recorder.get();
                held.retain(|(index, _)| {
                    let place = history.deliveries[*index].place;
                    !history
                        .acks
                        .iter()
                        .any(|ack| ack.confirmed && ack.place == place)
                });
                if held.is_empty() {
                    break;
                }
            }
        });
    }

    /// Takes a batch and settles it out of order, or dies with it.
    async fn consume(&self, client: &Client, topic: &TopicView, rng: &mut StdRng) -> bool {
        let Some(mut held) = self.take(client, topic, 200, 0).await else {
            return false;
        };
        held.shuffle(rng);
        for part in held.chunks(held.len().div_ceil(2).max(1)) {
            match rng.random_range(0..30) {
                0 => {
                    let mut history = self.recorder.get();
                    history.count("consumers: deaths", 1);
                    // The node may not have heard yet that the answer has arrived.
                    for (index, _) in &held {
                        let free = &mut history.deliveries[*index].free;
                        *free = (now(), "its consumer died").min(*free);
                    }
                    return false;
                }
                1 | 2 => {
                    self.settle(
                        client,
                        topic,
                        part,
                        Settle::Nack {
                            delay_ms: rng.random_range(0..500),
                        },
                    )
                    .await
                }
                3 | 4 => {
                    self.settle(
                        client,
                        topic,
                        part,
                        Settle::Extend {
                            visibility_ms: 3_000,
                        },
                    )
                    .await;
                    pause(rng.random_range(0..300)).await;
                    self.settle(client, topic, part, Settle::Ack).await;
                }
                _ => self.settle(client, topic, part, Settle::Ack).await,
            }
        }
        // The sooner a deletion is seen, the better its time is known.
        if (topic.settings.retention_ms > 0 || rng.random_ratio(1, 10))
            && let Ok(view) = client.describe_topic(&topic.name).await
        {
            note_frontiers(&self.recorder, &view);
        }
        true
    }

    async fn settle(&self, client: &Client, topic: &TopicView, held: &[Held], how: Settle) {
        let leases: Vec<_> = held.iter().map(|(.., lease)| *lease).collect();
        let began = now();
        let results = client.settle_once(&topic.name, &leases, how).await;
        let results = noted(&self.recorder, results).unwrap_or_default();
        let mut history = self.recorder.get();
        for (nth, &(index, _)) in held.iter().enumerate() {
            let confirmed = matches!(results.get(nth), Some(Ok(())));
            let one = &mut history.deliveries[index];
            let (id, place) = (one.id, one.place);
            let free = match how {
                Settle::Ack => one.free,
                Settle::Nack { delay_ms } => (after_ms(began, delay_ms), "given back"),
                Settle::Extend { visibility_ms } => (after_ms(began, visibility_ms), RAN_OUT),
            };
            one.free = if confirmed { free } else { free.min(one.free) };
            match how {
                Settle::Ack => history.acks.push(Ack {
                    id,
                    place,
                    call: Span(began, now()),
                    confirmed,
                }),
                Settle::Nack { .. } => history.count("consumers: nacks", confirmed.into()),
                Settle::Extend { .. } => history.count("consumers: extensions", confirmed.into()),
            }
        }
    }
}

/// Also notes where the logs of a topic with a retention begin.
pub(crate) fn note_frontiers(recorder: &Recorder, topic: &TopicView) {
    let mut history = recorder.get();
    for one in &topic.partitions {
        let key = (topic.id, one.index);
        history.frontiers.push((now(), (key, one.frontier)));
        if topic.settings.retention_ms > 0 {
            history.starts.entry((key, one.start)).or_insert_with(now);
        }
    }
}
