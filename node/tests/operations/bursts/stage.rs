//! The smallest node, with everything that a call can name.

use crate::support::{Cluster, Node, founders, wait_for};
use narad_core::budget::min_memory_budget_bytes;
use narad_core::defaults::SCHEDULES_MAX;
use narad_launch::http::metric;
use narad_wire::view::PartitionView;
use serde_json::{Value, json};

pub(super) const BUDGET_BYTES: u64 = min_memory_budget_bytes(1);
/// The name of the topic that calls are about, and of a user, a schedule and the jobs' key.
pub(super) const SUBJECT: &str = "t";
/// A topic that is attached to nothing.
pub(super) const CHILD: &str = "child";
/// A topic that does not exist.
pub(super) const NEW: &str = "new";
/// The subject has at least so many ready jobs, in its first partition.
pub(super) const JOB_COUNT: u64 = 16;
const BATCH_JOBS: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) name: &'static str,
    /// Topics beside the subject, each with three partitions and a large schedule.
    pub(super) topic_count: usize,
    /// The partitions of the subject.
    pub(super) partition_count: u32,
    pub(super) job_bytes: usize,
    /// How long a consume over RPC waits for jobs.
    pub(super) wait_ms: u32,
}

impl Shape {
    pub(super) const SMALL: Self = Self {
        name: "bursts-small",
        topic_count: 0,
        partition_count: 1,
        job_bytes: 10,
        wait_ms: 0,
    };
}

pub(super) struct Stage {
    cluster: Cluster,
    pub(super) shape: Shape,
    /// The value of every job.
    pub(super) job: String,
    /// An administrator's token.
    pub(super) token: String,
    pub(super) topic_id: u64,
    /// The end of the subject's first partition.
    end: u64,
}

