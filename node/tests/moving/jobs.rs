//! Jobs keep their leases, counts, delays and reasons through restarts and moves.

use crate::client::{ask, eventually, leases, only_if, text, topic, with_client};
use crate::stage::{Steps, TOPIC, order, partitions, restart_with};
use crate::support::commands::ok;
use crate::support::{Cluster, Node, PATIENCE, started, wait_for};
use futures::future::{join, select};
use narad_wire::build_view;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Client, JobState, JobsQuery, Lease, Settings};
use narad_wire::error::ErrorCode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const HOUR_MS: u32 = 3_600_000;
const REASON: &str = "the mail server said 421";
const RUNNING: usize = 200;
/// More than one update carries, with more acked ranges between them than a manifest does.
const WAITING: usize = 9_000;

/// A cluster with one partition.
fn stage(name: &str, nodes: usize) -> (Cluster, Vec<String>) {
    let cluster = started(name, nodes, &[]);
    let addrs = cluster.addrs();
    with_client(addrs.clone(), async |client| {
        let settings = build_view!(Settings {
            visibility_ms: HOUR_MS.into(),
        });
        topic(&client, TOPIC, 1, settings).await;
    });
    (cluster, addrs)
}

async fn fill(client: &Client, count: usize) {
    for part in vec![text("job"); count].chunks(10_000) {
        let produced = client.produce_once(TOPIC, part, None).await.unwrap();
        assert!(produced.iter().all(Result::is_ok));
    }
}

/// Leases exactly `count` records; returns their leases and deliveries.
async fn take(client: &Client, count: usize) -> (Vec<Lease>, Vec<u32>) {
    let until = Instant::now() + PATIENCE;
    let mut got = Vec::new();
    while got.len() < count {
        assert!(Instant::now() < until, "{} of {count}", got.len());
        let more = client.consume_once(TOPIC, ask((count - got.len()) as u32, 500));
        got.extend(more.await.unwrap());
    }
    (
        leases(&got),
        got.iter().map(|delivery| delivery.deliveries).collect(),
    )
}

async fn settle(client: &Client, leases: &[Lease], how: Settle) {
    for result in client.settle_once(TOPIC, leases, how).await.unwrap() {
        result.unwrap();
    }
}

/// Leaves waiting, acked and running jobs. The running ones are in their second delivery.
fn busy(addrs: &[String]) -> Vec<Lease> {
    with_client(addrs.to_vec(), async |client| {
        fill(&client, 2 * WAITING + RUNNING).await;
        for _ in 0..WAITING / 500 {
            let (leases, _) = take(&client, 1_000).await;
            let (even, odd): (Vec<_>, Vec<_>) =
                leases.iter().partition(|lease| lease.offset.0 % 2 == 0);
            client
                .nack_with_reason(TOPIC, &even, HOUR_MS, REASON)
                .await
                .unwrap();
            client.settle_once(TOPIC, &odd, Settle::Ack).await.unwrap();
        }

        let (first, _) = take(&client, RUNNING).await;
        let nack = Settle::Nack { delay_ms: 0 };
        client.settle_once(TOPIC, &first, nack).await.unwrap();
        let (running, deliveries) = take(&client, RUNNING).await;
        assert_eq!(deliveries, [2; RUNNING]);

        // The client repeats a call whose node seems stalled, and is then told that the leases are
        // stale. So only the state shows whether each call took effect.
        eventually(async || {
            let backlog = partitions(&client).await[0].backlog;
            let figures = [backlog.delayed, backlog.acked_ahead];
            only_if(figures, |figures| *figures == [WAITING as u64; 2])
        })
        .await;
        running
    })
}

/// Checks that the state of [`busy`] is whole, and works its running jobs off through `addrs`.
fn finish(addrs: &[String], running: Vec<Lease>) {
    with_client(addrs.to_vec(), async move |client| {
        settle(
            &client,
            &running,
            Settle::Extend {
                visibility_ms: HOUR_MS,
            },
        )
        .await;

        let backlog = partitions(&client).await[0].backlog;
        let figures = [backlog.in_flight, backlog.delayed, backlog.acked_ahead];
        assert_eq!(
            figures,
            [RUNNING, WAITING, WAITING].map(|count| count as u64)
        );

        let last = JobsQuery {
            state: JobState::Delayed,
            partition: 0,
            offset: 2 * WAITING as u64 - 4,
            one_partition: true,
            max_records: 9,
        };
        let listed = client.jobs(TOPIC, last).await.unwrap().jobs;
        let reasons: Vec<_> = listed.iter().map(|job| job.reason.as_deref()).collect();
        assert_eq!(reasons, [Some(REASON); 2]);

        assert_eq!(client.consume_once(TOPIC, ask(10, 0)).await.unwrap(), []);
        settle(&client, &running[1..], Settle::Ack).await;
        settle(&client, &running[..1], Settle::Nack { delay_ms: 0 }).await;
        assert_eq!(take(&client, 1).await.1, [3]);

        let stale = client.settle_once(TOPIC, &running[..1], Settle::Ack).await;
        assert_eq!(
            stale.unwrap()[0].as_ref().unwrap_err().code,
            ErrorCode::StaleLease
        );
    });
}

