//! Stops, drains and broken deployments harm no job, and a worker's success means that nothing is
//! due.

use super::{GATED, Queue, Worker, wait_for};
use crate::setup::{fails, founding, produce};
use crate::support::commands::{narad, ok};
use crate::support::wait_settled;
use narad_launch::process::signal;
use narad_wire::limits::WORKER_LAST_CALL_MS;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const ONE_CHANCE: &str = "--max-deliveries 1 --dead-letter dead";

impl Queue {
    fn install(&self, name: &str, content: &[u8]) -> String {
        let path = self.cluster.dir.join(name);
        std::fs::write(&path, content).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        path.to_str().unwrap().into()
    }

    fn take_sorted(&self, count: usize) -> Vec<String> {
        let mut taken = self.take(count);
        taken.sort();
        taken
    }
}

#[test]
fn jobs_that_are_signalled_with_their_worker_go_back_uncounted() {
    let queue = Queue::new(ONE_CHANCE);
    let script = r#"case $(cat) in b) trap 'exit 143' TERM HUP;; c) trap 'echo bye >&2; exit 1' TERM HUP;; esac
        echo $$ >> pids; while :; do sleep 0.1; done"#;
    for (stop, worker_first) in [(Signal::SIGTERM, false), (Signal::SIGHUP, true)] {
        produce(&queue.server, "t", "a\nb\nc\n");
        let worker = queue.work("--concurrency 3 --grace 10m", script);
        queue.wait_lines("pids", 3);
        if worker_first {
            signal(&worker.0, stop);
            queue.wait_told("stopping");
        }
        for pid in queue.sorted("pids") {
            killpg(Pid::from_raw(pid.parse().unwrap()), stop).unwrap();
        }
        if !worker_first {
            queue.wait_told("bye");
            signal(&worker.0, stop);
        }
        assert_eq!((worker.code(), queue.totals()), (Some(0), [0, 0, 0]));
        queue.wait_told("\"given_back\":3");
        wait_settled(&queue.server);
        assert_eq!(queue.ok("peek dead"), "");
        assert_eq!(queue.take_sorted(3), ["a1", "b1", "c1"]);
        std::fs::remove_file(queue.cluster.dir.join("pids")).unwrap();
    }
}

#[test]
fn a_job_that_ends_in_a_stop_is_acked_when_its_node_is_back() {
    let mut queue = Queue::new(ONE_CHANCE);
    produce(&queue.server, "t", "a\n");
    let script = "echo >> begun; until [ -e go ]; do sleep 0.1; done";
    let worker = queue.work("--grace 10m --visibility-ms 10m", script);
    queue.wait_lines("begun", 1);
    signal(&worker.0, Signal::SIGTERM);
    queue.wait_told("stopping");
    assert!(queue.cluster.nodes[0].stop().success());
    queue.go();
    // Longer than a stopping worker waits for a poll.
    std::thread::sleep(Duration::from_millis(WORKER_LAST_CALL_MS + 1_000));
    queue.cluster.nodes[0].start();
    assert_eq!((worker.code(), queue.totals()), (Some(0), [1, 0, 0]));
}

#[test]
fn a_broken_deployment_costs_no_delivery() {
    let queue = Queue::new(ONE_CHANCE);
    produce(&queue.server, "t", "a\nb\nc\n");
    let foreign = queue.install("foreign", b"\x7fELF\x02\x01\x01\0\0 (");
    let empty = queue.install("empty", b"");
    let doomed = queue.install("doomed", b"rm -f \"$0\"; exit 2");
    let commands: [(&[&str], &str); 6] = [
        (&["sh", "-u", "wroker.sh"], "no script \"wroker.sh\""),
        (&[&foreign], "format"),
        (&[&empty], "empty file"),
        (&["sh", "-c", "no-such-program"], "no-such-program"),
        (&["env", "/"], "records tried: 3"),
        (&["sh", &doomed], "cannot be read any more"),
    ];
    for (command, cause) in commands {
        let told = fails(&queue.server, 1, &[&["work", "t", "--"], command].concat());
        let error = told.split_once("cannot run").expect(&told).1;
        assert!(error.contains(cause), "{told}");
    }
    assert_eq!(queue.take_sorted(3), ["a1", "b1", "c1"]);

    produce(&queue.server, "t", "d\n");
    let plain = queue.install("plain", b"echo $1 $(cat)");
    assert_eq!(
        crate::support::commands::ok(
            &queue.server,
            &["work", "t", "--count=1", "--", &plain, "got"]
        ),
        "got d\n"
    );
}

