//! Backups of a cluster whose ingress WAL has a backlog, or whose journal never holds still.

use crate::client::with_client;
use crate::cluster::sick_peers::three_machines;
use crate::support::{Cluster, Node, founders, wait_for, wait_settled};
use crate::{
    described, numbered, ok, produce_everywhere, run, wait_consumed, wait_metric, with_topic,
};
use narad_launch::network::{Link, Network};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::mpsc::{TryRecvError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Replaces all nodes by their backups.
fn restore_all(cluster: &mut Cluster, backup: &Path) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        std::fs::remove_dir_all(&node.dir).unwrap();
        let from = backup.join(&node.id);
        let args = [
            "restore",
            from.to_str().unwrap(),
            "--data-dir",
            node.dir.to_str().unwrap(),
            "--first",
        ];
        ok("", &args[..if index == 0 { 5 } else { 4 }]);
        node.start_ready();
    }
}

/// Repeats each of the `loads` on a thread of its own while `work` runs.
fn beside<T>(loads: &[&(dyn Fn(usize) + Sync)], work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for load in loads {
            let (guard, ended) = channel::<()>();
            running.push(guard);
            scope.spawn(move || {
                (0..)
                    .take_while(|_| ended.try_recv() == Err(TryRecvError::Empty))
                    .for_each(load)
            });
        }
        work()
    })
}

/// Whether the node has confirmed all these records.
fn post(node: &Node, path: &str, records: impl IntoIterator<Item = Value>) -> bool {
    let body = Value::from_iter(records).to_string();
    matches!(
        node.send("POST", &format!("/v1/topics/{path}"), "", &body),
        Some((200..=202, _))
    )
}

/// Three machines. Jobs enter at one follower, and the other owns a partition of each topic.
struct Followers {
    cluster: Cluster,
    network: Arc<Network>,
    entry: usize,
    owner: usize,
    jobs_at_owner: String,
    ballast_at_owner: String,
}

impl Followers {
    fn new(name: &str) -> Self {
        let (mut cluster, network) = three_machines(name);
        cluster.start_ready();
        let leader = cluster.leader();
        let leader = cluster.ids().iter().position(|id| *id == leader).unwrap();
        let [entry, owner] = [1, 2].map(|distance| (leader + distance) % 3);

        let server = cluster.nodes[leader].addr();
        run(&server, "topic create jobs --partitions 3");
        run(
            &server,
            "topic create ballast --partitions 3 --retention-bytes 4MiB",
        );
        let [jobs_at_owner, ballast_at_owner] = ["jobs", "ballast"].map(|topic| {
            let index = wait_for("the owner has a partition", || {
                let view = described(&server, topic);
                (0..3).find(|index| view["partitions"][index]["owner"] == cluster.nodes[owner].id)
            });
            produce_everywhere(&server, topic, 3, 1);
            format!("{topic}/records?partition={index}")
        });

        Self {
            cluster,
            network,
            entry,
            owner,
            jobs_at_owner,
            ballast_at_owner,
        }
    }

    fn entry(&self) -> &Node {
        &self.cluster.nodes[self.entry]
    }

    fn cut_link(&self) {
        let port = self.cluster.nodes[self.owner].port;
        self.network
            .set(self.entry, self.owner, Link::Firewall(port));
    }

    fn post_ballast(&self) -> bool {
        post(
            self.entry(),
            &self.ballast_at_owner,
            [json!({"payload": "x".repeat(500_000)})],
        )
    }
}

#[test]
fn jobs_that_leave_a_wal_after_their_log_was_cut_are_restored_over_a_link() {
    narad_launch::skip_without!(Devices);
    let mut nodes = Followers::new("backup-cleaned-wal");
    let early = numbered("early", 1_000);
    nodes.cut_link();
    assert!(post(
        nodes.entry(),
        &nodes.jobs_at_owner,
        early.iter().map(|job| json!({"payload": job}))
    ));
    assert!((0..36).all(|_| nodes.post_ballast()));
    let first_segment = nodes
        .entry()
        .dir
        .join("shards/0/wal/00000000000000000000-1.seg");
    let dir = nodes.cluster.dir.join("backup");

    let path = dir.display().to_string();
    let pinned = first_segment.clone();
    nodes = with_client(Vec::new(), async move |client| {
        let mut backups = Vec::new();
        for addr in nodes.cluster.addrs() {
            backups.push(
                crate::client::eventually(async || client.begin_backup(&addr, &path).await).await,
            );
        }
        for backup in &backups {
            client.cut_backup_logs(backup, true).await.unwrap();
        }

        // A purge takes a checkpoint, which would delete the segment.
        nodes.network.heal();
        wait_settled(&nodes.entry().addr());
        wait_for("a purge", || {
            nodes
                .entry()
                .http("POST", "/v1/topics/ballast/purge")
                .filter(|answer| answer.0 == 200)
        });
        assert!(pinned.exists());

        for backup in &backups {
            assert_eq!(client.finish_backup(backup).await.unwrap().damaged, [""; 0]);
        }
        nodes
    });
    wait_for("the WAL is cleaned", || {
        (!first_segment.exists()).then_some(())
    });

    restore_all(&mut nodes.cluster, &dir);
    wait_consumed(&nodes.entry().addr(), "jobs", &early);
}

