//! `narad work` with real commands. Commands wait for files, so no test depends on how long
//! something takes.

mod failures;
mod harmless;
mod lost_jobs;
mod outcomes;
mod topics;

use crate::json_lines;
use crate::setup::{fails, founding, produce};
use crate::support::commands::{narad, ok};
use crate::support::{Cluster, wait_settled};
use narad_launch::process::signal;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

/// Says that it runs, and ends when the test lets it.
const GATED: &str =
    "v=$(cat); echo $v$NARAD_DELIVERIES >> began; until [ -e go ]; do sleep 0.1; done";
/// Has a child that ignores SIGTERM, and never ends.
const STUCK: &str = "(trap '' TERM; exec sleep 1000) & echo $! >> pids; wait";

struct Queue {
    cluster: Cluster,
    server: String,
}

fn wait_for(label: &str, mut is_so: impl FnMut() -> bool) {
    crate::support::wait_for(label, || is_so().then_some(()));
}

/// Is killed when its test fails.
struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Worker {
    fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }

    fn code(mut self) -> Option<i32> {
        wait_for("the worker ends", || self.has_ended());
        self.0.wait().unwrap().code()
    }
}

impl Queue {
    /// A node with the topics `t` and `dead`.
    fn new(settings: &str) -> Self {
        let (cluster, server) = founding(1, &[]);
        let queue = Self { cluster, server };
        queue.ok("topic create dead --partitions 1");
        queue.ok(&format!("topic create t --partitions 1 {settings}"));
        queue
    }

    fn ok(&self, line: &str) -> String {
        ok(&self.server, &Vec::from_iter(line.split_whitespace()))
    }

    fn produce_json(&self, records: &[Value]) {
        let file = self.cluster.dir.join("records");
        let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
        std::fs::write(&file, lines).unwrap();
        let args = [
            "produce",
            "t",
            "--from-json",
            "--file",
            file.to_str().unwrap(),
        ];
        ok(&self.server, &args);
        wait_settled(&self.server);
    }

    /// The owner of the only partition of `t`.
    fn owner(&self) -> Value {
        json_lines(&self.ok("topic describe t --json"))[0]["partitions"][0]["owner"].clone()
    }

    fn move_to(&self, id: &str) {
        if self.owner() != id {
            self.ok(&format!("cluster move t/0 --to {id}"));
            wait_settled(&self.server);
        }
        assert_eq!(self.owner(), id);
    }

    fn command(&self, flags: &str, script: &str) -> Command {
        self.command_for("t", flags, script)
    }

    fn command_for(&self, topics: &str, flags: &str, script: &str) -> Command {
        let mut command = narad(&self.server, &["work", topics, "--json"]);
        let file = |name| File::create(self.cluster.dir.join(name)).unwrap();
        command
            .args(flags.split_whitespace())
            .args(["--", "sh", "-c", script])
            .current_dir(&self.cluster.dir)
            .stdout(file("out"))
            .stderr(file("errors"))
            .process_group(0);
        command
    }

    fn work(&self, flags: &str, script: &str) -> Worker {
        Worker(self.command(flags, script).spawn().unwrap())
    }

    fn bytes(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.cluster.dir.join(name)).unwrap_or_default()
    }

    fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(&self.bytes(name)).into()
    }

    fn sorted(&self, name: &str) -> Vec<String> {
        let mut lines = Vec::from_iter(self.text(name).lines().map(String::from));
        lines.sort();
        lines
    }

    fn wait_lines(&self, name: &str, count: usize) {
        wait_for(name, || self.sorted(name).len() >= count);
    }

    fn wait_told(&self, text: &str) {
        wait_for(text, || self.text("errors").contains(text));
    }

    fn go(&self) {
        File::create(self.cluster.dir.join("go")).unwrap();
    }

    /// Acknowledged, failed, not settled.
    fn totals(&self) -> [u64; 3] {
        self.counts(["acknowledged", "failed", "delivered_again"])
    }

    fn counts(&self, names: [&str; 3]) -> [u64; 3] {
        let errors = self.text("errors");
        let line = errors
            .lines()
            .rfind(|line| line.contains("\"acknowledged\""));
        let totals: Value = serde_json::from_str(line.expect(&errors)).unwrap();
        names.map(|name| totals[name].as_u64().unwrap())
    }

    /// Takes so many records; each as its value and its count of deliveries.
    fn take(&self, count: usize) -> Vec<String> {
        let lines = json_lines(&self.ok(&format!("consume t --json --follow --count {count}")));
        let shown = |record: &Value| {
            format!(
                "{}{}",
                record["value"].as_str().unwrap(),
                record["deliveries"]
            )
        };
        lines.iter().map(shown).collect()
    }

    fn wait_no_orphan(&self) {
        assert!(!self.sorted("pids").is_empty());
        for pid in self.sorted("pids") {
            wait_for("the process ends", || {
                let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
                !stat.is_ok_and(|stat| stat.contains("(s") && !stat.contains(") Z"))
            });
        }
    }
}