#[test]
fn a_record_that_alone_does_not_start_fails_like_any_other() {
    let queue = Queue::new(ONE_CHANCE);
    produce(&queue.server, "t", "no-such-program\n");
    let mut command = std::process::Command::new("sh");
    // A quarter of the stack's limit is for arguments and variables.
    let line = r#"ulimit -s 768; exec "$0" work t -- sh -c '$(cat) && echo >> done' 2> errors"#;
    command.args(["-c", line, crate::support::program()]);
    command
        .env("NARAD_SERVER", &queue.server)
        .current_dir(&queue.cluster.dir);
    let _worker = Worker(command.spawn().unwrap());
    wait_for("it is tried again", || {
        queue.text("errors").matches("did not start").count() > 1
    });
    wait_settled(&queue.server);
    assert_eq!(queue.ok("peek dead"), "");
    let key = "k".repeat(120_000);
    let header = "\0".repeat(60_000);
    queue.produce_json(&[
        json!({"value": "true", "key": key, "headers": {"h": header}}),
        json!({"value": "true"}),
    ]);
    queue.wait_lines("done", 1);
    let dead = queue.ok("consume dead --json --follow --count 2");
    assert!(dead.contains("not found") && dead.contains("do not fit"));
}

#[test]
fn until_empty_waits_for_others_jobs_and_fails_for_what_needs_a_person() {
    let queue = Queue::new("--ordered");
    let of_key = |value| json!({"key": "k", "value": value});
    queue.produce_json(&[of_key("a"), of_key("b")]);
    let refused = || {
        let args = ["work", "t", "--until-empty", "--timeout=2", "--", "cat"];
        fails(&queue.server, 1, &args)
    };
    queue.ok("topic pause t");
    assert!(refused().contains("the topic is paused"));
    queue.ok("topic resume t");

    let mut holder = narad(
        &queue.server,
        &["work", "t", "--count=1", "--", "sh", "-c", GATED],
    );
    let holder = Worker(holder.current_dir(&queue.cluster.dir).spawn().unwrap());
    queue.wait_lines("began", 1);
    let worker = queue.work("--until-empty", "cat");
    queue.wait_told("other consumers hold");
    queue.go();
    assert_eq!((holder.code(), worker.code()), (Some(0), Some(0)));
    assert_eq!(queue.text("out"), "b");

    queue.ok("topic alter t --retry-backoff 1h");
    queue.produce_json(&[of_key("c"), of_key("d")]);
    queue.ok("work t --count 1 -- false");
    assert!(refused().contains("earlier record of their key"));
}

#[test]
fn a_worker_outlives_its_only_address_and_takes_no_lost_owner_for_empty() {
    let (cluster, _) = founding(4, &[]);
    let server = cluster.nodes[3].addr();
    let mut queue = Queue { cluster, server };
    queue.ok("topic create t --partitions 1 --visibility-ms 10m");
    queue.move_to("n4");
    produce(&queue.server, "t", "a\nb\n");
    let worker = queue.work("--count 2", GATED);
    queue.wait_lines("began", 1);
    queue.server = queue.cluster.nodes[0].addr();
    queue.ok("cluster decommission n4 --wait --yes");
    queue.cluster.nodes.pop().unwrap().kill();
    queue.go();
    assert_eq!((worker.code(), queue.totals()), (Some(0), [2, 0, 0]));
    assert_eq!(queue.sorted("began"), ["a1", "b1"]);

    produce(&queue.server, "t", "c\n");
    let lost = queue.owner();
    queue.cluster.nodes.retain(|node| lost != node.id);
    let server = queue.cluster.nodes[0].addr();
    fails(
        &server,
        1,
        &["work", "t", "--until-empty", "--timeout=2", "--", "cat"],
    );
}

#[test]
fn produce_gives_up_after_its_timeout_and_names_the_cause() {
    let (mut cluster, server) = founding(2, &[]);
    ok(
        &server,
        &["topic", "create", "t", "--ordered", "--partitions=2"],
    );
    cluster.nodes.pop().unwrap().kill();
    // One of these keys belongs to the lost owner, and an ordered topic has no other place for it.
    let file = cluster.dir.join("lines");
    std::fs::write(&file, "a:1\nb:2\nc:3\nd:4\n").unwrap();
    let args = [
        "produce",
        "t",
        "--key-separator=:",
        "--timeout=2",
        "--file",
        file.to_str().unwrap(),
    ];
    let told = fails(&server, 1, &args);
    assert!(told.contains("stored"), "{told}");
    // That would be said after ten seconds.
    assert!(!told.contains("is sent again"), "{told}");
}
