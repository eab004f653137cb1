//! Schedules: their commands and their refusals. Tests move the nodes' clocks instead of waiting.

mod failures;
mod scale;
mod times;

use crate::client::with_client;
use crate::support::{Cluster, Node, founders, wait_for};
use crate::{fails, json, ok, run, says, words};
use narad_core::ids::{Offset, PartitionIndex};
use serde_json::Value;
use std::time::{Duration, SystemTime};

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;
/// Midnight in UTC of a Monday in 2035.
const MONDAY_MS: u64 = 2_051_222_400_000;

/// Running nodes with a topic `t`, whose clocks begin at `start_ms`.
struct Site {
    cluster: Cluster,
    servers: String,
}

impl Site {
    fn at(mut cluster: Cluster, start_ms: u64) -> Self {
        let clock = cluster.dir.join("clock").display().to_string();
        for node in &mut cluster.nodes {
            node.env.push(("NARAD_CLOCK_FILE".into(), clock.clone()));
        }
        let servers = Vec::from_iter(cluster.nodes.iter().map(Node::addr)).join(",");

        let mut site = Self { cluster, servers };
        site.write_clock(start_ms);
        site.cluster.start_ready();
        site.run("topic create t");
        site
    }

    fn alone(name: &str) -> Self {
        Self::at(founders(name, 1, &[]), MONDAY_MS)
    }

    fn write_clock(&self, time_ms: u64) {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let ahead_ms = time_ms as i64 - now.unwrap().as_millis() as i64;

        let new = self.cluster.dir.join("clock.new");
        std::fs::write(&new, ahead_ms.to_string()).unwrap();
        std::fs::rename(new, self.cluster.dir.join("clock")).unwrap();
    }

    /// Steps the clocks, as an operator who then confirms them.
    fn set_clock(&mut self, time_ms: u64) {
        self.write_clock(time_ms);
        self.confirm_clocks(time_ms);
    }

    fn confirm_clocks(&mut self, time_ms: u64) {
        for node in &mut self.cluster.nodes {
            if !node.runs() {
                continue;
            }
            wait_for("the node has the new time", || {
                let expected_ms = time_ms..time_ms + 5 * MINUTE_MS;
                expected_ms.contains(&node_time_ms(node)).then_some(())
            });
            run(&node.addr(), &format!("cluster confirm-clock {}", node.id));
        }
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        run(&self.servers, line)
    }

    /// Sets the schedule `s` of `t`.
    #[track_caller]
    fn set(&self, cron: &str, flags: &str) -> String {
        let set = ["schedule", "set", "t", "s", "--cron", cron];
        ok(
            &self.servers,
            &[&set[..], &Vec::from_iter(flags.split_whitespace())].concat(),
        )
    }

    fn schedules(&self) -> Vec<Value> {
        let listed = json(&self.servers, &words("schedule list t"));
        listed["schedules"].as_array().unwrap().clone()
    }

    /// Waits for a state of the first schedule of `t`.
    #[track_caller]
    fn wait(&self, is_so: impl Fn(&Value) -> bool) -> Value {
        wait_for("the schedule comes to that state", || {
            Some(self.schedules().remove(0)).filter(&is_so)
        })
    }

    /// The time and the value of each job in the logs of `t`, by time.
    fn jobs(&self) -> Vec<(u64, String)> {
        let servers = self.servers.split(',').map(String::from).collect();
        let mut jobs = with_client(servers, async |client| {
            let mut jobs = Vec::new();
            for partition in client.describe_topic("t").await.unwrap().partitions {
                let mut replay =
                    client.replay("t", PartitionIndex(partition.index), Offset(0), None);
                while let Some(batch) = replay.next().await.unwrap() {
                    for record in batch.records.into_iter().map(|job| job.record) {
                        let at = record.extras.header("narad-run-at-ms").unwrap();
                        let at = str::from_utf8(at).unwrap().parse().unwrap();
                        jobs.push((at, String::from_utf8(record.value).unwrap()));
                    }
                }
            }
            jobs
        });

        jobs.sort();
        jobs
    }