/// Every fifth backup is restored, and must have all jobs that were confirmed before it began.
fn back_up_beside_a_flapping_link(count: usize) {
    let mut nodes = Followers::new(&format!("backup-flapping-{count}"));
    let server = nodes.entry().addr();
    let confirmed = Mutex::new(Vec::new());

    // Jobs with a key are rerouted, and those with a partition wait.
    let produce = |round: usize| {
        let jobs = numbered(&format!("job-{round}"), 10);
        let path = ["jobs/records", &nodes.jobs_at_owner][round % 2];
        if post(
            nodes.entry(),
            path,
            jobs.iter().map(|job| json!({"payload": job, "key": job})),
        ) {
            confirmed.lock().unwrap().extend(jobs);
        }
        nodes.post_ballast();
        std::thread::sleep(Duration::from_millis(100));
    };
    let flap = |_| {
        nodes.cut_link();
        std::thread::sleep(Duration::from_millis(1_700));
        nodes.network.heal();
        std::thread::sleep(Duration::from_millis(2_100));
    };

    let mut kept = Vec::new();
    beside(&[&produce, &flap], || {
        for number in 1..=count {
            let dir = nodes.cluster.dir.join(format!("backup-{number}"));
            let ledger = confirmed.lock().unwrap().clone();
            ok(&server, &["backup", dir.to_str().unwrap()]);
            match number % 5 {
                0 => kept.push((dir, ledger)),
                _ => std::fs::remove_dir_all(dir).unwrap(),
            }
        }
    });

    println!(
        "rerouted: {:?}",
        nodes.entry().metric("narad_rerouted_records_total")
    );
    for (dir, ledger) in kept {
        assert!(!ledger.is_empty());
        restore_all(&mut nodes.cluster, &dir);
        wait_consumed(&server, "jobs", &ledger);
        println!("restored all of {} jobs", ledger.len());
    }
}

fn back_up_scheduled_jobs_beside_a_worker(count: usize) {
    let mut cluster = founders(&format!("backup-scheduled-{count}"), 1, &["--memory=4GiB"]);
    let server = with_topic(&mut cluster);
    run(
        &server,
        &format!("produce t --count {count} --size 1 --delay 30d"),
    );

    let node = &cluster.nodes[0];
    let work = |_| {
        post(node, "t/records", [json!({"payload": "now"})]);
        if let Some(job) = node.get("/v1/topics/t/consume?wait=1s") {
            let handle = job["receipt_handle"].as_str().unwrap();
            node.http("POST", &format!("/v1/topics/t/ack?receipt_handle={handle}"));
        }
    };
    let dir = cluster.dir.join("backup");
    beside(&[&work], || {
        wait_for("the worker acks", || {
            node.metric("narad_acked_records_total")
                .filter(|acks| *acks > 0)
        });
        ok(&server, &["backup", dir.to_str().unwrap()])
    });

    restore_all(&mut cluster, &dir);
    wait_metric(
        &cluster.nodes[0],
        &format!("narad_topic_scheduled_records{{topic=\"t\"}} {count}"),
    );
}

#[test]
fn five_backups_succeed_while_a_backlog_drains_over_a_link() {
    narad_launch::skip_without!(Devices);
    back_up_beside_a_flapping_link(5);
}

#[test]
fn scheduled_jobs_are_backed_up_beside_a_worker() {
    back_up_scheduled_jobs_beside_a_worker(50_000);
}

mod long {
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn fifty_backups_succeed_while_a_backlog_drains_over_a_link() {
        narad_launch::skip_without!(Devices);
        super::back_up_beside_a_flapping_link(50);
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn a_million_scheduled_jobs_are_backed_up_beside_a_worker() {
        super::back_up_scheduled_jobs_beside_a_worker(1_000_000);
    }
}
