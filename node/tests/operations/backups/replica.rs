//! Loses a disk, runs the commands of `docs/guides/replica.md`, and counts the jobs that are lost
//! or repeated. A job's value is its name, which begins with its kind.

use crate::support::{Cluster, HANG, program, quick, rebalancing, wait_for, wait_settled};
use crate::{described, json, ok, producing, run, text, wait_dead, words};
use narad_core::routing::partition_for_key;
use serde_json::Value;
use std::process::Command;
use std::time::UNIX_EPOCH;

const GUIDE: &str = include_str!("../../../docs/guides/replica.md");
const PARTITIONS: u32 = 6;
/// The node that the guide forgets.
const LOST_NODE: &str = "n3";
const DAY_MS: u64 = 24 * 3_600_000;

/// The guide's blocks of commands, in its order.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Block {
    Create,
    ListLoss,
    Forget,
    Save,
    ProduceAll,
    CreateAnew,
    ProduceByTime,
}

impl Block {
    fn commands(self) -> &'static str {
        let blocks: Vec<&str> = GUIDE.split("```sh\n").skip(1).collect();
        assert_eq!(blocks.len(), Self::ProduceByTime as usize + 1);
        let (commands, _) = blocks[self as usize].split_once("```").unwrap();
        commands
    }
}

struct Job {
    name: String,
    partition: usize,
    at_ms: Option<u64>,
}

/// Three nodes with the guide's topics.
struct Drill {
    cluster: Cluster,
    server: String,
    /// The owners of the partitions of `orders` before the loss.
    owners: Vec<String>,
    copy_owners: Vec<String>,
}

impl Drill {
    fn start(name: &str) -> Self {
        // The guide waits for a new node to get its share.
        let mut cluster = rebalancing(quick::founders(name, 3, &[]));
        cluster.start_ready();
        let mut drill = Self {
            server: cluster.nodes[0].addr(),
            cluster,
            owners: Vec::new(),
            copy_owners: Vec::new(),
        };

        drill.follow(Block::Create);
        drill.owners = drill.owners_of("orders");
        drill.copy_owners = drill.owners_of("orders-copy");
        assert!(described(&drill.server, "orders")["warnings"].is_null());
        drill
    }

