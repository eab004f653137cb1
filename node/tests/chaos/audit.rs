//! The state in which a healed cluster must come to rest: one serving owner a partition, nothing
//! left over, every file known.

use crate::disk::{list, name};
use crate::load::{FULL, Job, note_frontiers};
use crate::machine::key_of;
use crate::upkeep::Action;
use crate::world::World;
use crate::{access, setup};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::build_view;
use narad_wire::client::{PartitionView, TopicView};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation()) }
}

fn at_rest(partition: &PartitionView) -> Result<(), String> {
    ensure(partition.known && partition.failure.is_empty(), || {
        format!("not served: {partition:?}")
    })?;
    ensure(
        partition.target.is_empty() && partition.handoff_id == 0,
        || format!("move left over: {partition:?}"),
    )?;
    ensure(partition.backlog.in_flight == 0, || {
        format!("lease left over: {partition:?}")
    })?;
    ensure(partition.frontier == partition.hwm, || {
        format!("not consumed: {partition:?}")
    })
}

/// Whether a node at rest may have this, by the parts of its path.
fn known(path: &[&str]) -> bool {
    match path {
        ["LOCK" | "node.json" | "start.json" | "clock.json"]
        | [
            "raft" | "partitions" | "shards" | "staging" | "aside" | "rescued" | "deleting"
            | "moves",
        ]
        | [
            "raft",
            "identity" | "vote" | "spare" | "committed" | "purged" | "snapshot",
        ]
        | ["partitions" | "shards", _]
        | [
            "partitions",
            _,
            "meta" | "segments.list" | "acked" | "staged.json" | "deliveries.0" | "deliveries.1",
        ]
        | ["partitions", _, "salvage.json"]
        | ["shards", _, "wal" | "scrub.json"]
        | [
            "shards",
            _,
            "wal",
            "meta" | "segments.list" | "identity" | "rerouted" | "deliveries.0" | "deliveries.1",
        ] => true,
        ["raft", file] | ["partitions", _, file] | ["shards", _, "wal", file] => {
            file.ends_with(".seg")
        }
        _ => false,
    }
}

fn only_known(dir: &Path, parts: &[&str], flipped: bool) -> Result<(), String> {
    list(dir)
        .iter()
        .filter(|path| !(flipped && name(path) == "damaged"))
        .try_for_each(|path| {
            let parts = [parts, &[name(path)]].concat();
            ensure(known(&parts), || {
                format!("file left over: {}", path.display())
            })?;
            only_known(path, &parts, flipped)
        })
}

impl World {
    /// Notes violations. An error: the history is not whole, so it cannot be checked.
    pub(crate) fn audit(&mut self) -> Result<(), String> {
        // A key's records come one at a time, so each rest prolongs the end.
        self.load.pace = FULL;
        let consumers = self.load.start(Job::Consume, 0);
        self.until(|world| {
            world.ask(async |client| {
                for member in client
                    .members()
                    .await?
                    .members
                    .iter()
                    .filter(|member| member.draining)
                {
                    client.decommission(&member.id, true, false).await?;
                }
                client.pause_rebalance(Some(true)).await
            })
        })?;

        if self
            .load
            .topics
            .iter()
            .any(|topic| topic.name == setup::PURGED)
        {
            self.order(Action::Resume)?;
        }
        self.audit_schedule()?;
        self.audit_keyed_jobs()?;
        self.audit_key_purges()?;
        self.audit_waiting_jobs()?;

        if access::tls().is_some() {
            let recorder = self.load.recorder.clone();
            self.until(|world| {
                world.ask(async |client| access::change_users(client, &recorder).await)
            })?;
            let logins = self.until(|world| world.logins());
            recorder.get().violations.extend(logins.err());
        }

        // With them, "all consumed" shows that each partition takes records and gives them out.
        for key in self.keys() {
            self.until(|world| world.append(0, key, 0))?;
        }

        let files = self.until(|world| {
            world.age_staging();
            world.files()
        });
        self.load.recorder.get().violations.extend(files.err());

        // Twice: what waits in a WAL is told with a delay.
        self.until(|world| {
            world.rest()?;
            crate::sandbox::sleep_ms(1_000);
            world.rest()
        })?;
        drop(consumers);

        self.until(|world| world.read_logs())?;

        self.machines
            .iter_mut()
            .for_each(crate::machine::Machine::kill);
        let verified = self.verify();
        self.load.recorder.get().violations.extend(verified.err());
        Ok(())
    }

    /// Staged bytes are kept for five minutes, in case their move comes again.
    fn age_staging(&self) {
        for path in self.machines.iter().flat_map(|machine| {
            ["staging", "aside"]
                .map(|dir| list(&machine.data().join(dir)))
                .concat()
        }) {
            let _ = File::open(path)
                .and_then(|dir| dir.set_modified(SystemTime::now() - Duration::from_secs(600)));
        }
    }

    /// The topics, if all nodes name the same owners.
    fn agreed(&self) -> Result<Vec<TopicView>, String> {
        let view = |host| {
            setup::block_on(async { setup::patient([host]).describe_topics().await })
                .map_err(|error| format!("no answer: {error}"))
        };
        let mut views = (0..self.load.hosts)
            .map(view)
            .collect::<Result<Vec<_>, _>>()?;
        same_owners(&views)?;
        Ok(views.remove(0))
    }

