//! Producers and consumers, who go on whatever happens and tell the recorder everything.

use crate::extras::DELAY_MAX_MS;
use crate::history::{Ack, Delivered, Recorder, Span, Time, now};
use crate::producer::Producer;
use crate::redeliveries::ROUNDING_US;
use crate::setup::{self, Client, SQS_QUEUE};
use crate::support::wait_for;
use crate::{access, job_control, sqs};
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
/// Longer than a restart on a busy machine.
const ACROSS_LEASE_MS: u32 = 90_000;
const RAN_OUT: &str = "its lease ran out";

/// How hard the load works, and for how long the end of a test may have to wait for it.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// The longest rest between two calls of a producer or a consumer.
    rest_ms: u32,
    /// The same for a consumer of slow jobs.
    slow_rest_ms: u32,
    /// The lease of a slow job: longer than the job and most episodes together.
    slow_lease_ms: u32,
    delay_max_ms: u64,
}

pub(crate) const FULL: Pace = Pace {
    rest_ms: 400,
    slow_rest_ms: 10,
    slow_lease_ms: 20_000,
    delay_max_ms: DELAY_MAX_MS,
};
pub(crate) const LIGHT: Pace = Pace {
    rest_ms: 1_600,
    slow_rest_ms: 1_600,
    slow_lease_ms: 10_000,
    delay_max_ms: 3_000,
};

/// A delivery's index in the history, its lease, and its receipt handle if SQS gave it.
type Held = (usize, Lease, String);

fn after_ms(at: Time, ms: u32) -> Time {
    at + Time::from(ms) * 1_000
}

pub(crate) async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// A pause that ends with the job.
async fn rest(ms: u32, go_on: &AtomicBool) {
    let end = after_ms(now(), ms);
    while go_on.load(Relaxed) && now() < end {
        pause(end.saturating_sub(now()).div_ceil(1_000).min(200)).await;
    }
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
    PurgeOrPause,
    TouchWaiting,
    TouchKeys,
    PurgeKeys,
}

impl Job {
    fn is_admin(self) -> bool {
        matches!(
            self,
            Self::Operate
                | Self::ChangeUsers
                | Self::PurgeOrPause
                | Self::TouchWaiting
                | Self::TouchKeys
                | Self::PurgeKeys
        )
    }
}

#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) recorder: Recorder,
    pub(crate) topics: Vec<TopicView>,
    pub(crate) hosts: usize,
    pub(crate) pace: Pace,
}

/// A job on its thread, until this is dropped.
pub(crate) struct Running {
    go_on: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Running {
    /// Does not wait, so that several jobs can end side by side.
    pub(crate) fn stop(&self) {
        self.go_on.store(false, Relaxed);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
        let thread = self.thread.take().unwrap();
        wait_for("a job of the load ends", || {
            thread.is_finished().then_some(())
        });
        thread.join().unwrap();
    }
}

impl Load {
    pub(crate) fn start(&self, job: Job, seed: u64) -> Running {
        let go_on = Arc::new(AtomicBool::new(true));
        let load = self.clone();
        let flag = go_on.clone();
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
        let mut producer = Producer::new(self.pace.delay_max_ms, &mut rng);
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
                        self.pace.rest_ms,
                    ),
                    Job::Consume => (
                        self.consume(&client, topic, &mut rng).await,
                        self.pace.rest_ms,
                    ),
                    Job::Hold => (
                        self.hold(&client, topic, &mut rng, go_on).await,
                        self.pace.slow_rest_ms,
                    ),
                    Job::Operate => (self.operate(&client, &mut rng).await.is_ok(), 2_500),
                    Job::PurgeOrPause => (self.purge_or_pause(&client, &mut rng).await, 10_000),
                    Job::TouchWaiting => (
                        job_control::touch(&client, &self.recorder, &mut rng)
                            .await
                            .is_ok(),
                        1_000,
                    ),
                    Job::TouchKeys => (
                        crate::keys::touch(&client, &self.recorder, &mut rng)
                            .await
                            .is_ok(),
                        100,
                    ),
                    Job::PurgeKeys => (
                        crate::key_purges::touch(&client, &self.recorder, &mut rng)
                            .await
                            .is_ok(),
                        100,
                    ),
                    Job::ChangeUsers => (
                        access::change_users(&client, &self.recorder).await.is_ok(),
                        4_000,
                    ),
                };

