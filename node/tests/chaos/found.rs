//! What chaos has found, each as its smallest case. Those of the storage library are among its own
//! tests.

use crate::cases::{play_all, without_planner};
use crate::damage::{flip_at, segments};
use crate::disk::Health;
use crate::history::{Key, Span, now};
use crate::load::Job;
use crate::machine::Machine;
use crate::plan::{Fault, Role};
use crate::sandbox::{sandboxed, sleep_ms};
use crate::setup;
use crate::support::{PATIENCE, wait_for};
use crate::world::World;
use narad_core::ids::PartitionIndex;
use narad_launch::network::Link;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::convert::Record;
use nix::sys::signal::Signal;

/// A client of the first host that outlasts a slow disk.
fn patient() -> setup::Client {
    setup::with_deadline(&setup::client([setup::addr(0)]), PATIENCE)
}

fn refuse_writes(machine: &mut Machine) {
    machine.trouble_begins();
    machine.trouble.disk = true;
    machine.disk.set(Health::RefusesData);
}

/// Appends at the first host, whose disk refuses writes, until it has opened the log once more.
fn reopen(world: &World, key: Key) {
    let opened = format!("log opened copy=t{}/{}@", key.0, key.1);
    let before = world.machines[0].log().matches(&opened).count();

    wait_for("the log is opened again", || {
        let _ = world.append(0, key, 0);
        (world.machines[0].log().matches(&opened).count() > before).then_some(())
    });
}

#[test]
fn a_voter_with_damaged_raft_files_comes_back_as_its_error_says() {
    sandboxed(|dir| {
        let mut world = without_planner(dir, 3);
        let raft = world.machines[0].data().join("raft");

        // Enough entries for a snapshot.
        world
            .until(|world| {
                for _ in 0..16 {
                    world.ask(async |client| {
                        client
                            .throttle(Some(rand::random_range(1 << 30..1 << 31)))
                            .await
                    })?;
                }
                raft.join("snapshot")
                    .metadata()
                    .map_err(|error| error.to_string())
            })
            .unwrap();

        for (host, places) in [&[100][..], &[100], &[100, 4_196]].into_iter().enumerate() {
            world
                .until(|world| {
                    let members = world.ask(async |client| client.members().await)?.members;
                    members
                        .iter()
                        .all(|member| member.role == "voter" || member.role == "leader")
                        .then_some(())
                        .ok_or("not all vote".into())
                })
                .unwrap();

            let machine = &mut world.machines[host];
            machine.kill();
            machine.trouble.raft = true;
            let raft = machine.data().join("raft");
            let file = &[
                raft.join("snapshot"),
                segments(&raft).remove(0),
                raft.join("vote"),
            ][host];
            for at in places {
                flip_at(file, *at, 0, &world.load.recorder).unwrap();
            }

            world.heal().unwrap();
        }

        let verdict = world.finish();
        verdict.assert_clean();
        assert_eq!(verdict.counts["nodes: refused damaged Raft files"], 3);
    });
}

#[test]
fn what_a_killed_start_left_is_removed() {
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        world.machines[0].kill();
        for name in [".probe-1-2", ".bulk-probe-1", "node.json.new"] {
            std::fs::write(world.machines[0].data().join(name), "").unwrap();
        }
        world.until(|world| world.files()).unwrap();
    });
}

#[test]
fn a_target_that_dies_after_the_flip_leaves_no_file_of_the_move() {
    sandboxed(|dir| {
        let mut world = without_planner(dir, 2);
        play_all(&mut world, &[("close", 0, &[(Fault::Kill, Role::Target)])]);
        world.until(|world| world.files()).unwrap();
    });
}

#[test]
fn a_node_that_is_removed_before_it_has_caught_up_ends() {
    sandboxed(|dir| {
        let mut world = without_planner(dir, 4);
        let id = world.machines[3].id();
        world.load.recorder.get().dismissed.insert(id.clone());
        let life = |world: &World| {
            let view = world.ask(async |client| client.members().await).ok()?;
            Some(
                view.members
                    .iter()
                    .find(|member| member.id == id)?
                    .incarnation,
            )
        };
        let before = wait_for("it is a member", || life(&world));

        world.machines[3].kill();
        // With a log as long as the others' it could become the leader.
        wait_for("it is declared dead", || {
            let view = world.ask(async |client| client.members().await).ok()?;
            view.members
                .iter()
                .any(|member| member.id == id && member.status == "dead")
                .then_some(())
        });

        // It registers, but the leader cannot send it the log.
        (0..3).for_each(|other| world.network.set(other, 3, Link::NoCalls));
        world.machines[3].start();
        wait_for("it registers", || life(&world).filter(|now| *now != before));
        crate::sandbox::sleep_ms(500);
        world.network.set_both(3, 0..3, Link::Cut);

        wait_for("it is given up", || {
            world
                .ask(async |client| {
                    let _ = client.forget(&id, true, 0).await;
                    client.members().await
                })
                .ok()
                .filter(|view| view.members.len() == 3)
        });

        world.heal().unwrap();
        assert_ne!(world.machines[3].id(), id);
    });
}