    pub(crate) fn rest(&self) -> Result<(), String> {
        let (view, moves) =
            self.ask(async |client| Ok((client.members().await?, client.moves().await?.moves)))?;
        ensure(moves.is_empty(), || format!("move left over: {moves:?}"))?;
        for member in &view.members {
            ensure(
                member.status == "alive" && member.undispatched == Some(0),
                || format!("not dispatched: {member:?}"),
            )?;
        }

        self.agreed()?
            .iter()
            .filter(|topic| topic.name != setup::SCRATCH)
            .try_for_each(|topic| {
                note_frontiers(&self.load.recorder, topic);
                topic.partitions.iter().try_for_each(at_rest)?;
                ensure(
                    topic.children.iter().all(|child| child.lag_records == 0),
                    || format!("child behind: {:?}", topic.children),
                )?;
                let is_empty = topic
                    .partitions
                    .iter()
                    .all(|partition| partition.start == partition.hwm);
                ensure(is_empty || !topic.settings.delete_acked, || {
                    format!("acked and not deleted: {:?}", topic.partitions)
                })?;
                let has_expired = topic.partitions.iter().all(|partition| partition.start > 0);
                ensure(has_expired || topic.settings.retention_ms == 0, || {
                    format!("nothing expired: {:?}", topic.partitions)
                })
            })
    }

    pub(crate) fn files(&self) -> Result<(), String> {
        let topics = self.agreed()?;
        let flipped = self.flipped();
        for machine in &self.machines {
            only_known(&machine.data(), &[], flipped)?;
            for copy in list(&machine.data().join("partitions")) {
                let owned = topics.iter().any(|topic| {
                    topic.partitions.iter().any(|partition| {
                        partition.owner == machine.id()
                            && name(&copy)
                                == format!(
                                    "t{}-p{}-e{}",
                                    topic.id, partition.index, partition.epoch
                                )
                    })
                });
                ensure(owned, || format!("copy left over: {}", copy.display()))?;
            }
        }
        Ok(())
    }

    fn flipped(&self) -> bool {
        let history = self.load.recorder.get();
        !history.destroyed.is_empty() || !history.holes.is_empty()
    }

    fn read_logs(&self) -> Result<(), String> {
        let moves = self.ask(async |client| {
            let mut moves = 0;
            for topic in &self.load.topics {
                for (partition, first) in client
                    .describe_topic(&topic.name)
                    .await?
                    .partitions
                    .iter()
                    .zip(&topic.partitions)
                {
                    moves += partition.epoch - first.epoch;
                    let mut replay = client.replay(
                        &topic.name,
                        PartitionIndex(partition.index),
                        Offset(0),
                        Some(Offset(partition.hwm)),
                    );
                    while let Some(batch) = crate::next_kept(&mut replay).await? {
                        let mut history = self.load.recorder.get();
                        for got in batch.records {
                            let place = ((topic.id, partition.index), got.offset.0);
                            if let Some(id) = history.identify(place, &got.record) {
                                history.stored.insert(place, id);
                            }
                        }
                    }
                }
                // Retention goes on meanwhile.
                note_frontiers(
                    &self.load.recorder,
                    &client.describe_topic(&topic.name).await?,
                );
            }
            Ok(moves)
        })?;

        self.load.recorder.get().count("moves: completed", moves);
        Ok(())
    }

    /// Every checksum holds, but in logs that the test has damaged.
    pub(crate) fn verify(&self) -> Result<(), String> {
        for machine in &self.machines {
            for log in narad_storage::offline::verify(&machine.data())
                .map_err(|error| format!("damage: {error}"))?
                .logs
            {
                let flipped = match key_of(&log.path) {
                    Some(key) => self
                        .load
                        .recorder
                        .get()
                        .holes
                        .iter()
                        .any(|hole| hole.0 == key),
                    None => self.flipped(),
                };
                ensure(flipped || log.problems.is_empty(), || {
                    format!("damage: {log:?}")
                })?;
            }
        }
        Ok(())
    }
}

fn same_owners(views: &[Vec<TopicView>]) -> Result<(), String> {
    let owners: Vec<Vec<_>> = views
        .iter()
        .map(|view| {
            view.iter()
                .flat_map(|topic| &topic.partitions)
                .map(|partition| (&partition.owner, partition.epoch))
                .collect()
        })
        .collect();
    ensure(owners.iter().all(|owner| *owner == owners[0]), || {
        format!("two owners: {owners:?}")
    })
}

#[test]
fn what_is_not_at_rest_is_named() {
    let good = PartitionView {
        known: true,
        ..PartitionView::default()
    };
    let changed = |change: fn(&mut PartitionView)| {
        let mut partition = good.clone();
        change(&mut partition);
        partition
    };

    assert_eq!(at_rest(&good), Ok(()));
    for (partition, kind) in [
        (changed(|partition| partition.known = false), "not served"),
        (changed(|partition| partition.target = "n2".into()), "move"),
        (changed(|partition| partition.handoff_id = 1), "move"),
        (
            changed(|partition| partition.backlog.in_flight = 1),
            "lease",
        ),
        (changed(|partition| partition.hwm = 1), "not consumed"),
    ] {
        assert!(at_rest(&partition).unwrap_err().starts_with(kind));
    }

    let views = [changed(|partition| partition.owner = "n2".into()), good].map(|partition| {
        vec![build_view!(TopicView {
            partitions: vec![partition],
        })]
    });
    assert!(same_owners(&views).is_err());
}
