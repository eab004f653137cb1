//! Data directories and backups that earlier releases wrote, opened by this one.
//!
//! Only the last release's archive has a writer, since today's commands work with no earlier node.
//! With `NARAD_WRITE_FIXTURES=1`, its test builds that release and has it write a missing archive.
//! The archives from 0.9.0 on hold those parts of [`fill`] that their release knew.
//!
//! A restored node waits out an election and its original's lease, so these clusters are quick.

pub(crate) mod compacted;
pub(crate) mod compacted_wal;
pub(crate) mod details;
pub(crate) mod failures;
mod finalized;
mod first_release;
mod ingress_wal;
pub(crate) mod jobs;
mod keys;
pub(crate) mod keys_and_schedules;
pub(crate) mod purged_key;
mod rerouted;
mod schedules;
mod stopped_cluster;
pub(crate) mod users;

use crate::releases::printed;
use crate::support::{Cluster, Node, founders, quick, wait_for};
use crate::{json, numbered, ok, produce, wait_consumed};
use compacted::OldJobs;
use jobs::Jobs;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Command;
use users::Users;

// An archive is named after the commit of its release.
const V0_3: &str = "e1ba752";
const V0_9: &str = "2d3ea5f";
const V0_12: &str = "e4bef835";
const V0_16: &str = "50a25699";
const V0_17: &str = "07d75550";
const V0_18: &str = "91ed643f";
const V0_19: &str = "53ea34f9";
const V0_20: &str = "1eb94024";
const V0_21: &str = "b389d6ef";

const NOTES: &str = "notes.json";
const HOUR_MS: i64 = 3_600_000;

/// What an archive holds beside the directory and the backup.
#[derive(Serialize, Deserialize)]
struct Notes {
    jobs: Jobs,
    /// From release 0.12.0 on.
    old_jobs: Option<OldJobs>,
    users: Users,
    written_ms: i64,
}

fn now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64
}

fn archive(commit: &str) -> String {
    format!("tests/fixtures/{commit}.tar.gz")
}

fn tar(action: &str, commit: &str, dir: &Path, names: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args([action, &archive(commit)]);
    tar.args(["--sparse", "--numeric-owner", "--no-same-owner", "-C"]);
    assert!(tar.arg(dir).args(names).status().unwrap().success());
}

/// A command of the node's own release against it.
fn own_command(node: &Node, line: &str) -> Command {
    let mut command = Command::new(&node.program);
    command
        .args(line.split(' '))
        .env("NARAD_SERVER", node.addr());
    command
}

fn write_if_asked(commit: &str) {
    if std::env::var_os("NARAD_WRITE_FIXTURES").is_none() || Path::new(&archive(commit)).exists() {
        return;
    }

    let mut cluster = founders(&format!("saving-{commit}"), 1, &[]);
    let node = &mut cluster.nodes[0];
    node.program = crate::releases::program(commit);
    node.start_ready();
    fill(node);
    printed(own_command(node, "backup").arg(cluster.dir.join("backup")));
    assert!(node.stop().success());
    tar("-czf", commit, &cluster.dir, &["--exclude=./n1.log", "."]);
}

/// One node with a release's data, verified and not started yet.
fn unpack(commit: &str, from_backup: bool) -> Cluster {
    let mut cluster = quick::founders(&format!("saved-{commit}"), 1, &[]);
    tar("-xzf", commit, &cluster.dir, &[]);
    restore(&mut cluster.nodes[0], from_backup);
    cluster
}

/// One node with the topic `t`, in a cluster that has used no later feature.
pub(crate) fn directory_of_release_0_3(name: &str) -> Cluster {
    let mut cluster = founders(name, 1, &[]);
    tar("-xzf", V0_3, &cluster.dir, &[]);
    restore(&mut cluster.nodes[0], false);
    cluster
}

/// Has a node start on its unpacked directory or on its backup, and verifies that data.
fn restore(node: &mut Node, from_backup: bool) {
    let dir = node.dir.to_str().unwrap().to_owned();
    if from_backup {
        std::fs::remove_dir_all(&dir).unwrap();
        let backup = node.dir.with_file_name("backup").join(&node.id);
        let mut args = vec!["restore", backup.to_str().unwrap(), "--data-dir", &dir];
        if node.id == "n1" {
            args.push("--first");
        }
        ok("", &args);
    } else {
        // As after an upgrade in place.
        node.set("--restored", "false");
    }
    ok("", &["verify", &dir]);
}

/// Sets the clock for the node's next start, so that the archive's leases, delays and dedup ids
/// never grow old.
fn set_clock(node: &mut Node, time_ms: i64) {
    let clock = node.dir.with_extension("clock");
    std::fs::write(&clock, (time_ms - now_ms()).to_string()).unwrap();
    node.next_env = vec![("NARAD_CLOCK_FILE".into(), clock.display().to_string())];
    // With its note of the clock, the node would doubt this time or not, depending on when the
    // machine booted.
    let _ = std::fs::remove_file(node.dir.join("clock.json"));
}

fn run_at(node: &mut Node, time_ms: i64, check: impl FnOnce(&Node)) {
    set_clock(node, time_ms);
    node.start_ready();
    check(node);
    assert!(node.stop().success());
}

