//! A worker of several topics.

use super::{GATED, Queue, Worker, wait_for};
use crate::setup::{fails, founding, produce};
use crate::support::wait_settled;
use narad_launch::process::signal;
use nix::sys::signal::Signal;

const NAMED: &str = "printf $NARAD_TOPIC";

impl Queue {
    fn work_on(&self, topics: &str, flags: &str, script: &str) -> Worker {
        Worker(self.command_for(topics, flags, script).spawn().unwrap())
    }

    fn produce_file(&self, options: &str, file: &std::path::Path) {
        let mut args = vec!["produce", "--file", file.to_str().unwrap()];
        args.extend(options.split(' '));
        crate::support::commands::ok(&self.server, &args);
    }

    /// Stores so many records in each of three partitions of a topic.
    fn fill(&self, topic: &str, count: usize) {
        let file = self.cluster.dir.join("lines");
        std::fs::write(&file, "job\n".repeat(count)).unwrap();
        for partition in 0..3 {
            self.produce_file(&format!("{topic} --partition {partition}"), &file);
        }
        wait_settled(&self.server);
    }

    fn polls(&self) -> u64 {
        self.cluster.nodes[0]
            .metric("narad_calls_total{call=\"Consume\"")
            .unwrap_or(0)
    }
}

#[test]
fn topics_go_in_order_or_by_weight_whichever_node_owns_them() {
    let (cluster, server) = founding(3, &[]);
    let queue = Queue { cluster, server };
    for (topic, count) in [("u", 2), ("n", 5), ("p", 1)] {
        queue.ok(&format!("topic create {topic} --partitions 3"));
        queue.fill(topic, count);
    }
    queue.ok("topic pause p");
    let script = format!("{NAMED}; [ $NARAD_TOPIC = u ] || {{ {GATED}; }}");
    let worker = queue.work_on("p,u,n", "--count 12", &script);
    queue.wait_lines("began", 1);
    queue.fill("u", 1);
    queue.go();
    assert_eq!(worker.code(), Some(0));
    assert_eq!(queue.text("out"), "uuuuuunuuunn");
    queue.wait_told("p is paused");
    queue.wait_told("remaining_by_topic");

    queue.fill("u", 4);
    assert_eq!(
        queue.work_on("n=1,u=3", "--count 12", NAMED).code(),
        Some(0)
    );
    assert_eq!(queue.text("out").matches('u').count(), 9);

    for (topics, code, cause) in [
        ("n,typo", 1, "typo"),
        ("n,n", 2, "twice"),
        ("n=0,u", 2, "weight"),
    ] {
        let error = fails(&queue.server, code, &["work", topics, "--", "echo"]);
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(
        queue
            .work_on("u,n", "--until-empty --concurrency 5", NAMED)
            .code(),
        Some(0)
    );
    assert_eq!(queue.totals(), [12, 0, 0]);
    assert_eq!(queue.work_on("u,p", "--until-empty", NAMED).code(), Some(1));
}

#[test]
fn an_idle_worker_parks_and_gives_back_what_it_cannot_run() {
    let queue = Queue::new("--max-deliveries 1 --dead-letter dead --visibility-ms 1h");
    queue.ok("topic create n --partitions 1");
    let began = std::time::Instant::now();
    let worker = queue.work_on("t,n", "", GATED);
    wait_for("it has polled again", || queue.polls() >= 6);
    assert!(queue.polls() <= 4 + 2 * began.elapsed().as_secs());
    produce(&queue.server, "n", "normal\n");
    queue.wait_lines("began", 1);
    produce(&queue.server, "t", "surplus\n");
    assert_eq!(queue.take(1), ["surplus1"]);
    queue.go();
    signal(&worker.0, Signal::SIGTERM);
    assert_eq!(worker.code(), Some(0));
    assert_eq!(queue.totals(), [1, 0, 0]);
}

#[test]
fn a_key_waits_only_within_its_topic_and_a_deletion_ends_the_worker() {
    let queue = Queue::new("--ordered");
    queue.ok("topic create n --partitions 1 --ordered");
    let file = queue.cluster.dir.join("lines");
    std::fs::write(&file, "a\nb\n").unwrap();
    for topic in ["t", "n"] {
        queue.produce_file(&format!("{topic} --key k"), &file);
    }
    let worker = queue.work_on("t,n", "--concurrency 4", GATED);
    queue.wait_lines("began", 2);
    assert_eq!(queue.sorted("began"), ["a1", "a1"]);
    queue.go();
    queue.wait_lines("began", 4);
    queue.ok("topic delete n");
    assert_eq!(worker.code(), Some(1));
}