    fn times(&self) -> Vec<u64> {
        self.jobs().into_iter().map(|(at, _)| at).collect()
    }

    /// Waits until a schedule of one second has run, so that the leader has had every chance to run
    /// the others.
    fn wait_for_witness(&self) {
        self.run("topic create witness --partitions 1 --if-not-exists");
        let before =
            json(&self.servers, &words("schedule set witness w --every 1s"))["runs"].clone();
        wait_for("the witness runs", || {
            let listed = json(&self.servers, &words("schedule list witness"));
            (listed["schedules"][0]["runs"].as_u64()? > before.as_u64()? + 1).then_some(())
        });
    }
}

fn node_time_ms(node: &Node) -> u64 {
    let addr = node.addr();
    with_client(vec![addr.clone()], async move |client| {
        let node = client
            .connect(&addr, Duration::from_secs(60))
            .await
            .unwrap();
        let answer = node.info_request().send().promise.await.unwrap();
        answer.get().unwrap().get_time_ms()
    })
}

#[test]
fn set_prints_the_next_three_times_in_the_zone() {
    let site = Site::alone("schedule-set");

    let printed = site.set("30 2 * * *", "--zone europe/berlin --value sales");

    says(
        &printed,
        &[
            "2035-01-01 02:30:00 CET",
            "2035-01-02 02:30",
            "2035-01-03 02:30",
        ],
    );
    says(
        &site.run("schedule list t"),
        &["30 2 * * * Europe/Berlin", "sales"],
    );
}

#[test]
fn a_worker_gets_the_schedule_and_the_time_of_its_run() {
    let mut site = Site::alone("schedule-work");
    site.set("0 1 * * *", "--value sales --key k --header team=billing");
    site.set_clock(MONDAY_MS + HOUR_MS);

    let echo = "echo $NARAD_HEADER_NARAD_SCHEDULE $NARAD_HEADER_NARAD_RUN_AT_MS $NARAD_HEADER_TEAM $NARAD_KEY $(cat)";
    let printed = ok(
        &site.servers,
        &["work", "t", "--count", "1", "--", "sh", "-c", echo],
    );

    assert_eq!(
        printed,
        format!("s {} billing k sales\n", MONDAY_MS + HOUR_MS)
    );
}

#[test]
fn run_produces_the_job_now_and_leaves_the_schedule_alone() {
    let site = Site::alone("schedule-run");
    site.set("0 1 * * *", "--value sales");
    let before = site.schedules();

    site.run("schedule run t s");

    assert_eq!(site.run("consume t --follow --count 1"), "sales\n");
    assert_eq!(site.schedules(), before);
}

#[test]
fn a_wrong_schedule_is_refused_with_its_cause_and_only_a_right_one_finalises_the_upgrade() {
    let site = Site::alone("schedule-wrong");
    site.run("topic create ordered --ordered");
    site.run("topic create small --max-record-bytes 1KiB");
    site.run("topic create later --parent t --delay 1h");
    let long = format!("t s --every 1m --value {}", "x".repeat(5_000));
    let medium = format!("small s --every 1m --value {}", "x".repeat(2_000));

    for (line, cause) in [
        ("t s", "--cron"),
        ("t s --every 999ms", "1s to 366d"),
        ("t s --every 0s", "1s to 366d"),
        ("t s --every 60", "unit"),
        ("t s --every 1m --zone UTC", "--zone"),
        ("t s --every 1m --max-late 0s", "at least 1s"),
        ("t s --cron daily", "five fields"),
        ("t s/t --every 1m", "name"),
        ("typo s --every 1m", "typo"),
        ("t s --every 1m --dedup-id a", "dedup_until_done"),
        ("t s --every 1m --header narad.reason=a", "narad.reason"),
        ("t s --every 1m --header narad-schedule=a", "itself"),
        ("ordered s --every 1m", "needs a key"),
        ("later s --every 1m", "delay child"),
        (&long, "4096"),
        (&medium, "1024"),
    ] {
        says(
            &fails(&site.servers, &words(&format!("schedule set {line}"))),
            &[cause],
        );
    }
    for (cron, zone, cause) in [
        ("0 0 31 4 *", "UTC", "does not exist"),
        ("0 0 * * *", "Berlin", "Europe/Berlin"),
    ] {
        let set = ["schedule", "set", "t", "s", "--cron", cron, "--zone", zone];
        says(&fails(&site.servers, &set), &[cause]);
    }
    for verb in ["pause", "resume", "run", "delete"] {
        says(
            &fails(&site.servers, &["schedule", verb, "t", "typo"]),
            &["no schedule \"typo\""],
        );
    }

    assert!(site.schedules().is_empty());
    let oldest_release = || json(&site.servers, &words("cluster members"))["oldest_release"].take();
    assert_eq!(oldest_release(), "0.19.0");

    site.set("0 1 * * *", "");
    assert_eq!(oldest_release(), "0.20.0");
}