#[test]
fn a_command_gets_the_value_as_input_and_the_rest_as_variables() {
    let queue = Queue::new("");
    let headers = json!({"a-b": "$(touch hit)", "a.b": "second", "é=": "x\ny", "nul": "a\0"});
    queue.produce_json(&[
        json!({"value_hex": "00ff0a", "key_hex": "6bff", "headers": headers}),
        json!({"value": ""}),
        json!({"value": "", "key_hex": "0001"}),
        json!({"value": "", "key": "k".repeat(200_000)}),
    ]);

    let script = "cat > in$NARAD_OFFSET; cat /proc/$$/environ > env$NARAD_OFFSET; echo done";
    let mut command = queue.command("--until-empty --fail-empty", script);
    for stale in ["KEY", "HEX_KEY", "HEADER_OLD", "OMITTED", "OFFSET"] {
        command.env(format!("NARAD_{stale}"), "stale");
    }
    assert_eq!(Worker(command.spawn().unwrap()).code(), Some(0));

    assert_eq!(queue.totals(), [4, 0, 0]);
    assert_eq!(queue.text("out"), "done\n".repeat(4));
    assert_eq!(queue.bytes("in0"), b"\0\xff\n");

    let own: [&[&str]; 4] = [
        &[
            "HEADER_A_B=$(touch hit)",
            "HEADER___=x\\ny",
            "HEX_HEADER_NUL=6100",
            "KEY=k\\xff",
            "OMITTED=NARAD_HEADER_A_B",
        ],
        &[],
        &["HEX_KEY=0001"],
        &["OMITTED=NARAD_KEY"],
    ];
    for (offset, own) in own.into_iter().enumerate() {
        let all = queue.bytes(&format!("env{offset}"));
        let ours = all
            .split(|byte| *byte == 0)
            .filter_map(|variable| variable.strip_prefix(b"NARAD_"));
        let mut got = Vec::from_iter(ours.map(|variable| variable.escape_ascii().to_string()));
        let names = [
            "HE",
            "KEY",
            "OMITTED",
            "TOPIC",
            "PARTITION",
            "OFFSET",
            "DELIVERIES",
        ];
        got.retain(|variable| names.iter().any(|name| variable.starts_with(name)));

        let place = format!("OFFSET={offset}");
        let mut wanted = [own, &["TOPIC=t", "PARTITION=0", &place, "DELIVERIES=1"]].concat();
        got.sort();
        wanted.sort();
        assert_eq!(got, wanted);
    }

    assert_eq!(
        queue.work("--until-empty --fail-empty", "true").code(),
        Some(1)
    );
}

#[test]
fn a_failure_is_retried_and_its_dead_letter_says_why() {
    let queue = Queue::new("--max-deliveries 2 --dead-letter dead --retry-backoff 10ms");
    produce(&queue.server, "t", "line\nsilent\nsignal\nlong\nonce\n");
    let script = r#"case $(cat) in
        line) printf 'first\nno such customer\n \n' >&2; exit 1;;
        silent) exit 3;;
        signal) kill -TERM $$;;
        long) head -c 300000 /dev/zero | tr '\0' x >&2; exit 1;;
        once) [ $NARAD_DELIVERIES = 2 ];;
    esac"#;
    assert_eq!(queue.work("--count 10", script).code(), Some(0));
    assert_eq!(queue.totals(), [1, 9, 0]);
    assert!(queue.text("errors").contains("first\nno such customer\n"));
    let dead = json_lines(&queue.ok("consume dead --json --follow --count 4"));
    let why = |record: &Value| {
        record["headers"]["narad.reason"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let mut reasons = Vec::from_iter(dead.iter().map(why));
    reasons.sort();
    let signal = "killed by signal 15 (SIGTERM)";
    let long = "x".repeat(512);
    assert_eq!(reasons, ["exit code 3", signal, "no such customer", &long]);
}

#[test]
fn a_command_that_cannot_run_or_a_wrong_topic_costs_no_delivery() {
    let queue = Queue::new("");
    produce(&queue.server, "t", "a\nb\n");
    let script = queue.cluster.dir.join("script");
    std::fs::write(&script, "#!/no/such/interpreter\n").unwrap();
    let refused = |topic, program| {
        let args = ["work", topic, "--concurrency", "2", "--", program];
        fails(&queue.server, 1, &args)
    };
    assert!(refused("t", "no-such-program").contains("no such program"));
    assert!(refused("t", script.to_str().unwrap()).contains("not executable"));
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    assert!(refused("t", script.to_str().unwrap()).contains("cannot run"));
    assert!(refused("typo", "true").contains("typo"));
    fails(&queue.server, 2, &["work", "t"]);
    assert_eq!(queue.take(2), ["a1", "b1"]);
}

#[test]
fn no_use_of_its_input_and_outputs_holds_a_job_up() {
    let queue = Queue::new("");
    queue.ok("produce t --count 4 --size 1MiB");
    let script = "case $NARAD_OFFSET in
        0) ;;
        1) exec <&- 2>&-; sleep 0.2;;
        2) head -c 1000000 /dev/zero >&2; wc -c;;
        3) sleep 1000 & echo $! >> pids;;
    esac";
    assert_eq!(queue.work("--count 4", script).code(), Some(0));
    assert_eq!(queue.totals(), [4, 0, 0]);
    assert_eq!(queue.text("out").trim(), "1048576");
    queue.wait_no_orphan();
}