/// Starts a node that needs neither TLS nor logins, but can have users. Also returns a token.
fn start_with_administrator(name: &str) -> (Cluster, String) {
    let memory = format!("--memory={BUDGET_BYTES}");
    let mut cluster = founders(
        name,
        1,
        &["--shards=1", &memory, "--tls=optional", "--access=off"],
    );
    let certs = cluster.dir.join("certs").display().to_string();
    let server = cluster.nodes[0].addr();
    let run = |line: &str| {
        let mut command = crate::narad(&server, &Vec::from_iter(line.split(' ')));
        let output = command.env("NARAD_CERTS_DIR", &certs).output().unwrap();
        assert!(output.status.success(), "{}", crate::text(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };

    run("cert ca");
    run("cert node n1");
    cluster.nodes[0].set("--certs-dir", &certs);
    cluster.start_ready();
    (cluster, run("user add root admin --token --as-node n1"))
}

impl Stage {
    pub(super) fn start(shape: Shape) -> Self {
        let (cluster, token) = start_with_administrator(shape.name);
        let mut stage = Self {
            cluster,
            token,
            shape,
            job: "j".repeat(shape.job_bytes),
            topic_id: 0,
            end: 0,
        };

        let fillers = Vec::from_iter((0..shape.topic_count).map(|number| format!("topic{number}")));
        for name in fillers
            .iter()
            .map(String::as_str)
            .chain([CHILD, "letters", "probe"])
        {
            stage.succeed("POST /v1/topics", &json!({ "name": name }).to_string());
        }

        // One schedule is left for the subject.
        let schedule = json!({ "every_ms": 86_400_000, "payload": "j".repeat(4_000) }).to_string();
        for name in fillers.iter().take(SCHEDULES_MAX as usize - 1) {
            stage.succeed(&format!("PUT /v1/topics/{name}/schedules/daily"), &schedule);
        }
        stage.repair();
        stage
    }

    pub(super) fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    pub(super) fn restart(&mut self) {
        self.cluster.nodes[0].restart();
    }

    pub(super) fn login_header(&self) -> String {
        format!("Authorization: Bearer {}\r\n", self.token)
    }

    /// Repeats a request for as long as the node says that it may.
    fn send(&self, call: &str, body: &str) -> (u16, String) {
        let (method, path) = call.split_once(' ').unwrap();
        wait_for(call, || {
            let response = self.node().send(method, path, &self.login_header(), body);
            response.filter(|(status, _)| *status != 503)
        })
    }

    #[track_caller]
    pub(super) fn succeed(&self, call: &str, body: &str) -> String {
        let (status, text) = self.send(call, body);
        assert!(status < 300, "{call}: {status} {text}");
        text
    }

    /// Undoes what a burst has changed. Most of these requests find nothing to do, and are refused.
    pub(super) fn repair(&mut self) {
        self.send("DELETE /v1/cluster/members/n1/decommission", "");
        self.send("DELETE /v1/topics/t/redrive", "");
        self.send("DELETE /v1/topics/t/children/child", "");
        self.send("DELETE /v1/topics/new", "");
        self.send("DELETE /v1/users/other", "");
        self.send("POST /v1/users", r#"{"username":"t","token":true}"#);

        let mut topic = self
            .describe_subject()
            .unwrap_or_else(|| self.create_subject());
        if topic["settings"]["paused"] == true {
            self.succeed("DELETE /v1/topics/t/pause", "");
        }
        self.succeed("PUT /v1/topics/t/schedules/t", super::http::SCHEDULE);

        let partition: PartitionView =
            serde_json::from_value(topic["partitions"][0].take()).unwrap();
        self.topic_id = topic["id"].as_u64().unwrap();
        self.end = partition.hwm;
        self.produce(JOB_COUNT.saturating_sub(partition.ready()));
    }

    /// Adds at least so many jobs to the first partition.
    pub(super) fn produce(&mut self, job_count: u64) {
        for _ in 0..job_count.div_ceil(BATCH_JOBS as u64) {
            self.produce_batch(0);
            self.end += BATCH_JOBS as u64;
        }
    }

    /// Jobs come in batches, since the read of one job takes the memory of its whole batch.
    pub(super) fn produce_batch(&self, partition: u32) {
        let batch = format!("{{\"payload\":\"{}\"}}\n", self.job).repeat(BATCH_JOBS);
        self.succeed(
            &format!("POST /v1/topics/t/records?partition={partition}&key=t"),
            &batch,
        );
    }

    /// An offset in the subject's first partition. Each client gets another, while there are any.
    pub(super) fn offset_for(&self, client: usize) -> u64 {
        self.end.saturating_sub(1 + client as u64)
    }

    /// An offset after which the subject's first partition has several jobs.
    pub(super) const fn replay_start(&self) -> u64 {
        self.end - JOB_COUNT
    }

    fn describe_subject(&self) -> Option<Value> {
        let (status, text) = self.send("GET /v1/topics/t?partition=0", "");
        (status == 200).then(|| serde_json::from_str(&text).unwrap())
    }

    /// The subject has keys to list, can have dead letters, and is a dead-letter topic itself.
    fn create_subject(&self) -> Value {
        let subject = json!({
            "name": SUBJECT,
            "partitions": self.shape.partition_count,
            "fair": true,
            "dead_letter": "letters",
            "max_deliveries": 1_000,
        });
        let source = json!({ "name": "source", "dead_letter": SUBJECT, "max_deliveries": 1 });

        let created = self.succeed("POST /v1/topics", &subject.to_string());
        self.send("POST /v1/topics", &source.to_string());
        serde_json::from_str(&created).unwrap()
    }

    pub(super) fn run_one_job(&self) {
        self.succeed("POST /v1/topics/probe/produce", "job");
        let leased = self.succeed("POST /v1/topics/probe/leases?wait=20s", "");
        assert!(leased.contains("job"), "{leased}");
        self.succeed("POST /v1/topics/probe/acks", &leased);
    }

    /// Waits until the calls have given all their memory back.
    pub(super) fn wait_until_idle(&self) {
        wait_for("the memory of calls is free", || {
            let (_, text) = self.node().http("GET", "/metrics")?;
            let used = |share| {
                metric(
                    &text,
                    &format!("narad_memory_used_bytes{{share=\"{share}\""),
                )
            };
            (["requests", "answers", "polls"].map(used) == [Some(0); 3]).then_some(())
        });
    }

    /// How many connections the node has closed because they held memory, and did not move.
    pub(super) fn stalled_connections(&self) -> u64 {
        let name = "narad_memory_closed_connections_total";
        wait_for(name, || self.node().metric(name))
    }

    pub(super) fn disk_read_bytes(&self) -> u64 {
        let counts = std::fs::read_to_string(format!("/proc/{}/io", self.node().pid())).unwrap();
        let bytes = counts
            .lines()
            .find_map(|line| line.strip_prefix("read_bytes: "));
        bytes.unwrap().parse().unwrap()
    }

    pub(super) fn forget_peak(&self) {
        std::fs::write(format!("/proc/{}/clear_refs", self.node().pid()), "5").unwrap();
    }

    pub(super) fn peak_bytes(&self) -> u64 {
        crate::peak_bytes(self.node().pid())
    }
}
