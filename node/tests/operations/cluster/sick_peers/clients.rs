//! What a node does for the clients of a sick or distant peer, and what the command line does. The
//! client libraries share `schema/python/tests/outage_cases.toml`.

use super::jobs::Jobs;
use super::{three, three_machines, whole_response};
use crate::support::{founders, wait_for, wait_settled};
use crate::{run, says};
use narad_launch::network::{Link, Shape};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

#[test]
fn a_node_names_the_owners_to_avoid_and_fails_the_strict_check_when_it_is_alone() {
    let mut jobs = Jobs::in_use(three("sick-told"));
    let server = jobs.healthy().addr();
    let strict = || whole_response(&server, "GET /readyz?strict=true");

    jobs.cluster.node("n3").stop();
    jobs.wait_suspect("n3", "unreachable");
    let owners = wait_for("only n3 is avoided", || {
        jobs.healthy()
            .get("/v1/topics/t/owners")
            .filter(|owners| owners["avoided"] == json!(["n3"]))
    });
    assert_eq!(owners["owners"][jobs.partition_of("n3") as usize], "n3");
    assert_eq!(owners["dedup_window_ms"], 300_000);
    wait_for("n1 is fit", || strict().contains("200 ok").then_some(()));

    jobs.cluster.node("n2").stop();
    jobs.wait_suspect("n2", "unreachable");
    says(&strict(), &["503", "cannot reach most of the members"]);
    says(&whole_response(&server, "GET /readyz"), &["200 ok"]);
    says(
        &whole_response(&server, "GET /healthz"),
        &["narad-node: n1", "narad-condition: ready"],
    );
}

#[test]
fn the_command_line_passes_a_paused_first_server_and_draws_ids_for_the_others() {
    let mut jobs = Jobs::in_use(three("sick-command"));
    let servers = ["n3", "n1"]
        .map(|id| jobs.cluster.node(id).addr())
        .join(",");
    jobs.cluster.node("n3").pause();

    run(
        &servers,
        "produce t --count 60 --size 8 --auto-dedup --timeout 10m",
    );

    let mut leased_count = 0;
    wait_for("all jobs are at healthy owners", || {
        let path = "/v1/topics/t/leases?max=100&visibility=1h";
        leased_count += jobs.healthy().http("POST", path)?.1.lines().count();
        (leased_count == 60).then_some(())
    });
}

/// The addresses that have a connection to this port, even if no process has accepted it yet.
fn callers(port: u16) -> BTreeSet<String> {
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let port_in_hex = format!(":{port:04X}");
    let caller = |line: &str| {
        let mut addrs = line.split_whitespace().skip(1);
        addrs.next().filter(|local| local.ends_with(&port_in_hex))?;
        addrs.next().map(String::from)
    };

    sockets.lines().filter_map(caller).collect()
}

#[test]
fn a_command_waits_for_a_silent_server_for_as_long_as_its_timeout_says() {
    let mut cluster = founders("sick-connect", 1, &[]);
    cluster.start_ready();
    let node = cluster.node("n1");
    let server = node.addr();

    node.pause();
    let earlier = callers(node.port);
    let command = std::thread::spawn(move || run(&server, "topic list --timeout 10m"));

    let mut dials = BTreeSet::new();
    wait_for("the command dials again", || {
        assert!(!command.is_finished());
        dials.extend(&callers(node.port) - &earlier);
        (dials.len() > 1).then_some(())
    });
    node.signal(Signal::SIGCONT);
    command.join().unwrap();
}

/// A command on pipes that names n3 first, and whose timeout outlasts the test.
struct Piped(Child);

