//! A cluster of machines with its load, from the founding to the verdict.

use crate::extras::Extras;
use crate::history::{Counts, Id, Key, Recorder, now, say};
use crate::identity::StandIn;
use crate::load::{FULL, Job, LIGHT, Load, Running};
use crate::machine::Machine;
use crate::sandbox::sleep_ms;
use crate::setup::{self, Client, ORDERED, Options, PURGED, SEGMENT_BYTES, SQS_QUEUE, Topic};
use crate::steps::Steps;
use crate::support::PATIENCE;
use crate::upkeep::Action;
use crate::{access, check, deaths, disk, producer, sqs};
use narad_core::meta::Setting;
use narad_launch::network::Network;
use narad_wire::build_view;
use narad_wire::client::{Attach, Settings, TopicView};
use narad_wire::error::{ErrorCode, WireError};
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

pub(crate) struct World {
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Network,
    pub(crate) steps: Steps,
    pub(crate) load: Load,
    pub(crate) rng: StdRng,
    /// Episodes move a partition of this topic; else of any.
    pub(crate) aim: Option<&'static str>,
    /// Episodes move a partition to or from this host.
    pub(crate) party: Option<usize>,
    pub(crate) stand_in: Option<StandIn>,
    /// How many stand-ins have had a new id.
    pub(crate) newcomers: u32,
    jobs: Vec<Running>,
}

pub(crate) struct Verdict {
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<String>,
}

impl Verdict {
    pub(crate) fn assert_clean(&self) {
        let some = self
            .violations
            .chunk_by(|a, b| a.split(':').next() == b.split(':').next())
            .flat_map(|kind| kind.iter().take(8));
        some.for_each(|violation| eprintln!("VIOLATION {violation}"));
        assert_eq!(self.violations.len(), 0, "violations");
    }
}

impl World {
    pub(crate) fn new(dir: &Path, hosts: usize, seed: u64) -> Self {
        Self::with(dir, hosts, seed, &Options::light())
    }

    /// Ready, with a sealed segment in each partition. Once in a sandbox.
    pub(crate) fn with(dir: &Path, hosts: usize, seed: u64, options: &Options) -> Self {
        say(format_args!("{options:?}"));
        if options.users {
            access::require();
        }

        let disks = disk::mount_all((1..=hosts).map(|n| dir.join(format!("n{n}"))));
        let network = Network::try_new(hosts, seed).unwrap();
        let steps = Steps::default();
        let recorder = Recorder::default();
        let machines = disks
            .into_iter()
            .enumerate()
            .map(|(host, disk)| {
                Machine::new(
                    host,
                    hosts,
                    disk,
                    network.enter(host),
                    recorder.clone(),
                    steps.clone(),
                )
            })
            .collect();

        let mut world = Self {
            machines,
            network,
            steps,
            load: Load {
                recorder,
                topics: Vec::new(),
                pace: if options.is_light { LIGHT } else { FULL },
                hosts,
            },
            rng: StdRng::seed_from_u64(seed),
            aim: None,
            party: None,
            stand_in: None,
            newcomers: 0,
            jobs: Vec::new(),
        };

        if let Some(old) = &options.old_program {
            world.machines[0].program.clone_from(old);
        }
        world.heal().unwrap();
        if options.users {
            world.add_users().unwrap();
        }

        for topic in options.topics() {
            let view = world.until(|world| world.create(&topic)).unwrap();
            if let Some(parent) = world
                .load
                .topics
                .iter()
                .find(|topic| topic.name == view.parent)
            {
                world
                    .load
                    .recorder
                    .get()
                    .children
                    .insert(parent.id, view.id);
            }
            if view.name == SQS_QUEUE {
                world.load.recorder.get().sqs_topic = Some(view.id);
            }
            world.load.topics.push(view);
        }

        for key in world.keys().repeat(5) {
            world
                .until(|world| world.append(0, key, SEGMENT_BYTES / 4))
                .unwrap();
        }
        if options.users {
            world.start(&[Job::ChangeUsers]);
        }
        world
    }

    fn create(&self, topic: &Topic) -> Result<TopicView, String> {
        let name = topic.name;
        let partitions = topic.partitions;
        let settings = build_view!(Settings {
            retention_ms: topic.retention_ms,
            ..setup::topic_settings()
        });

        self.ask(async |client| {
            // An earlier attempt may have made it.
            if let Some(parent) = topic.parent {
                let attach = Attach {
                    parent: parent.into(),
                    ..Attach::default()
                };
                let _ = client
                    .create_child(name, partitions, &settings, &attach)
                    .await;
            } else if name == SQS_QUEUE {
                sqs::create(client).await;
                // A leap of the clocks would outrun the retention that SQS gives a queue.
                let changed = [Setting::RetentionMs, Setting::VisibilityMs];
                client.alter_topic(name, &settings, &changed).await?;
            } else {
                let mut settings = settings.clone();
                settings.ordered = name == ORDERED;
                settings.delete_acked = name == PURGED;
                let _ = client.create_topic(name, partitions, None, &settings).await;
            }
            client.describe_topic(name).await
        })
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.load
            .topics
            .iter()
            .flat_map(|topic| {
                topic
                    .partitions
                    .iter()
                    .map(|partition| (topic.id, partition.index))
            })
            .collect()
    }