#[test]
fn a_list_that_cannot_be_replaced_leaves_no_temporary_file() {
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        let list = crate::disk::list(&world.machines[0].data().join("partitions"))[0]
            .join("segments.list");
        wait_for("a directory is in its way", || {
            let _ = std::fs::remove_file(&list);
            std::fs::create_dir(&list).ok()
        });
        let key = crate::machine::key_of(list.parent().unwrap()).unwrap();
        wait_for("a segment is sealed", || {
            world.append(0, key, 500_000).ok()?;
            world.machines[0]
                .log()
                .contains("failed to save a log's list of segments")
                .then_some(())
        });
        world.until(|world| world.files()).unwrap();
    });
}

#[test]
fn a_log_that_was_opened_before_the_movers_note_came_keeps_its_records() {
    sandboxed(|dir| {
        let mut world = without_planner(dir, 2);
        let ids = [0, 1].map(|host| world.machines[host].id());
        let name = world.load.topics[0].name.clone();
        let topic = wait_for("the topic is described", || {
            world
                .ask(async |client| client.describe_topic(&name).await)
                .ok()
        });
        let [leaving, coming] = [0, 1].map(|host| {
            let owned = topic
                .partitions
                .iter()
                .find(|partition| partition.owner == ids[host]);
            (topic.id, owned.unwrap().index)
        });

        let order = |(_, index), host: usize| {
            let index = PartitionIndex(index);
            wait_for("the move is ordered", || {
                world
                    .ask(async |client| client.move_to(&name, index, &ids[host]).await)
                    .ok()
            })
        };
        let hold = |key, host, step| {
            let steps = world.steps.watch(key);
            order(key, host);
            wait_for(step, || steps.try_iter().find(|held| held.step == step))
        };

        let copying = hold(coming, 0, "prepare");
        // The first host has one shard, whose queue stands still at this step.
        let held = hold(leaving, 1, "source_close");
        drop(copying);
        let opened = format!("log opened copy=t{}/{}@2", coming.0, coming.1);
        wait_for("the log is opened", || {
            world.machines[0].log().contains(&opened).then_some(())
        });
        drop(held);

        wait_for("the log has a record", || {
            let id = world.append(0, coming, 0).ok()?;
            world.load.recorder.get().sent[id].committed
        });

        refuse_writes(&mut world.machines[0]);
        reopen(&world, coming);

        world.heal().unwrap();
        world.finish().assert_clean();
    });
}

#[test]
fn a_disk_that_refuses_writes_repeats_no_job() {
    sandboxed(|dir| {
        // A single node writes nothing of Raft meanwhile, which would end it and excuse a repeat.
        let mut world = without_planner(dir, 1);
        let topic = world.load.topics[0].id;
        let keys = Vec::from_iter(world.keys().into_iter().filter(|key| key.0 == topic));
        refuse_writes(&mut world.machines[0]);

        // Some of the stored jobs stay leased, and the others are acked.
        world.load.clone().hold_across(|| {
            world.start(&[Job::Produce, Job::Consume]);
            wait_for("a job is acked", || {
                let history = world.load.recorder.get();
                let mut acks = history.acks.iter();
                acks.any(|ack| ack.confirmed && keys.contains(&ack.place.0))
                    .then_some(())
            });

            for &key in &keys {
                reopen(&world, key);
            }
            world.heal().unwrap();
        });

        let verdict = world.finish();
        verdict.assert_clean();
        assert_eq!(verdict.counts.get("nodes: ended on a failing disk"), None);
    });
}

#[test]
fn a_stop_in_the_middle_of_a_save_forgets_no_ack() {
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        setup::block_on(async {
            let client = patient();
            let name = "saved";
            let settings = Default::default();
            client.create_topic(name, 1, None, &settings).await?;
            let records = vec![Record::new(b"job".to_vec()); 2];
            client.produce_once(name, &records, None).await?;

            let ask = ConsumeRequest {
                max_records: 2,
                max_bytes: 1 << 20,
                wait_ms: 1_000,
                visibility_ms: 0,
                local_only: false,
            };
            let got = client.consume_once(name, ask).await?;
            world.machines[0].disk.set(Health::Slow(1_500));
            client.settle_once(name, &[got[1].lease], Settle::Ack).await
        })
        .unwrap();

        world.machines[0].signal(Signal::SIGTERM);
        sleep_ms(1_000);
        world.heal().unwrap();

        let topic =
            world.until(|world| world.ask(async |client| client.describe_topic("saved").await));
        assert_eq!(topic.unwrap().partitions[0].backlog.acked_ahead, 1);
    });
}

