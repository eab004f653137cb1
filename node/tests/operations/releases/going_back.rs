//! Until an upgrade is finalised, every node can go back to the release that it came from.

use super::{mixed_pair, printed, program};
use crate::cluster::leaders::hand_lead_to;
use crate::old_data::compacted::{self, OldJobs};
use crate::old_data::compacted_wal::leave_compacted_wal;
use crate::old_data::jobs::{self, Jobs};
use crate::old_data::{details, failures, keys_and_schedules, purged_key};
use crate::support::{self, Cluster, Node, founders, quick, wait_for, wait_settled};
use crate::{fails, json, load, move_to, ok, run, says, text, wait_consumed, with_topic, words};
use std::process::Command;

/// What has finalised an earlier upgrade before the nodes go back. The upgrade to this release is
/// never finalised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finalized {
    /// Nothing, so no feature is used that waits for that.
    Never,
    /// An operator, while the old release ran.
    ByOldRelease,
    /// This release, when a feature of 0.20.0 was first used. No later one stores anything.
    ByFirstUse,
}

impl Finalized {
    fn oldest_release(self, old_version: &str) -> &str {
        match self {
            Self::Never => "0.19.0",
            Self::ByOldRelease => old_version,
            Self::ByFirstUse => "0.20.0",
        }
    }
}

/// Jobs in every state that the old release knows.
struct Left {
    has_keys_and_schedules: bool,
    jobs: Jobs,
    old_jobs: OldJobs,
}

impl Left {
    fn leave(node: &Node, finalized: Finalized) -> Self {
        jobs::create_topics(node);
        failures::create_topics(node);
        compacted::create_topics(node);
        for topics in [&jobs::TOPICS[..], &failures::TOPICS, &[compacted::TOPIC]] {
            jobs::gather(node, topics, &node.id);
        }

        failures::leave(node);
        details::leave(node);
        for line in [
            "topic create parent --partitions 4",
            "topic create child --parent parent --delay 1h",
            "topic alter parent --partitions 5 --retry-backoff 1s..1m",
            "topic purge parent --forget-ids",
            "cluster throttle 1GiB/s",
        ] {
            run(&node.addr(), line);
        }

        let has_keys_and_schedules = finalized != Finalized::Never;
        if has_keys_and_schedules {
            keys_and_schedules::leave(node);
            purged_key::leave(node, &node.id);
        }

        Self {
            has_keys_and_schedules,
            jobs: Jobs::leave(node),
            old_jobs: OldJobs::leave(node),
        }
    }

    fn go_on(&self, node: &Node) {
        self.jobs.go_on(node);
        self.old_jobs.go_on(node);
        failures::go_on(node);
        details::assert_found(node);
        if self.has_keys_and_schedules {
            keys_and_schedules::go_on(node);
            purged_key::go_on(node);
        }
    }
}

fn version_of(program: &str) -> String {
    let line = printed(Command::new(program).arg("--version"));
    line.split_whitespace().nth(1).unwrap().to_owned()
}

fn switch_all(cluster: &mut Cluster, program: &str) {
    for node in &mut cluster.nodes {
        node.program = program.into();
        node.restart();
    }
}

fn force_snapshots(cluster: &Cluster) {
    let snapshot = |node: &Node| std::fs::read(node.dir.join("raft/snapshot")).ok();

    for node in &cluster.nodes {
        let before = snapshot(node);
        wait_for("a new snapshot", || {
            node.http("POST", "/v1/cluster/pause");
            (snapshot(node) != before).then_some(())
        });
    }
}

/// Replaces every node's directory by its backup, with the program that the node runs.
fn restore_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);

    for node in &mut cluster.nodes {
        std::fs::remove_dir_all(&node.dir).unwrap();
        let mut restore = Command::new(&node.program);
        restore
            .arg("restore")
            .arg(cluster.dir.join("backup").join(&node.id));
        restore.arg("--data-dir").arg(&node.dir);
        restore.env(narad_launch::ALLOW_VOLATILE_DISK, "true");
        printed(restore.args((node.id == "n1").then_some("--first")));

        // A restored node waits out an election and its original's lease.
        node.set_all(&quick::TIMEOUTS);
        node.start_ready();
    }
}

/// The nodes of the release `commit`, and its restore, find every job that this release has stored.
pub(super) fn upgrade_and_go_back(commit: &str, finalized: Finalized) {
    let old = program(commit);
    let old_version = version_of(&old);
    let small = ["--snapshot-entries=32", "--wal-cap-bytes=64MiB"];
    let mut cluster = founders(&format!("going-back-{commit}-{finalized:?}"), 3, &small);
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }
    let server = with_topic(&mut cluster);
    let servers = cluster.addrs().join(",");
    if finalized == Finalized::ByOldRelease {
        let finalize = words("cluster finalize-upgrade --server");
        printed(Command::new(&old).args(finalize).arg(&server));
    }

    let backed_up = load::during(&servers, || {
        switch_all(&mut cluster, support::program());
        move_to(&server, "n3");
    });
    let left = Left::leave(&cluster.nodes[0], finalized);
    let members = json(&server, &words("cluster members"));
    let oldest_release = finalized.oldest_release(&old_version);
    assert_eq!(members["oldest_release"], oldest_release);
    wait_for("the way back is offered", || {
        let offer = format!("can go back to release {old_version}");
        run(&server, "cluster members")
            .contains(&offer)
            .then_some(())
    });

    force_snapshots(&cluster);
    ok(
        &server,
        &["backup", cluster.dir.join("backup").to_str().unwrap()],
    );

    run(&server, "topic create filler --partitions 1");
    jobs::gather(&cluster.nodes[0], &["filler"], "n3");
    wait_settled(&server);
    assert!(cluster.node("n3").stop().success());
    let mut produced = leave_compacted_wal(&cluster.nodes[0]);

    // n1 goes back after a crash, with the only copy of those jobs.
    cluster.node("n1").kill();
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }
    cluster.node("n1").start_ready();
    cluster.node("n3").start_ready();
    produced.extend(load::during(&servers, || cluster.node("n2").restart()));

    wait_consumed(&servers, "t", &[&backed_up[..], &produced].concat());
    left.go_on(&cluster.nodes[0]);

    restore_all(&mut cluster);
    wait_consumed(&servers, "t", &backed_up);
    left.go_on(&cluster.nodes[0]);
}

/// A node of the release `commit` holds the finalisation back. Afterwards its program refuses the
/// data directories, with a message that contains `refusal_text`.
pub(super) fn finalize_against(commit: &str, refusal_text: &str) {
    for leader in ["n1", "n2"] {
        let mut cluster = mixed_pair(&format!("finalize-led-by-{leader}"), commit, "n1");
        hand_lead_to(&mut cluster, leader);
        let server = cluster.nodes[1].addr();

        let refusal = fails(&server, &words("cluster finalize-upgrade"));
        says(&refusal, &["held back by n1"]);
        // An entry that it cannot read would have ended the old node.
        run(&cluster.nodes[0].addr(), "topic create later");

        switch_all(&mut cluster, support::program());
        run(&server, "cluster finalize-upgrade");
        run(&cluster.nodes[0].addr(), "topic create last");
        for node in &mut cluster.nodes {
            node.program = program(commit);
            let checked = node.command().arg("--check").output().unwrap();
            assert!(!checked.status.success());
            says(&text(&checked), &[refusal_text]);
        }
    }
}
