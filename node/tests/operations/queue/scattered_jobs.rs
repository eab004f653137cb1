//! Jobs that leave out of the log's order share their reads.

use super::fair_keys::read_bytes;
use super::job_control::{expect, post, take, with_settings};
use super::key_commands::produce_keyed;
use super::key_memory::DELIVERY_USED;
use crate::support::{Cluster, started, wait_for, wait_settled};
use crate::{partition, producing, run, wait_appended};

const JOBS: u64 = 8_000;
const JOB_BYTES: u64 = 1_000;

fn payload(number: u64) -> String {
    format!("{number:0width$}", width = JOB_BYTES as usize)
}

/// Below `bound`, and in no order.
fn scattered(number: u64, bound: u64) -> u64 {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).pow(2) / 7 % bound
}

fn produce_delayed(server: &str) {
    let line = |number| {
        let delay_ms = 2_000 + scattered(number, 1_000);
        format!(r#"{{"value":"{}","delay_ms":{delay_ms}}}"#, payload(number))
    };
    let lines = Vec::from_iter((0..JOBS).map(line));
    let producer = producing(server, &["produce", "t", "--from-json"], &lines);
    assert!(producer.wait_with_output().unwrap().status.success());
}

/// Empties the cache of the newest records, and waits until all jobs are due.
fn restart_with_due_jobs(cluster: &mut Cluster, server: &str, jobs: u64) {
    wait_settled(server);
    cluster.nodes[0].restart();
    wait_appended(server, jobs as usize);
    wait_for("all are due", || {
        (partition(server)["delayed"] == 0).then_some(())
    });
}

/// Works the backlog off, checks that each job comes once, and tells how often the log was read.
fn times_read(mut cluster: Cluster, server: &str) -> f64 {
    restart_with_due_jobs(&mut cluster, server, JOBS);

    let before_bytes = read_bytes(&cluster.nodes[0]);
    let output = run(server, &format!("consume t --follow --count {JOBS}"));
    let bytes = read_bytes(&cluster.nodes[0]) - before_bytes;

    let mut lines = Vec::from_iter(output.lines());
    lines.sort_unstable();
    assert!(lines.into_iter().eq((0..JOBS).map(payload)));
    bytes as f64 / (JOBS * JOB_BYTES) as f64
}

#[test]
fn delayed_jobs_are_read_about_once() {
    let (cluster, server) = with_settings("scattered-delays", 1, "");
    produce_delayed(&server);

    let times_read = times_read(cluster, &server);

    assert!(times_read < 2.0, "{times_read}");
}

#[test]
fn retries_are_read_about_once() {
    let settings = format!("--retry-backoff 4s..1h --max-leases {JOBS}");
    let (cluster, server) = with_settings("scattered-retries", 1, &settings);
    produce_keyed(&server, "t", (0..JOBS).map(|n| format!("k:{}", payload(n))));
    run(
        &server,
        &format!("consume t --no-ack --visibility-ms 1h --follow --count {JOBS}"),
    );

    let times_read = times_read(cluster, &server);

    assert!(times_read < 2.0, "{times_read}");
}

#[test]
fn an_ordered_backlog_is_read_for_its_keys_and_about_once_more() {
    let (cluster, server) = with_settings("scattered-keys", 1, "--ordered");
    let lines = (0..JOBS).map(|n| format!("{}:{}", scattered(n, 200), payload(n)));
    produce_keyed(&server, "t", lines);

    let times_read = times_read(cluster, &server);

    assert!(times_read < 3.0, "{times_read}");
}

#[test]
fn jobs_that_fail_one_by_one_share_their_reads_for_the_dead_letter_topic() {
    let settings = "--max-deliveries 1 --dead-letter dead";
    let (mut cluster, server) = with_settings("scattered-dead", 1, settings);
    produce_keyed(&server, "t", (0..500).map(|n| format!("k:{}", payload(n))));
    restart_with_due_jobs(&mut cluster, &server, 500);
    let node = &cluster.nodes[0];
    let leases = Vec::from_iter((0..500).map(|number| take(node, &payload(number), 1)));

    let before_bytes = read_bytes(node);
    for number in 0..500 {
        expect(node, &format!("nack?{}", leases[number * 137 % 500]), 204);
    }
    wait_for("all are dead letters", || {
        (partition(&server)["frontier"] == 500).then_some(())
    });

    let bytes = read_bytes(node) - before_bytes;
    assert!(bytes < 5 * 500 * JOB_BYTES, "{bytes}");
}

#[test]
fn the_kept_jobs_of_a_plain_topic_stay_within_the_budget() {
    let mut cluster = started("scattered-budget", 1, &["--memory=256MiB", "--shards=1"]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1");
    produce_delayed(&server);
    restart_with_due_jobs(&mut cluster, &server, JOBS);

    run(&server, "consume t --follow --count 1000");

    // The delivery state has 17 MiB, of which one partition may keep an eighth.
    let bytes = cluster.nodes[0].metric(DELIVERY_USED).unwrap();
    assert!(bytes < 3 << 20, "{bytes}");
}

#[test]
fn a_lone_retry_reads_only_a_piece_of_a_known_frame() {
    let (mut cluster, server) = with_settings("scattered-lone", 1, "");
    let batch: String = (0..1_000)
        .map(|n| format!("{{\"payload\":\"{}\"}}\n", payload(n)))
        .collect();
    assert_eq!(post(&cluster.nodes[0], "records", &batch).0, 200);
    restart_with_due_jobs(&mut cluster, &server, 1_000);
    let node = &cluster.nodes[0];
    let mut lease = take(node, &payload(0), 1);
    // New jobs would overtake the retry.
    (1..1_000).for_each(|number| _ = take(node, &payload(number), 1));

    let before_bytes = read_bytes(node);
    for deliveries in 2..22 {
        post(node, &format!("nack?{lease}"), "");
        lease = take(node, &payload(0), deliveries);
    }

    let bytes = read_bytes(node) - before_bytes;
    assert!(bytes < 20 * 200_000, "{bytes}");
}

#[test]
fn the_first_consume_of_large_jobs_reserves_no_more_than_fit() {
    let (mut cluster, server) = with_settings("scattered-large", 1, "");
    run(&server, "produce t --count 1000 --size 64KiB");
    restart_with_due_jobs(&mut cluster, &server, 1_000);

    let before_bytes = read_bytes(&cluster.nodes[0]);
    run(&server, "consume t --follow --count 1000");

    let bytes = read_bytes(&cluster.nodes[0]) - before_bytes;
    assert!(bytes < 1_500 * (64 << 10), "{bytes}");
}
