//! Bounds for the work of a job. They are counts, so a busy machine hardly changes them.

use crate::client::{ask, one_node, text, topic, with_client};
use crate::support::{Cluster, HANG, PATIENCE, wait_settled};
use futures::future::join_all;
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, calls};
use narad_wire::runtime::Glommio;
use std::process::Command;

fn check_counts(case: &str, bounds: &[(&str, f64)]) {
    let report = measure(case);
    for (name, most) in bounds {
        let count = report["figures"][name][case]["median"].as_f64().unwrap();
        assert!(
            (1.0..=*most).contains(&count),
            "{name}: {count}, and {most} are allowed"
        );
    }
}

/// One turn of the cases whose names begin so.
fn measure(case: &str) -> serde_json::Value {
    // On one processor, node and client run in turns, so other load does not change how many calls
    // share a step.
    let mut only_cpu = nix::sched::CpuSet::new();
    only_cpu.set(nix::sched::sched_getcpu().unwrap()).unwrap();
    nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &only_cpu).unwrap();

    // Timers add to the counts of a benchmark that waits long for its processor. A session is a
    // scheduling group, so in one of its own it does not wait behind the nodes of all other tests.
    let mut bench = Command::new("setsid");
    narad_launch::process::limit_time(&mut bench, HANG);
    bench.arg("--wait").arg(crate::built("narad-bench"));
    bench.args([
        "--json",
        "costs",
        "--jobs=3000",
        "--turns=1",
        "--only",
        case,
    ]);
    let output = bench
        .args(["--dir", env!("CARGO_TARGET_TMPDIR")])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn waiting_workers_cost_four_messages_a_job_at_most_however_many_shards_there_are() {
    for case in ["waiting, RPC, 15 shards", "waiting, HTTP, 31 shards"] {
        let count = measure(case)["figures"]["node_messages"][case]["median"].as_f64();
        assert!(count.unwrap() <= 4.0, "{case}: {count:?}");
    }
}

#[test]
fn a_lone_worker_ends_up_on_the_shard_of_its_records() {
    let case = "one worker, HTTP, 15 shards";
    let count = measure(case)["figures"]["node_messages"][case]["median"].as_f64();
    // Beside that shard, a job takes three.
    assert!(count.unwrap() < 1.5, "{count:?}");
}

#[test]
fn a_job_by_rpc_keeps_its_counts() {
    let node = [
        ("node_allocations", 76.0),
        ("node_system_calls", 3.8),
        ("node_clock_reads", 60.0),
    ];
    let client = [
        ("client_allocations", 54.0),
        ("client_system_calls", 6.0),
        ("client_clock_reads", 60.0),
    ];
    check_counts("RPC, 1 shard", &[node, client].concat());
}

#[test]
fn a_job_by_http_keeps_its_counts() {
    let node = [
        ("node_allocations", 70.0),
        ("node_system_calls", 3.8),
        ("node_clock_reads", 65.0),
    ];
    check_counts("HTTP, 1 shard", &node);
}

fn counter(cluster: &Cluster, name: &str) -> u64 {
    cluster.nodes[0]
        .metric(&format!("narad_shard_{name}_total"))
        .unwrap()
}

async fn produce(client: &Client, partition: u32) {
    let records = [text("a job")];
    let named = Some(PartitionIndex(partition));
    client
        .produce_once("t", &records, named)
        .await
        .unwrap()
        .remove(0)
        .unwrap();
}

#[test]
fn the_calls_of_a_turn_share_a_frame_for_each_partition_and_a_message_for_each_shard() {
    const PARTITIONS: u32 = 16;
    let (cluster, addrs) = one_node("costs-steps", &["--shards=2"]);
    with_client(addrs, async move |client| {
        topic(&client, "t", PARTITIONS, Default::default()).await;
        // The client sends them in one write.
        let together = || join_all((0..3 * PARTITIONS).map(|n| produce(&client, n % PARTITIONS)));
        together().await;
        let counts = || ["frames", "messages"].map(|name| counter(&cluster, name));
        let [frames, messages] = counts();
        together().await;
        assert_eq!(counts(), [frames + u64::from(PARTITIONS), messages + 1]);
    });
}

#[test]
fn a_record_costs_the_same_however_many_consumers_wait() {
    const RECORDS: usize = 100;
    let (cluster, addrs) = one_node("costs-parked", &[]);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "t", 1, Default::default()).await;
        let node = client.connect(&addrs[0], PATIENCE).await.unwrap();
        let addr = addrs[0].as_str().into();
        // Other polls also wake by time, to look for new owners.
        let wanted = calls::ConsumeRequest {
            local_only: true,
            ..ask(1, 60_000)
        };

        let mut allocations = Vec::new();
        for waiting in [RECORDS, 9 * RECORDS] {
            let poll = |_| {
                Box::pin(calls::consume(
                    &Glommio, &node, &addr, PATIENCE, "t", wanted,
                ))
            };
            let mut polls: Vec<_> = (0..waiting).map(poll).collect();
            for poll in &mut polls {
                assert!(futures::poll!(poll).is_pending());
            }
            client.info().await.unwrap();

            let before = counter(&cluster, "allocations");
            for _ in 0..RECORDS {
                produce(&client, 0).await;
                let (got, _, rest) = futures::future::select_all(polls).await;
                assert_eq!(got.unwrap().len(), 1);
                polls = rest;
            }
            allocations.push(counter(&cluster, "allocations") - before);
        }

        assert!(allocations[1] < 2 * allocations[0], "{allocations:?}");
    });
}

#[test]
fn a_consume_reserves_about_as_many_records_as_fit_and_learns_a_new_size_at_once() {
    let (_cluster, addrs) = one_node("record-sizes", &[]);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "sizes", 1, Default::default()).await;
        for (count, bytes) in [(20, 100_000), (500, 10)] {
            let records = vec![text(&"x".repeat(bytes)); count];
            let partition = Some(PartitionIndex(0));
            client
                .produce_once("sizes", &records, partition)
                .await
                .unwrap();
        }
        wait_settled(&addrs[0]);

        let request = calls::ConsumeRequest {
            max_bytes: 1_000_000,
            ..ask(1_000, 0)
        };
        let mut counts = Vec::new();
        for _ in 0..4 {
            let got = client.consume_once("sizes", request).await.unwrap();
            let bytes = if counts.len() < 2 { 100_000 } else { 10 };
            assert!(got.iter().all(|job| job.record.value == b"x".repeat(bytes)));
            counts.push(got.len());
        }

        // The third answer shows how few offsets were reserved after the large records.
        assert_eq!(counts, [10, 10, 22, 478]);
    });
}