#[test]
fn ctrl_c_lets_running_commands_finish_and_leaves_the_rest_untouched() {
    let queue = Queue::new("");
    produce(&queue.server, "t", "a\nb\nc\nd\n");
    let worker = queue.work("--concurrency 2 --grace 10m", GATED);
    queue.wait_lines("began", 2);
    assert_eq!(queue.ok("peek t"), "c\nd\n", "nothing is leased ahead");
    killpg(Pid::from_raw(worker.0.id().cast_signed()), Signal::SIGINT).unwrap();
    queue.wait_told("stopping");
    queue.go();
    assert_eq!(worker.code(), Some(0));
    assert_eq!(queue.totals(), [2, 0, 0]);
    assert_eq!(queue.take(2), ["c1", "d1"]);
}

#[test]
fn a_time_limit_the_grace_a_second_signal_and_sigkill_leave_no_process() {
    let queue = Queue::new("");
    produce(&queue.server, "t", "a\n");
    let worker = queue.work("--grace 100ms", STUCK);
    queue.wait_lines("pids", 1);
    signal(&worker.0, Signal::SIGTERM);
    assert_eq!((worker.code(), queue.totals()), (Some(1), [0, 0, 0]));
    queue.wait_told("\"given_back\":1");

    let mut worker = queue.work("--grace 1h", STUCK);
    queue.wait_lines("pids", 2);
    wait_for("a later signal ends it", || {
        signal(&worker.0, Signal::SIGINT);
        worker.has_ended()
    });
    assert_eq!((worker.code(), queue.totals()), (Some(1), [0, 0, 0]));
    queue.wait_told("\"given_back\":1");

    let worker = queue.work("--visibility-ms 1s", STUCK);
    queue.wait_lines("pids", 3);
    signal(&worker.0, Signal::SIGKILL);
    queue.wait_no_orphan();

    let polite = "trap 'exit 0' TERM; sleep 1000 & wait";
    assert_eq!(
        queue.work("--count 1 --time-limit 300ms", polite).code(),
        Some(0)
    );
    assert_eq!(queue.totals(), [0, 1, 0]);
    queue.wait_told("ran longer than 300ms");
}

#[test]
fn a_lost_lease_is_told_and_a_deleted_topic_ends_the_worker() {
    let queue = Queue::new("--visibility-ms 500ms");
    produce(&queue.server, "t", "a\n");
    let worker = queue.work("--grace 10m", GATED);
    queue.wait_lines("began", 1);
    signal(&worker.0, Signal::SIGSTOP);
    assert_eq!(queue.take(1), ["a2"]);
    signal(&worker.0, Signal::SIGCONT);
    queue.wait_told("t/0@0 has lost its lease");
    queue.ok("topic delete t");
    queue.go();
    assert_eq!((worker.code(), queue.totals()), (Some(1), [0, 0, 1]));
    queue.wait_told("unknownTopic");
}

#[test]
fn jobs_run_once_through_a_move_and_a_restart() {
    let (cluster, server) = founding(2, &[]);
    let mut queue = Queue { cluster, server };
    queue.ok("topic create t --partitions 1 --visibility-ms 10m");
    produce(&queue.server, "t", "a\nb\nc\n");
    let worker = queue.work("--concurrency 2 --count 3", GATED);
    queue.wait_lines("began", 2);
    let to = usize::from(queue.owner() == "n1");
    queue.move_to(&queue.cluster.nodes[to].id);
    assert!(queue.cluster.nodes[to].stop().success());
    queue.go();
    queue.cluster.nodes[to].start();
    assert_eq!((worker.code(), queue.totals()), (Some(0), [3, 0, 0]));
    assert_eq!(queue.sorted("began"), ["a1", "b1", "c1"]);
}