    fn owners_of(&self, topic: &str) -> Vec<String> {
        let view = described(&self.server, topic);
        let partitions = view["partitions"].as_array().unwrap();
        partitions
            .iter()
            .map(|partition| partition["owner"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Runs a block of the guide, and returns what it printed.
    fn follow(&self, block: Block) -> String {
        self.run_in_shell(block.commands())
    }

    fn run_in_shell(&self, commands: &str) -> String {
        let mut shell = Command::new("bash");
        shell
            .args(["-euo", "pipefail", "-c"])
            .arg(format!("narad() {{ \"$program\" \"$@\"; }}\n{commands}"))
            .env("program", std::path::absolute(program()).unwrap())
            .env("NARAD_SERVER", &self.server)
            .current_dir(&self.cluster.dir);
        narad_launch::process::limit_time(&mut shell, HANG);

        let output = shell.output().unwrap();
        assert!(output.status.success(), "{commands}: {}", text(&output));
        text(&output)
    }

    /// Every record that a topic holds.
    fn jobs(&self, topic: &str) -> Vec<Job> {
        let parse = |line: &str| {
            let record: Value = serde_json::from_str(line).unwrap();
            Job {
                name: record["value"].as_str().unwrap().to_owned(),
                partition: record["partition"].as_u64().unwrap() as usize,
                at_ms: record["at_ms"].as_u64(),
            }
        };
        ok(&self.server, &["replay", topic, "--json"])
            .lines()
            .map(parse)
            .collect()
    }

    /// Produces three jobs of each kind into each partition, with the kind's further JSON fields.
    fn produce(&self, kinds: &[(&str, String)]) -> Vec<String> {
        let mut names = Vec::new();
        for partition in 0..PARTITIONS {
            let mut lines = Vec::new();
            for (kind, fields) in kinds {
                for number in 0..3 {
                    let name = format!("{kind}-{partition}-{number}");
                    lines.push(format!(r#"{{"value":"{name}",{fields}}}"#));
                    names.push(name);
                }
            }

            let command = format!("produce orders --from-json --partition {partition}");
            let producer = producing(&self.server, &words(&command), &lines);
            let output = producer.wait_with_output().unwrap();
            assert!(output.status.success(), "{}", text(&output));
        }

        self.wait_copied(&names);
        names
    }

    /// Produces jobs at the node that will be lost, while the owner of their keys is dead. Their
    /// copies follow the keys, into a partition that `forget` will not name.
    fn produce_rerouted(&mut self) -> Vec<String> {
        let home = (0..self.owners.len())
            .find(|&index| self.owners[index] != LOST_NODE && self.copy_owners[index] != LOST_NODE)
            .expect("the lost node has only two partitions of each topic");
        let names: Vec<String> = (0..1_000)
            .map(|number| format!("rerouted-{number}"))
            .filter(|key| partition_for_key(key.as_bytes(), PARTITIONS).0 as usize == home)
            .take(5)
            .collect();

        let owner = self.owners[home].clone();
        assert!(self.cluster.node(&owner).stop().success());
        wait_dead(&mut self.cluster, 2, &owner);
        // A change is answered once this node has applied it, and so the death before it too.
        let node = self.cluster.node(LOST_NODE);
        run(&node.addr(), "topic alter orders --retry-backoff 1s..1m");

        for name in &names {
            let path = format!("/v1/topics/orders/produce?key={name}");
            let (status, body) = node.send("POST", &path, "", name).unwrap();
            assert!(status < 300, "{body}");
        }

        self.cluster.node(&owner).start_ready();
        self.wait_served();
        self.wait_copied(&names);
        for job in self.jobs("orders") {
            assert!(!names.contains(&job.name) || self.owners[job.partition] == LOST_NODE);
        }
        names
    }

    /// Waits until each running node reaches every partition.
    fn wait_served(&mut self) {
        for node in &mut self.cluster.nodes {
            if !node.runs() {
                continue;
            }
            for topic in ["orders", "orders-copy"] {
                wait_for("every partition is served", || {
                    let view = described(&node.addr(), topic);
                    let partitions = view["partitions"].as_array()?;
                    partitions
                        .iter()
                        .all(|partition| partition["known"] == true)
                        .then_some(())
                });
            }
        }
    }

    fn wait_copied(&self, names: &[String]) {
        wait_for("the copy has the jobs", || {
            let copies = self.jobs("orders-copy");
            let child = json(&self.server, &words("topic children orders"))["children"][0].take();
            let has_all = names
                .iter()
                .all(|name| copies.iter().any(|job| job.name == *name));
            (has_all && child["lag_complete"] == true && child["lag_records"] == 0).then_some(())
        });
    }

    /// Runs workers until only the jobs for tomorrow are left, and returns a name for each run.
    fn work(&self) -> Vec<String> {
        let mut args = words("work orders --concurrency 4 --until-empty -- sh -c");
        args.push(r#"echo "$(cat)""#);
        let mut runs = Vec::new();
        wait_for("every job for today is finished", || {
            runs.extend(ok(&self.server, &args).lines().map(String::from));
            let left = run(&self.server, "peek orders --in-flight --json")
                + &run(&self.server, "peek orders");
            left.lines().all(is_for_tomorrow).then_some(())
        });
        runs
    }

    /// Wipes the disk of the node, which has ended, and follows the guide until the copy is saved.
    fn forget_and_save(&mut self) {
        std::fs::remove_dir_all(&self.cluster.node(LOST_NODE).dir).unwrap();
        wait_dead(&mut self.cluster, 0, LOST_NODE);

        // The guide tells its reader to take the number of deaths from the dry run.
        let loss = self.follow(Block::ListLoss);
        let (_, rest) = loss.split_once("--deaths ").expect(&loss);
        let (deaths, _) = rest.split_once(' ').expect(&loss);
        let (forget, _) = Block::Forget.commands().split_once("--deaths ").unwrap();
        self.run_in_shell(&format!("{forget}--deaths {deaths}"));

        self.wait_served();
        self.follow(Block::Save);
    }
}

fn is_for_tomorrow(name: &str) -> bool {
    name.starts_with("tomorrow")
}

/// Loses a disk that has jobs of every kind, and recovers with one of the guide's ways to produce.
/// Returns the jobs that still wait for tomorrow.
fn lose_and_recover(drill: &mut Drill, way: Block) -> Vec<String> {
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let due_ms = now_ms + DAY_MS;
    let today = format!(r#""time_ms":{now_ms}"#);
    let yesterday = format!(r#""time_ms":{}"#, now_ms - DAY_MS);

    let finished = drill.produce(&[("old", yesterday.clone()), ("recent", today.clone())]);
    assert_eq!(drill.work().len(), finished.len());

    let mut unfinished = drill.produce_rerouted();
    unfinished.extend(drill.produce(&[
        ("ready", today),
        ("delayed", format!(r#"{yesterday},"delay":"2s""#)),
        ("tomorrow", format!(r#"{yesterday},"at_ms":{due_ms}"#)),
    ]));
    let repeats_max = repeats_max(drill, way, &unfinished);

    drill.cluster.node(LOST_NODE).kill();
    drill.forget_and_save();
    drill.follow(way);
    wait_settled(&drill.server);

    // A job for tomorrow counts as a run if it waits with its due time.
    let mut runs = drill.work();
    assert!(!runs.iter().any(|name| is_for_tomorrow(name)), "{runs:?}");
    let waiting = drill
        .jobs("orders")
        .into_iter()
        .filter(|job| job.at_ms == Some(due_ms));
    runs.extend(waiting.map(|job| job.name));

    let lost: Vec<&String> = unfinished
        .iter()
        .filter(|name| !runs.contains(name))
        .collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    let repeats = runs.len() - unfinished.len();
    println!(
        "{way:?}: {repeats} repeats for {} jobs",
        finished.len() + unfinished.len()
    );
    assert!(repeats <= repeats_max, "more than {repeats_max}: {runs:?}");

    unfinished.retain(|name| is_for_tomorrow(name));
    unfinished
}

/// Each copy that survives and passes the filter runs once. That is a repeat, unless it replaces an
/// unfinished job of the lost disk.
fn repeats_max(drill: &Drill, way: Block, unfinished: &[String]) -> usize {
    let mut replayed = drill.jobs("orders-copy");
    replayed.retain(|job| drill.copy_owners[job.partition] != LOST_NODE);
    if way == Block::ProduceByTime {
        replayed.retain(|job| !job.name.starts_with("old"));
    }

    let mut at_risk = drill.jobs("orders");
    at_risk
        .retain(|job| drill.owners[job.partition] == LOST_NODE && unfinished.contains(&job.name));
    assert!(!at_risk.is_empty());
    replayed.len() - at_risk.len()
}

#[test]
fn the_whole_copy_brings_back_every_job_and_is_made_anew() {
    let mut drill = Drill::start("replica-whole");
    let waiting = lose_and_recover(&mut drill, Block::ProduceAll);

    let join = format!("--join={}", drill.server);
    let joiner = drill.cluster.add("n4", &[&join]);
    drill.cluster.nodes[joiner].start_ready();
    drill.follow(Block::CreateAnew);
    drill.wait_served();
    drill.wait_copied(&waiting);
}

#[test]
fn the_filter_by_time_keeps_rerouted_and_scheduled_jobs() {
    lose_and_recover(&mut Drill::start("replica-time"), Block::ProduceByTime);
}