fn owner(addrs: &[String]) -> String {
    with_client(addrs.to_vec(), async |client| {
        partitions(&client).await[0].owner.clone()
    })
}

fn move_to(addrs: &[String], to: &str) {
    let wanted = to.to_owned();
    with_client(addrs.to_vec(), async move |client| {
        order(&client, 0, &wanted).await
    });
    wait_for("the flip", || (owner(addrs) == to).then_some(()));
}

fn wait_metric(node: &Node, name: &str, value: u64) {
    wait_for(name, || (node.metric(name)? == value).then_some(()));
}

/// The owner and another node, both not the leader of a cluster of three.
fn source_and_target(cluster: &mut Cluster, addrs: &[String]) -> (String, String) {
    let leader = cluster.leader();
    let mut ids = cluster.ids();
    ids.retain(|id| *id != leader);
    let from = owner(addrs);
    if from == leader {
        move_to(addrs, &ids[0]);
    }
    ids.sort_by_key(|id| *id != from);
    (ids.remove(0), ids.remove(0))
}

#[test]
fn jobs_outlive_a_stop_and_a_crash_and_an_ack_waits_for_its_owner() {
    let (mut cluster, addrs) = stage("jobs-restart", 1);
    let running = busy(&addrs);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    let early = addrs.clone();
    let leases = running.clone();
    let how = Settle::Extend {
        visibility_ms: HOUR_MS,
    };
    let extending = std::thread::spawn(move || {
        with_client(early, async move |client| {
            settle(&client, &leases, how).await
        })
    });
    node.start();
    extending.join().unwrap();
    wait_metric(node, "narad_unwritten_frontiers", 0);
    node.kill();
    node.start();
    finish(&addrs, running);
}

#[test]
fn jobs_move_there_and_back_and_are_settled_through_any_node() {
    let (mut cluster, addrs) = stage("jobs-move", 3);
    let (from, to) = source_and_target(&mut cluster, &addrs);
    let running = busy(&addrs);
    move_to(&addrs, &to);
    move_to(&addrs, &from);
    // What has arrived is on the new owner's disk before the old copy goes.
    let copies = cluster.node(&to).dir.join("partitions");
    wait_for("the reclaim", || {
        copies.read_dir().unwrap().next().is_none().then_some(())
    });
    cluster.node(&from).kill();
    cluster.node(&from).start();
    wait_metric(cluster.node(&to), "narad_handovers_answered_total", 1);
    finish(&[cluster.node(&to).addr()], running);
}

#[test]
fn jobs_are_in_the_backup_of_a_busy_node() {
    let (mut cluster, addrs) = stage("jobs-backup", 1);
    let running = busy(&addrs);
    let dir = cluster.dir.join("backup").display().to_string();
    ok("", &["backup", &dir, "--server", &addrs[0]]);
    let node = &mut cluster.nodes[0];
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    let from = format!("{dir}/{}", node.id);
    let to = node.dir.display().to_string();
    ok("", &["restore", &from, "--data-dir", &to, "--first"]);
    node.start_ready();
    finish(&addrs, running);
}

#[test]
fn without_an_answer_the_new_owner_goes_on_from_what_it_has_copied() {
    let (mut cluster, addrs) = stage("jobs-dead", 3);
    let (from, to) = source_and_target(&mut cluster, &addrs);
    restart_with(cluster.node(&from), "NARAD_DIE_BEFORE", "source_handover");
    let running = busy(&addrs);

    let target = cluster.node(&to);
    move_to(&[target.addr()], &to);

    wait_metric(target, "narad_handovers_unanswered_total", 1);
    finish(&[target.addr()], running);
}

#[test]
fn a_stalled_source_keeps_no_new_record_from_consumers() {
    let (mut cluster, addrs) = stage("jobs-stall", 3);
    let (from, to) = source_and_target(&mut cluster, &addrs);
    let steps = Steps::of(cluster.node(&from));
    let running = busy(&addrs);

    let addrs = [cluster.node(&to).addr()];
    with_client(addrs.to_vec(), async move |client| {
        order(&client, 0, &to).await
    });
    let held = steps.hold("source_handover");

    with_client(addrs.to_vec(), async |client| {
        fill(&client, 1).await;
        let (new, _) = take(&client, 1).await;
        assert_eq!(new[0].offset.0 as usize, 2 * WAITING + RUNNING);
        settle(&client, &new, Settle::Extend { visibility_ms: 1 }).await;
        settle(&client, &new, Settle::Nack { delay_ms: 0 }).await;
    });
    drop((steps, held));
    with_client(addrs.to_vec(), async move |client| {
        settle(&client, &running, Settle::Ack).await;
        assert_eq!(take(&client, 1).await.1, [2]);
    });
}