    pub(crate) fn start(&mut self, jobs: &[Job]) {
        self.jobs.extend(
            jobs.iter()
                .map(|job| self.load.start(*job, self.rng.random())),
        );
    }

    pub(crate) fn ask<T>(
        &self,
        call: impl AsyncFnOnce(&Client) -> Result<T, WireError>,
    ) -> Result<T, String> {
        setup::block_on(async { call(&setup::patient(0..self.load.hosts)).await })
            .map_err(|error| format!("no answer: {error}"))
    }

    /// Repeats an order until every node has done its part.
    pub(crate) fn order(&mut self, action: Action) -> Result<(), String> {
        self.until(|world| world.ask(async |client| Ok(world.load.order(client, action).await))?)
    }

    /// Repeats the deletion until the topic is gone.
    pub(crate) fn delete_topic(&mut self, name: &str) -> Result<(), String> {
        self.until(|world| {
            world.ask(async |client| match client.delete_topic(name).await {
                Err(error) if error.code() != Some(ErrorCode::UnknownTopic) => Err(error),
                _ => Ok(()),
            })
        })
    }

    /// Sends one new plain record through this host.
    pub(crate) fn append(&self, host: usize, key: Key, bytes: usize) -> Result<Id, String> {
        let id = self.offer(host, key, bytes, Extras::default());
        let taken = self.load.recorder.get().sent[id].acknowledged.map(|_| id);
        taken.ok_or(format!("not served: {key:?} takes no record"))
    }

    /// One attempt with a new record; the history has its outcome.
    pub(crate) fn offer(&self, host: usize, key: Key, bytes: usize, extras: Extras) -> Id {
        let topic = self
            .load
            .topics
            .iter()
            .find(|topic| topic.id == key.0)
            .unwrap();
        let id = self.load.recorder.get().new_record(key.0, bytes);
        self.load.recorder.get().sent[id].extras = extras;
        self.load.recorder.get().sent[id].order_key = producer::order_key_in(topic, key.1);
        setup::block_on(async {
            producer::produce(
                &setup::worker([setup::addr(host)]),
                &self.load.recorder,
                topic,
                Some(key.1),
                &mut vec![id],
            )
            .await
        });
        id
    }

    /// Keeps the nodes running until `look` succeeds; else gives its last error.
    pub(crate) fn until<T>(
        &mut self,
        mut look: impl FnMut(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let began = Instant::now();
        loop {
            self.machines.iter_mut().for_each(Machine::start);
            match look(self) {
                Err(_) if began.elapsed() < PATIENCE => {
                    sleep_ms((began.elapsed().as_millis() as u64 / 4).clamp(100, 1_000))
                }
                result => return result,
            }
        }
    }

    pub(crate) fn cut_power(&mut self, hosts: Range<usize>) {
        let machines = &mut self.machines[hosts];
        let failing: Vec<_> = machines
            .iter()
            .map(|machine| machine.trouble.disk)
            .collect();
        // A light load seldom has anything unflushed: the cut comes in the middle of a flush.
        for machine in &*machines {
            machine
                .disk
                .set(disk::Health::Fading(self.rng.random_range(0..6)));
        }
        sleep_ms(400);
        machines.iter_mut().for_each(Machine::lose_power);
        for (machine, failing) in machines.iter_mut().zip(failing) {
            machine.reboot(&mut self.rng);
            // A power cut excuses no failed start.
            machine.trouble.disk = failing;
        }
    }

    /// Ends every fault, and waits until every node is ready.
    pub(crate) fn heal(&mut self) -> Result<(), String> {
        let newcomer = self.restore_addresses();
        self.network.heal();
        for machine in &mut self.machines {
            if machine.disk.is_dead() {
                machine.reboot(&mut self.rng);
            }
            machine.disk.heal();
            machine.set_clock(0);
            machine.signal(Signal::SIGCONT);
        }
        self.until(|world| world.machines.iter().try_for_each(Machine::ready))?;
        if let Some(id) = newcomer {
            self.forget_newcomer(&id)?;
        }
        self.machines.iter_mut().for_each(Machine::trouble_ends);
        self.load.recorder.get().healed.push(now());
        Ok(())
    }

    /// Lets the cluster come to rest, consumes what is left, and checks everything.
    pub(crate) fn finish(&mut self) -> Verdict {
        say("coming to rest");
        self.jobs.iter().for_each(Running::stop);
        self.jobs.clear();
        let audited = self.audit();
        self.machines.iter().for_each(Machine::note_unanswered);
        self.machines.iter().for_each(Machine::note_bugs);
        let mut history = std::mem::take(&mut *self.load.recorder.get());
        let logs = Vec::from_iter(self.machines.iter().map(Machine::log));
        deaths::note(&mut history, &logs);
        match audited {
            Ok(()) => check::check(&mut history),
            Err(why) => history.violations.push(why),
        }
        for machine in &self.machines {
            history.violations.extend(
                machine
                    .log()
                    .lines()
                    .filter(|line| line.contains("panicked"))
                    .map(|line| format!("panic: {}: {line}", machine.id())),
            );
        }
        Verdict {
            counts: history.counts,
            violations: history.violations,
        }
    }
}
