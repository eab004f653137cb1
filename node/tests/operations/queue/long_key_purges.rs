//! Purges of a key that take longer than a call. A failpoint holds their reads at the disk.

use super::job_control::post;
use crate::support::{Cluster, founders, wait_for};
use crate::{json, narad, run, says, text, words};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Stdio};

const HELD: &str = "a read is held on purpose";
const PURGE: &str = "purge-key?key=flood";

/// A node whose topic has 30 jobs each of `flood` and `other`, whose keys it has yet to read.
struct HeldNode {
    cluster: Cluster,
    server: String,
    hold: PathBuf,
}

impl HeldNode {
    fn start(name: &str, partition_count: u32) -> Self {
        let mut cluster = founders(name, 1, &["--shards=1"]);
        let hold = cluster.dir.join("hold");
        let variable = ("NARAD_HOLD_READS".into(), hold.display().to_string());
        cluster.nodes[0].env.push(variable);
        cluster.start_ready();

        let server = cluster.nodes[0].addr();
        let create = format!("topic create t --ordered --partitions {partition_count}");
        run(&server, &create);
        run(&server, "produce t --count 30 --size 20 --key flood");
        run(&server, "produce t --count 30 --size 20 --key other");

        // That empties the cache. A describe reads the oldest job, and must not be held.
        cluster.nodes[0].restart();
        run(&server, "topic describe t");
        std::fs::write(&hold, "").unwrap();
        Self {
            cluster,
            server,
            hold,
        }
    }

    fn post(&self, path: &str) -> (u16, Value) {
        let (status, body) = post(&self.cluster.nodes[0], path, "");
        (status, serde_json::from_str(&body).unwrap())
    }

    fn release(&self) {
        std::fs::remove_file(&self.hold).unwrap();
    }

    fn wait_until_left(&self, job_count: u64) {
        wait_for("only other jobs are left", || {
            let left = json(&self.server, &words("topic purge t --dry-run"));
            (left["records"] == job_count).then_some(())
        });
    }

    /// Starts the command, and returns when it has shown its progress.
    fn waiting_command(&self) -> Child {
        let mut command = narad(&self.server, &words("topic purge t --key flood"));
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().unwrap();

        let mut line = String::new();
        let mut errors = BufReader::new(child.stderr.as_mut().unwrap());
        errors.read_line(&mut line).unwrap();
        says(&line, &["has ended 0 records so far", "up to 60 to look"]);
        child
    }
}

#[test]
fn a_purge_goes_on_when_its_call_has_returned() {
    let node = HeldNode::start("purge-goes-on", 1);
    let (status, answer) = node.post(PURGE);
    assert_eq!(status, 503);
    assert_eq!(answer["error"]["detail"], "purge_running");

    node.release();

    node.wait_until_left(30);
}

#[test]
fn the_command_joins_a_purge_that_http_has_begun_and_waits_for_its_end() {
    let node = HeldNode::start("purge-joined", 1);
    assert_eq!(node.post(PURGE).0, 503);
    let command = node.waiting_command();

    node.release();

    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    says(&text(&output), &["has ended 30 records"]);
}

#[test]
fn an_interrupted_command_says_that_its_purge_goes_on() {
    let node = HeldNode::start("purge-interrupted", 1);
    let command = node.waiting_command();

    kill(Pid::from_raw(command.id() as i32), Signal::SIGINT).unwrap();

    let output = command.wait_with_output().unwrap();
    says(&text(&output), &["interrupted", "the purge goes on"]);
}

#[test]
fn a_repeat_ends_the_jobs_that_the_key_has_got_since() {
    let node = HeldNode::start("purge-extended", 1);
    assert_eq!(node.post(PURGE).0, 503);
    run(&node.server, "produce t --count 5 --size 20 --key flood");
    assert_eq!(node.post(PURGE).0, 503);

    node.release();

    node.wait_until_left(30);
}

#[test]
fn a_purge_that_goes_on_ends_no_job_from_after_its_call() {
    let node = HeldNode::start("purge-bounded", 1);
    assert_eq!(node.post(PURGE).0, 503);
    run(&node.server, "produce t --count 5 --size 20 --key flood");

    node.release();

    node.wait_until_left(35);
}

#[test]
fn a_shard_reads_for_one_purge_at_a_time() {
    let node = HeldNode::start("purge-one-read", 8);

    std::thread::scope(|scope| {
        for key in 0..16 {
            let node = &node;
            let path = format!("purge-key?key=k{key}");
            scope.spawn(move || assert_eq!(node.post(&path).0, 503));
        }
    });

    assert_eq!(node.cluster.nodes[0].log().matches(HELD).count(), 1);
}