#[test]
fn no_job_runs_twice_while_its_partition_circles() {
    let (cluster, addrs) = stage("jobs-circle", 3);

    let stop = Arc::new(AtomicBool::new(false));
    let workers = addrs.iter().map(|addr| {
        let addrs = vec![addr.clone()];
        let stop = stop.clone();
        std::thread::spawn(move || {
            with_client(addrs, async move |client| {
                let mut runs = Vec::new();
                let mut held = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    fill(&client, 5).await;
                    let got = client.consume_once(TOPIC, ask(10, 20)).await.unwrap();
                    runs.extend(
                        got.iter()
                            .map(|delivery| (delivery.lease.offset, delivery.deliveries)),
                    );
                    settle(
                        &client,
                        &std::mem::replace(&mut held, leases(&got)),
                        Settle::Ack,
                    )
                    .await;
                    glommio::timer::sleep(Duration::from_millis(2)).await;
                }
                settle(&client, &held, Settle::Ack).await;
                runs
            })
        })
    });
    let workers: Vec<_> = workers.collect();

    let first = cluster
        .nodes
        .iter()
        .position(|node| node.id == owner(&addrs));
    for node in cluster
        .nodes
        .iter()
        .cycle()
        .skip(first.unwrap() + 1)
        .take(6)
    {
        move_to(&addrs, &node.id);
    }

    stop.store(true, Ordering::Relaxed);
    let runs: Vec<_> = workers
        .into_iter()
        .flat_map(|worker| worker.join().unwrap())
        .collect();
    let distinct: BTreeMap<_, _> = runs.iter().copied().collect();
    assert!(!runs.is_empty() && runs.len() == distinct.len());
    assert!(distinct.values().all(|deliveries| *deliveries == 1));
    for node in &cluster.nodes {
        assert_eq!(node.metric("narad_handovers_unanswered_total"), Some(0));
    }
}

#[test]
fn a_poll_that_an_earlier_call_has_left_brings_no_lease_that_is_over() {
    let (mut cluster, addrs) = stage("jobs-standby", 3);
    let (owner, relay) = source_and_target(&mut cluster, &addrs);
    let pid = Pid::from_raw(cluster.node(&relay).pid());
    let [owner, relay] = [owner, relay].map(|id| vec![cluster.node(&id).addr()]);

    // Tells whether the relay's poll has had the record first.
    let rival = move || {
        with_client(owner.clone(), async |client| {
            fill(&client, 1).await;
            let (leases, deliveries) = take(&client, 1).await;
            settle(&client, &leases, Settle::Ack).await;
            deliveries == [2]
        })
    };

    with_client(relay, async move |client| {
        let brief = |wait_ms| ConsumeRequest {
            visibility_ms: 100,
            ..ask(1, wait_ms)
        };
        let pause = |ms| Box::pin(glommio::timer::sleep(Duration::from_millis(ms)));

        let until = Instant::now() + PATIENCE;
        let mut outdated_answers = 0;
        while outdated_answers < 5 {
            assert!(Instant::now() < until, "no poll stays at the owner");

            // The relay's poll stays at the owner, and leases the next record while the relay
            // stands still. A round in which it comes too late or ends too early does not count.
            select(
                Box::pin(client.consume_once(TOPIC, brief(5_000))),
                pause(100),
            )
            .await;
            pause(50).await;

            kill(pid, Signal::SIGSTOP).unwrap();
            outdated_answers += u32::from(rival());
            let (got, ()) = join(client.consume_once(TOPIC, brief(50)), async {
                pause(50).await;
                kill(pid, Signal::SIGCONT).unwrap();
            })
            .await;
            assert_eq!(got.unwrap_or_default(), []);
        }
    });
}

#[test]
fn a_stalled_owner_gives_no_running_job_to_a_parked_consumer() {
    let (mut cluster, addrs) = stage("jobs-stalled-owner", 1);
    let pid = Pid::from_raw(cluster.node("n1").pid());
    with_client(addrs, async move |client| {
        fill(&client, 1).await;
        let (running, _) = take(&client, 1).await;
        let (rival, ()) = join(client.consume_once(TOPIC, ask(1, 3_000)), async {
            let visibility_ms = 3_000;
            settle(&client, &running, Settle::Extend { visibility_ms }).await;
            kill(pid, Signal::SIGSTOP).unwrap();
            glommio::timer::sleep(Duration::from_millis(3_100)).await;
            kill(pid, Signal::SIGCONT).unwrap();
        })
        .await;
        assert_eq!(rival.unwrap_or_default(), []);
        settle(&client, &running, Settle::Ack).await;
    });
}