#[test]
fn nothing_is_read_for_consumers_that_gave_up_behind_a_slow_read() {
    const CONSUMERS: usize = 12;
    let ask = ConsumeRequest {
        max_records: 1,
        max_bytes: 1,
        wait_ms: 0,
        visibility_ms: 600_000,
        local_only: false,
    };
    sandboxed(|dir| {
        let mut world = World::new(dir, 1, 1);
        let topic = "slow";
        let settings = Default::default();
        setup::block_on(async {
            let client = patient();
            client
                .create_topic(topic, 1, None, &settings)
                .await
                .unwrap();
            // Too large to be read ahead with each other.
            let record = [Record::new(vec![1; 1_000_000])];
            for _ in 0..CONSUMERS + 2 {
                client.produce_once(topic, &record, None).await.unwrap();
            }
        });
        let take = || {
            let got = setup::block_on(async { patient().consume_once(topic, ask).await });
            got.ok()?.pop()
        };
        // A new process has no record in memory.
        world.machines[0].kill();
        world.heal().unwrap();
        wait_for("the partition is open", take);
        let before = world.machines[0].counter("delivered_records");

        world.machines[0].disk.set(Health::HoldsReads);
        let served = setup::block_on(async {
            let clients = [(); CONSUMERS].map(|()| patient());
            let calls = clients.iter().map(|client| {
                let call = client.consume_once(topic, ask);
                tokio::time::timeout(std::time::Duration::from_secs(3), call)
            });
            let ends = futures::future::join_all(calls).await;
            ends.iter().filter(|end| end.is_ok()).count()
        });
        assert!(served < CONSUMERS / 2, "{served} did not wait for the disk");
        // The one shard has seen their connections end by the time it answers a new one.
        setup::block_on(async { patient().info().await }).unwrap();
        world.machines[0].disk.set(Health::Good);

        wait_for("a new consumer is served", take);
        let leased = world.machines[0].counter("delivered_records") - before;
        // One read had begun, and one is the new consumer's.
        assert!(leased <= served as u64 + 2, "{leased} for {served}");
    });
}

/// The tests of moves show the same with a stopped process.
mod long {
    use super::*;
    use crate::load::pause;
    use crate::producer::produce;

    /// TCP repeats a lost answer after 0.2, 0.6, 1.4 and 3 s. So the answer to a relayed poll can
    /// come well after the cut has ended, when its leases are over and another call waits at the
    /// relay.
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn an_answer_that_a_cut_has_held_back_brings_no_lease_that_is_over() {
        sandboxed(|dir| {
            let mut world = without_planner(dir, 2);
            let load = &world.load;
            let topic = &world.load.topics[0];
            let relay = 0;
            let owner = 1;
            let far = topic
                .partitions
                .iter()
                .find(|partition| partition.owner == world.machines[owner].id());

            let take_for = async |client: &setup::Client, ms: u64| {
                let end = now() + ms * 1_000;
                while now() < end {
                    load.take(client, topic, 200, 2_000).await;
                }
            };

            for _ in 0..3 {
                let consumers = load.start(Job::Consume, 0);
                wait_for("all is consumed", || world.rest().ok());
                drop(consumers);

                setup::block_on(async {
                    let [relayed, direct] =
                        [relay, owner].map(|host| setup::worker([setup::addr(host)]));
                    futures::join!(take_for(&relayed, 6_000), async {
                        take_for(&direct, 1_000).await;
                        pause(50).await;

                        let began = now();
                        world.network.set(owner, relay, Link::Cut);
                        let mut ids = (0..10)
                            .map(|_| load.recorder.get().new_record(topic.id, 0))
                            .collect();

                        produce(
                            &direct,
                            &load.recorder,
                            topic,
                            far.map(|partition| partition.index),
                            &mut ids,
                        )
                        .await;

                        pause(1_700).await;
                        world.network.heal();
                        load.recorder.get().breaks.push(Span(began, now()));
                        take_for(&direct, 1_000).await;
                    });
                    futures::join!(relayed.close(), direct.close());
                });
            }

            world.finish().assert_clean();
        });
    }
}
