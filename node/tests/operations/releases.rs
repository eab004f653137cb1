//! Earlier releases, built from history, beside this one. `scripts/releases.sh` runs the tests of
//! [`last`], and with `--all` all others too.
//!
//! In a steady cluster, an old node has the long timeouts, but the real lateness, and as the leader
//! it rebalances. So a test that needs partitions to stay runs `cluster pause`.

mod going_back;
mod last;
mod recent;
mod v0_12;
mod v0_16;
mod v0_17;
mod v0_18;
mod v0_19;

use crate::cluster::leaders::hand_lead_to;
use crate::old_data::jobs::{self, Jobs};
use crate::old_data::{compacted, failures};
use crate::support::{Cluster, founders, wait_for};
use crate::{
    load, move_to, numbered, ok, produce, says, text, wait_consumed, wait_metric, with_topic,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const FIRST: &str = "93ab33d";
pub(crate) const V0_3: &str = "e1ba752";
pub(crate) const V0_9: &str = "2d3ea5f";
pub(crate) const V0_12: &str = "e4bef835";
pub(crate) const V0_16: &str = "50a25699";
pub(crate) const V0_17: &str = "07d75550";
pub(crate) const V0_18: &str = "91ed643f";
pub(crate) const V0_19: &str = "53ea34f9";
pub(crate) const V0_20: &str = "1eb94024";
pub(crate) const V0_21: &str = "b389d6ef";
/// `scripts/releases.sh` names it too.
const LAST: &str = V0_21;

/// Runs a command that must succeed; what it printed.
pub(crate) fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// The path of a release's program.
pub(crate) fn program(commit: &str) -> String {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../scripts/build-old-release.sh"
    );
    printed(Command::new(script).arg(commit)).trim().to_owned()
}