                rest(rng.random_range(0..rest_ms), go_on).await;
                if !lives || rng.random_ratio(1, 20) {
                    break;
                }
            }
        }
    }

    /// Leases records; a visibility of 0 is the topic's.
    pub(crate) async fn take(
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
        let got = if topic.name == SQS_QUEUE {
            sqs::receive(client, topic.id, visibility_ms).await?
        } else {
            let got = client.consume_once(&topic.name, ask).await;
            let got = noted(&self.recorder, got).ok()?.into_iter();
            got.map(|delivery| (delivery.record, delivery.lease, String::new()))
                .collect()
        };
        let call = Span(began, now());

        let mut held = Vec::new();
        let mut history = self.recorder.get();
        for (record, lease, handle) in got {
            let place = ((topic.id, lease.partition.0), lease.offset.0);
            if let Some(id) = history.identify(place, &record) {
                held.push((history.deliveries.len(), lease, handle));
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

    async fn hold(
        &self,
        client: &Client,
        topic: &TopicView,
        rng: &mut StdRng,
        go_on: &AtomicBool,
    ) -> bool {
        let Some(held) = self.take(client, topic, 10, self.pace.slow_lease_ms).await else {
            return false;
        };
        if !held.is_empty() {
            rest(rng.random_range(2_000..6_000), go_on).await;
            self.settle(client, topic, &held, Settle::Ack).await;
        }
        true
    }

    /// Leases jobs at every node, and acks them after `event`.
    pub(crate) fn hold_across(&self, event: impl FnOnce()) {
        let topic = &self.topics[0];
        let client = |host| setup::patient([host]);
        let mut held = Vec::new();
        for host in 0..self.hosts {
            let mut take_one = async || {
                let client = client(host);
                held.extend(self.take(&client, topic, 10, ACROSS_LEASE_MS).await?);

                // This call also tells the node that the answer has arrived.
                let view = client.describe_topic(&topic.name).await.unwrap();
                let here = client.info().await.unwrap().id;
                let is_here = |(_, lease, _): &Held| {
                    view.partitions[lease.partition.0 as usize].owner == here
                };
                let owns_none = view
                    .partitions
                    .iter()
                    .all(|partition| partition.owner != here);
                (owns_none || held.iter().any(is_here)).then_some(())
            };

            wait_for(
                "a job is held at each owner",
                || setup::block_on(take_one()),
            );
        }

        event();
        wait_for("the held jobs are acked", || {
            setup::block_on(async { self.settle(&client(0), topic, &held, Settle::Ack).await });
            // An ack whose answer was lost is never confirmed, so the frontiers tell.
            let view =
                setup::block_on(async { client(0).describe_topic(&topic.name).await }).ok()?;

            let history = self.recorder.get();
            held.retain(|(index, lease, _)| {
                let place = history.deliveries[*index].place;
                view.partitions[lease.partition.0 as usize].frontier <= place.1
                    && !history
                        .acks
                        .iter()
                        .any(|ack| ack.confirmed && ack.place == place)
            });
            held.is_empty().then_some(())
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
                    for (index, ..) in &held {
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
        let is_sqs = topic.name == SQS_QUEUE;
        let began = now();
        // Half of the nacks are postpones.
        let postpone_ms = match how {
            Settle::Nack { delay_ms } if !is_sqs && delay_ms % 2 == 0 => Some(delay_ms),
            _ => None,
        };

        let results = if is_sqs {
            sqs::settle(client, held.iter().map(|(.., handle)| handle), how).await
        } else {
            let leases: Vec<_> = held.iter().map(|(_, lease, _)| *lease).collect();
            let results = match postpone_ms {
                Some(delay_ms) => client.postpone(&topic.name, &leases, delay_ms).await,
                None => client.settle_once(&topic.name, &leases, how).await,
            };
            let results = noted(&self.recorder, results).unwrap_or_default();
            results.iter().map(Result::is_ok).collect()
        };

        let mut history = self.recorder.get();
        for (nth, &(index, ..)) in held.iter().enumerate() {
            let delivery = &mut history.deliveries[index];
            let id = delivery.id;
            let place = delivery.place;
            let sqs_receive = is_sqs.then_some(delivery.call);
            // SQS confirms a delete with an outdated handle too, and does nothing.
            let may_be_outdated = is_sqs && delivery.free.0 <= now() + ROUNDING_US;
            let confirmed = results.get(nth) == Some(&true) && !may_be_outdated;

            let free = match how {
                Settle::Ack => delivery.free,
                Settle::Nack { delay_ms } => (after_ms(began, delay_ms), "given back"),
                Settle::Extend { visibility_ms } => (after_ms(began, visibility_ms), RAN_OUT),
            };
            delivery.free = if confirmed {
                free
            } else {
                free.min(delivery.free)
            };

            if is_sqs && matches!(how, Settle::Ack) {
                history.count(sqs::DELETED, confirmed.into());
            }
            match how {
                Settle::Ack => history.acks.push(Ack {
                    id,
                    place,
                    call: Span(began, now()),
                    confirmed,
                    sqs_receive,
                }),
                _ if postpone_ms.is_some() => {
                    history.count("consumers: postpones", confirmed.into())
                }
                Settle::Nack { .. } => history.count("consumers: nacks", confirmed.into()),
                Settle::Extend { .. } => history.count("consumers: extensions", confirmed.into()),
            }
        }
    }
}

/// Also notes where the logs of a topic that deletes records begin.
pub(crate) fn note_frontiers(recorder: &Recorder, topic: &TopicView) {
    let mut history = recorder.get();
    for partition in &topic.partitions {
        let key = (topic.id, partition.index);
        history.frontiers.push((now(), (key, partition.frontier)));
        if topic.settings.delete_acked {
            history.trims.push((now(), (key, partition.start)));
        }
        if topic.settings.retention_ms > 0 {
            history
                .starts
                .entry((key, partition.start))
                .or_insert_with(now);
        }
    }
}