impl Piped {
    fn start(jobs: &mut Jobs, command: &str) -> Self {
        let servers = ["n3", "n1"].map(|id| jobs.cluster.node(id).addr());
        let child = Command::new(&jobs.healthy().program)
            .env_clear()
            .env("HOME", &jobs.cluster.dir)
            .args(command.split(' '))
            .args(["--timeout", "10m", "--server", &servers.join(",")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        Self(child.unwrap())
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_stream_of_lines_goes_on_beside_the_batches_that_wait_at_a_paused_node() {
    let mut jobs = Jobs::in_use(three("sick-stream"));
    let home = jobs.partition_of("n1");
    let producer = Piped::start(&mut jobs, &format!("produce t --partition {home}"));
    let mut input = producer.0.stdin.as_ref().unwrap();
    writeln!(input, "100").unwrap();
    jobs.wait_ran(&[100]);

    jobs.cluster.node("n3").pause();
    write_until_stored(&jobs, &producer);
}

#[test]
fn a_stream_of_lines_leaves_a_node_that_is_cut_off_from_its_peers_over_a_link() {
    narad_launch::skip_without!(Devices);
    let (cluster, network) = three_machines("sick-stream-cut");
    let mut jobs = Jobs::in_use(cluster);
    let home = jobs.partition_of("n1");
    let producer = Piped::start(&mut jobs, &format!("produce t --partition {home}"));
    writeln!(producer.0.stdin.as_ref().unwrap(), "100").unwrap();
    jobs.wait_ran(&[100]);

    network.set_both(2, [0, 1], Link::Cut);
    write_until_stored(&jobs, &producer);
}

#[test]
fn an_ordered_produce_leaves_a_node_that_is_cut_off_from_its_peers_over_a_link() {
    narad_launch::skip_without!(Devices);
    let (cluster, network) = three_machines("sick-ordered-cut");
    let mut jobs = Jobs::in_use(cluster);
    let [healthy, sick] = ["n1", "n3"].map(|id| jobs.cluster.node(id).addr());
    run(&sick, "topic create steps --partitions 3 --ordered");

    let topic = jobs.cluster.node("n3").get("/v1/topics/steps").unwrap();
    let is_at_n1 = |key: &String| {
        let partition = narad_core::routing::partition_for_key(key.as_bytes(), 3);
        topic["partitions"][partition.0 as usize]["owner"] == "n1"
    };
    let key = (0..100).map(|key| key.to_string()).find(is_at_n1).unwrap();
    let command = format!("produce steps --count 1 --size 8 --key {key} --timeout 90s");
    run(&healthy, &command);

    network.set_both(2, [0, 1], Link::Cut);
    run(&format!("{sick},{healthy}"), &command);
}

#[test]
fn a_new_command_passes_a_first_server_that_is_cut_off_over_a_link() {
    narad_launch::skip_without!(Devices);
    let (cluster, network) = three_machines("sick-first-cut");
    let mut jobs = Jobs::in_use(cluster);
    let [healthy, sick] = ["n1", "n3"].map(|id| jobs.cluster.node(id).addr());
    let home = jobs.partition_of("n1");
    let command = format!("produce t --count 1 --size 8 --partition {home} --timeout 90s");

    network.set_both(2, [0, 1], Link::Cut);

    // Until n3 has noticed the cut, the jobs stay in its ingress WAL.
    wait_for("a command's only job is at its owner", || {
        run(&format!("{sick},{healthy}"), &command);
        let (_, lines) = jobs.healthy().http("POST", "/v1/topics/t/leases")?;
        lines.lines().next().map(drop)
    });
}

fn write_until_stored(jobs: &Jobs, producer: &Piped) {
    let mut input = producer.0.stdin.as_ref().unwrap();
    wait_for("a later line is stored", || {
        for _ in 0..10 {
            writeln!(input, "later").unwrap();
            std::thread::sleep(Duration::from_millis(20));
        }
        let (_, lines) = jobs.healthy().http("POST", "/v1/topics/t/leases")?;
        lines.contains("later").then_some(())
    });
}

#[test]
fn a_following_consumer_goes_on_while_an_ack_waits_for_a_paused_owner() {
    let mut jobs = Jobs::in_use(three("sick-follow"));
    let sick = jobs.send(&format!("partition={}", jobs.partition_of("n3")));
    let mut consumer = Piped::start(&mut jobs, "consume t --follow --visibility-ms 1h");

    // A record is acked only when all of its line is read.
    let mut output = BufReader::with_capacity(1, consumer.0.stdout.take().unwrap());
    output.fill_buf().unwrap();
    jobs.cluster.node("n3").pause();
    let mut lines = output.lines().map(Result::unwrap);
    assert_eq!(lines.next(), Some(sick.to_string()));

    let reader = std::thread::spawn(move || lines.next());
    wait_for("a healthy owner's record is printed", || {
        jobs.send(&format!("partition={}", jobs.partition_of("n1")));
        reader.is_finished().then_some(())
    });
    assert!(reader.join().unwrap().unwrap().parse::<u64>().unwrap() > sick);
}

#[test]
fn distant_owners_get_a_fair_share_beside_a_local_backlog_over_a_link() {
    narad_launch::skip_without!(Devices);
    const POLLS: usize = 40;
    let (cluster, network) = three_machines("sick-far-owners");
    let jobs = Jobs::in_use(cluster);
    let homes = ["n1", "n2", "n3"].map(|id| jobs.partition_of(id));
    for home in homes {
        let command = format!("produce t --count {POLLS} --size 8 --partition {home}");
        run(&jobs.healthy().addr(), &command);
    }
    wait_settled(&jobs.healthy().addr());

    let round_trip = Duration::from_millis(150);
    network.shape(Shape::with_rtt(round_trip));
    let mut distant_count = 0;
    for _ in 0..POLLS {
        // The pause stands for the way to a distant worker and back.
        std::thread::sleep(round_trip);
        let path = "/v1/topics/t/leases?max=1&wait=1ms&visibility=1h";
        let (_, line) = jobs.healthy().http("POST", path).unwrap();
        let job: Value = serde_json::from_str(&line).unwrap_or_default();
        distant_count += usize::from(homes[1..].iter().any(|home| job["partition"] == *home));
    }

    // Two polls of three are their turn, but the first turns only measure the distance.
    assert!(
        (POLLS / 8 + 1..=2 * POLLS / 3 + 1).contains(&distant_count),
        "{distant_count}"
    );
}