#[test]
fn with_manual_finalisation_a_schedule_waits_for_the_operator() {
    let mut cluster = founders("schedule-manual", 1, &[]);
    cluster.nodes[0]
        .env
        .push(("NARAD_FINALIZE".into(), "manual".into()));
    let server = crate::with_topic(&mut cluster);
    let set = words("schedule set t s --every 1h");

    says(&fails(&server, &set), &["finalize-upgrade"]);
    run(&server, "cluster finalize-upgrade");
    ok(&server, &set);
}

#[test]
fn a_deleted_topic_takes_its_schedules_along() {
    let site = Site::alone("schedule-deleted");
    site.run("schedule set t s --every 1s");

    site.run("topic delete t");
    site.run("topic create t");
    site.wait_for_witness();

    assert_eq!((site.schedules(), site.jobs()), (vec![], vec![]));
}

#[test]
fn a_typed_queue_sets_and_deletes_a_schedule() {
    use narad_client::{Client, Credentials, Schedule};
    let site = Site::alone("schedule-typed");
    let client = Client::new(vec![site.servers.clone()], Credentials::default()).unwrap();
    let numbers = client.queue::<[u32; 2]>("t");

    crate::on_tokio(async {
        let every_second = Schedule::every(Duration::from_millis(SECOND_MS));
        numbers
            .set_schedule("s", every_second, &[1, 2])
            .await
            .unwrap();
        site.wait(|schedule| schedule["runs"] != 0);

        let paused = numbers.pause_schedule("s", true).await.unwrap();
        assert_eq!(numbers.list_schedules().await.unwrap(), [paused]);
        assert!(numbers.delete_schedule("s").await.unwrap().is_some());
        assert_eq!(numbers.delete_schedule("s").await.unwrap(), None);
    });

    assert_eq!(site.jobs()[0].1, "[1,2]");
}

#[test]
fn all_topics_are_listed_together_and_commands_name_the_schedules_of_theirs() {
    let site = Site::alone("schedule-all");
    site.run("topic create a");
    site.run("schedule set t nightly --cron @daily");
    site.run("schedule set a weekly --cron @weekly");

    let listed = json(&site.servers, &words("schedule list"))["schedules"].take();
    let row =
        |at: usize| ["topic", "name", "cron"].map(|field| listed[at][field].as_str().unwrap());

    assert_eq!(
        [row(0), row(1)],
        [["a", "weekly", "0 0 * * 0"], ["t", "nightly", "0 0 * * *"]]
    );
    says(
        &site.run("schedule list"),
        &["a/weekly", "(Sun)", "t/nightly"],
    );
    for line in ["topic describe t", "topic delete t --dry-run"] {
        let said = site.run(line);
        assert!(
            said.contains("nightly") && !said.contains("weekly"),
            "{said}"
        );
    }
}