/// Tells the directories of one case apart, which the tests of several releases may run at once.
pub(crate) fn case_name(case: &str, old_program: Option<&str>) -> String {
    let commit = old_program.and_then(|program| Path::new(program).parent()?.file_name());
    match commit {
        Some(commit) => format!("{case}-{}", commit.display()),
        None => case.to_owned(),
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn nodes_of_the_first_release_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(FIRST, Some("stored_times"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn nodes_of_release_0_3_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_3, Some("alter_without_dead_letter"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn nodes_of_release_0_9_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_9, Some("redrives"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn nodes_of_release_0_20_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_20, Some("shared_turns"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_jobs_move_to_and_from_release_0_9_which_holds_redrives_back() {
    for (old, new) in [("n1", "n2"), ("n2", "n1")] {
        let mut cluster = move_jobs(V0_9, old);
        let new = cluster.node(new);
        crate::run(&new.addr(), "topic create letters --partitions 1");
        let (_, refusal) = new.http("POST", "/v1/topics/letters/redrive").unwrap();
        says(&refusal, &["upgrade them first"]);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn job_control_waits_for_the_last_member_of_release_0_9() {
    let mut cluster = founders("mixed-job-control", 2, &[]);
    cluster.nodes[0].program = program(V0_9);
    with_topic(&mut cluster);
    crate::queue::job_control::is_held_back(&cluster.nodes[1]);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn the_surface_of_release_0_9_is_listed() {
    assert_surface_listed(V0_9);
}

/// So a removal cannot be hidden by taking it off the list.
fn assert_surface_listed(commit: &str) {
    let program = program(commit);
    let source = Path::new(&program).with_file_name("source");
    let surface = crate::surface::of(&format!("surface-{commit}"), &program, &source);
    crate::surface::assert_listed(&surface.without_wording());
}

/// Two running nodes, of which `old` is of an earlier release.
fn mixed_pair(name: &str, commit: &str, old: &str) -> Cluster {
    let mut cluster = founders(&format!("{name}-{commit}-{old}"), 2, &[]);
    cluster.node(old).program = program(commit);
    cluster.start_ready();
    ok(&cluster.nodes[0].addr(), &["cluster", "pause"]);
    cluster
}

/// Has a release's command back up a cluster into the directory `name`; all that it printed.
fn back_up_through_n2(cluster: &Cluster, program: &str, name: &str) -> String {
    let mut command = Command::new(program);
    command.arg("backup").arg(cluster.dir.join(name));
    command.env("NARAD_SERVER", cluster.nodes[1].addr());

    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

/// The clients stay at the source, so that after the move each call passes from one release to the
/// other.
fn move_jobs(commit: &str, old: &str) -> Cluster {
    let cluster = mixed_pair("mixed-jobs", commit, old);
    let source = &cluster.nodes[0];
    jobs::create_topics(source);
    jobs::gather(source, &jobs::TOPICS, "n1");
    let left = Jobs::leave(source);
    jobs::gather(source, &jobs::TOPICS, "n2");
    left.go_on(source);
    cluster
}

fn move_jobs_and_failures(commit: &str, old: &str) -> Cluster {
    let cluster = move_jobs(commit, old);
    let source = &cluster.nodes[0];

    failures::create_topics(source);
    jobs::gather(source, &failures::TOPICS, "n1");
    failures::leave(source);
    jobs::gather(source, &failures::TOPICS, "n2");
    failures::go_on(source);
    cluster
}

fn move_compacted(commit: &str, old: &str) {
    let cluster = mixed_pair("mixed-compacted", commit, old);
    let source = &cluster.nodes[0];
    compacted::create_topics(source);
    jobs::gather(source, &[compacted::TOPIC], "n1");
    let left = compacted::OldJobs::leave(source);
    jobs::gather(source, &[compacted::TOPIC], "n2");
    left.go_on(source);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn the_first_release_rejects_a_new_cluster() {
    crate::backups::restore_drills::rejects_a_new_cluster(FIRST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn release_0_3_rejects_a_new_cluster() {
    crate::backups::restore_drills::rejects_a_new_cluster(V0_3);
}

/// Partitions move both ways meanwhile, and old and new commands consume. The old nodes hold
/// `feature` back.
fn upgrade_under_load(commit: &str, feature: Option<&str>) {
    let old = program(commit);
    let mut cluster = founders(&format!("upgrade-{commit}"), 3, &[]);
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }

    with_topic(&mut cluster);
    let servers = cluster.addrs();
    let servers = servers.join(",");
    let mut produced = numbered("before", 5_000);
    produce(&servers, "t", &produced);

    let mut consumed = BTreeSet::new();
    produced.extend(load::during(&servers, || {
        for (id, moves) in [
            ("n1", ["n2", "n1"]),
            ("n2", ["n3", "n2"]),
            ("n3", ["n3", "n1"]),
        ] {
            let members = ok(&servers, &["cluster", "members"]);
            match feature {
                Some(feature) => says(&members, &[&format!("{id} holds back"), feature]),
                None => assert!(!members.contains("holds back"), "{members}"),
            }

            cluster.node(id).program = crate::support::program().to_owned();
            cluster.node(id).restart();
            // Led by an old node first, then by new ones.
            hand_lead_to(&mut cluster, if id == "n1" { "n2" } else { "n1" });
            ok(&servers, &["topic", "create", id, "--partitions", "3"]);

            for (to, client) in moves
                .into_iter()
                .zip([old.as_str(), crate::support::program()])
            {
                move_to(&servers, to);
                let consume = ["consume", "t", "--follow", "--count=500", "--server"];
                let got = printed(Command::new(client).args(consume).arg(&servers));
                consumed.extend(got.lines().map(String::from));
            }
            cluster.wait_ready();
        }
    }));

    wait_for("nothing is held back", || {
        (!ok(&servers, &["cluster", "members"]).contains("holds back")).then_some(())
    });
    produced.retain(|line| !consumed.contains(line));
    wait_consumed(&servers, "t", &produced);
    for node in &cluster.nodes {
        wait_metric(node, "narad_clock_doubted 0");
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_new_kind_of_entry_waits_for_the_last_old_member_as_root() {
    narad_launch::skip_without!(Root);
    let old = program(FIRST);
    let mut cluster = founders("held-back", 3, &[]);
    // Too small for a partition from the start.
    let _mount = crate::cluster::disk_kinds::on_small_disk(cluster.node("n2"), 400 << 20);
    let new = std::mem::replace(&mut cluster.node("n3").program, old);

    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    ok(&server, &["cluster", "pause"]);
    for (topic, avoided) in [("mixed", false), ("upgraded", true)] {
        hand_lead_to(&mut cluster, "n1");
        wait_for("the leader knows the disk", || {
            cluster.nodes[0].member("n2")?["disk_free_bytes"].as_u64()
        });

        ok(&server, &["topic", "create", topic, "--partitions", "6"]);
        for order in [
            ["topic", "create", "child", "--parent=mixed"],
            ["topic", "alter", "mixed", "--partitions=7"],
        ] {
            if avoided {
                ok(&server, &order);
            } else {
                says(&crate::fails(&server, &order), &["fan_out"]);
            }
        }

        let placed = crate::json(&cluster.node("n3").addr(), &["topic", "describe", topic]);
        assert_eq!(
            placed["partitions"]
                .as_array()
                .unwrap()
                .iter()
                .all(|partition| partition["owner"] != "n2"),
            avoided,
            "{placed}"
        );

        cluster.node("n3").program.clone_from(&new);
        cluster.node("n3").restart();
    }
}

/// Starts a node of release 0.3.1, and checks that it cannot join.
fn assert_kept_out(cluster: &mut Cluster, id: &str, server: &str) {
    let late = cluster.add(id, &["--join", server]);
    let node = &mut cluster.nodes[late];
    node.program = program(V0_3);
    node.start();
    wait_for("it is refused", || {
        node.log().contains("upgrade the node").then_some(())
    });
    assert!(cluster.nodes[0].member(id).is_none());
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn headers_wait_for_the_last_old_member_and_keep_old_nodes_out_afterwards() {
    let old = program(V0_3);
    let mut cluster = founders("extras-held-back", 3, &[]);
    let new = std::mem::replace(&mut cluster.node("n3").program, old.clone());
    let server = with_topic(&mut cluster);
    let run = |line: &str| ok(&server, &line.split(' ').collect::<Vec<_>>());
    let with_header = ["produce", "t", "--count=1", "--size=1", "--header=a=b"];
    says(
        &crate::fails(&server, &with_header),
        &["held back by n3 (0.3"],
    );
    says(
        &crate::fails(&cluster.node("n3").addr(), &with_header),
        &["release 0.6.0"],
    );
    for line in [
        "topic purge t",
        "topic pause t",
        "topic consumers t",
        "topic alter t --delete-acked",
        "topic create u --feed-only",
    ] {
        says(
            &crate::fails(&server, &crate::words(line)),
            &["held back by n3"],
        );
    }
    run("topic create dead --partitions 1");
    run("topic alter t --max-deliveries 1 --dead-letter dead");
    produce(&server, "t", &numbered("plain", 1));
    run("consume t --follow --count 1 --no-ack");
    assert!(!run("consume dead --follow --count 1 --json").contains("headers"));
    crate::wait_appended(&server, 1);

    cluster.node("n3").program = new;
    cluster.node("n3").restart();
    wait_for("it is taken", || {
        crate::narad(&server, &with_header)
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    });
    crate::wait_appended(&server, 2);
    assert_kept_out(&mut cluster, "n4", &server);

    assert!(cluster.nodes[0].stop().success());
    let logs = cluster.nodes[0].dir.join("partitions");
    let sums = || {
        Command::new("find")
            .arg(&logs)
            .args(["-type", "f", "-exec", "cksum", "{}", "+"])
            .output()
            .unwrap()
            .stdout
    };
    let before = sums();
    let verified = Command::new(&old)
        .arg("verify")
        .arg(&cluster.nodes[0].dir)
        .output()
        .unwrap();
    assert!(!verified.status.success());
    says(&text(&verified), &["version 2"]);
    cluster.nodes[0].program = old;
    cluster.nodes[0].start();
    assert!(!cluster.nodes[0].wait_end().success());
    says(&cluster.nodes[0].log(), &["newer narad"]);
    assert_eq!(sums(), before);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn an_old_node_cannot_join_while_a_topic_is_paused() {
    let mut cluster = founders("paused-keeps-out", 1, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &["topic", "pause", "t"]);
    assert_kept_out(&mut cluster, "n2", &server);
}