fn fill(node: &mut Node) {
    purged_key::leave(node, "n1");
    printed(&mut own_command(node, "cluster finalize-upgrade"));
    keys_and_schedules::leave(node);
    details::leave(node);

    failures::create_topics(node);
    jobs::gather(node, &failures::TOPICS, "n1");
    failures::leave(node);

    compacted::create_topics(node);
    jobs::gather(node, &[compacted::TOPIC], "n1");
    let old_jobs = Some(OldJobs::leave(node));

    let users = Users::add(node);
    jobs::create_topics(node);
    jobs::gather(node, &jobs::TOPICS, "n1");
    let notes = Notes {
        jobs: Jobs::leave(node),
        old_jobs,
        users,
        written_ms: now_ms(),
    };
    let notes = serde_json::to_vec(&notes).unwrap();
    std::fs::write(node.dir.with_file_name(NOTES), notes).unwrap();
}

#[test]
fn jobs_and_users_go_on_from_the_directory_and_the_backup_of_release_0_9() {
    go_on_from(V0_9, |_| {});
}

#[test]
fn compacted_jobs_go_on_from_the_directory_and_the_backup_of_release_0_12() {
    let files = printed(Command::new("tar").args(["-tzf", &archive(V0_12)]));
    assert_eq!(files.matches("-c1.seg").count(), 2, "{files}");
    go_on_from(V0_12, |_| {});
}

#[test]
fn reasons_and_a_rate_go_on_from_the_directory_and_the_backup_of_release_0_16() {
    go_on_from(V0_16, |node| {
        jobs::gather(node, &failures::TOPICS, "n1");
        failures::go_on(node);
    });
}

#[test]
fn a_stack_trace_is_found_in_the_directory_and_the_backup_of_release_0_17() {
    go_on_from(V0_17, check_failures_and_details);
}

#[test]
fn all_jobs_go_on_from_the_directory_and_the_backup_of_release_0_18() {
    go_on_from(V0_18, check_failures_and_details);
}

#[test]
fn all_jobs_go_on_from_the_directory_and_the_backup_of_release_0_19() {
    go_on_from(V0_19, check_failures_and_details);
}

#[test]
fn all_jobs_go_on_from_the_finalised_directory_and_the_backup_of_release_0_20() {
    go_on_from(V0_20, |node| check_finalized(node, "0.20.0"));
}

#[test]
fn a_purged_key_and_the_first_release_stay_in_the_directory_and_the_backup_of_release_0_21() {
    write_if_asked(V0_21);
    go_on_from(V0_21, |node| {
        check_finalized(node, "0.21.0");
        jobs::gather(node, &[purged_key::TOPIC], "n1");
        purged_key::go_on(node);

        let node_file = std::fs::read_to_string(node.dir.join("node.json")).unwrap();
        crate::says(&node_file, &[r#""first_release": "0.21.0""#]);
    });
}

/// Checks what releases 0.16.0 to 0.20.0 added, and that opening it has finalised no further.
fn check_finalized(node: &Node, oldest_release: &str) {
    check_failures_and_details(node);
    jobs::gather(node, &keys_and_schedules::TOPICS, "n1");
    keys_and_schedules::go_on(node);

    let members = json(&node.addr(), &["cluster", "members"]);
    assert_eq!(members["oldest_release"], oldest_release);
}

fn check_failures_and_details(node: &Node) {
    jobs::gather(node, &failures::TOPICS, "n1");
    failures::go_on(node);
    jobs::gather(node, &[details::TOPIC], "n1");
    details::assert_found(node);
}

/// `check_more` checks what only this release's archive holds.
fn go_on_from(commit: &str, check_more: fn(&Node)) {
    for from_backup in [false, true] {
        let mut cluster = unpack(commit, from_backup);
        let notes = std::fs::read(cluster.dir.join(NOTES)).unwrap();
        let notes: Notes = serde_json::from_slice(&notes).unwrap();
        let node = &mut cluster.nodes[0];
        run_at(node, notes.written_ms + HOUR_MS, |node| {
            jobs::gather(node, &jobs::TOPICS, "n1");
            notes.jobs.go_on(node);
            if let Some(old_jobs) = &notes.old_jobs {
                jobs::gather(node, &[compacted::TOPIC, "rejected"], "n1");
                old_jobs.go_on(node);
            }
            check_more(node);
        });
        run_at(node, notes.written_ms + 48 * HOUR_MS, |node| {
            jobs::assert_due(node);
            if notes.old_jobs.is_some() {
                compacted::assert_due(node);
            }
        });
        // Certificates are made for today.
        users::check_logins(node, "required");
        run_at(node, now_ms(), |node| notes.users.log_in(node));
    }
}

/// The topic `t` has 50 jobs, of which the first 20 are acked. It feeds `child`, and with a delay
/// `later`.
#[test]
fn the_directory_and_the_backup_of_release_0_3_open_whole() {
    for from_backup in [false, true] {
        let mut cluster = unpack(V0_3, from_backup);
        let node = &mut cluster.nodes[0];
        node.start_ready();
        let server = node.addr();
        let topic = json(&server, &["topic", "describe", "t"]);
        assert_eq!(topic["settings"]["visibility_ms"], 7_000);
        assert_eq!(topic["settings"]["dead_letter"], "dead");
        let mut lines = numbered("saved", 50);
        let listed = |args: &[&str]| {
            ok(&server, args)
                .lines()
                .map(String::from)
                .collect::<Vec<_>>()
        };
        assert_eq!(listed(&["replay", "t"]), lines);
        assert_eq!(listed(&["peek", "t"]), lines[20..]);
        produce(&server, "t", &numbered("new", 1));
        lines.extend(numbered("new", 1));
        wait_consumed(&server, "later", &lines);
        wait_for("the child has each record once", || {
            (listed(&["replay", "child"]) == lines).then_some(())
        });
    }
}
