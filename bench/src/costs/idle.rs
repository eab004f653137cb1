//! What workers that only wait cost a cluster, and how soon jobs reach them.
//!
//! Invariants: packets are those of the whole network namespace, so other traffic on the machine
//! counts too.

use super::Figures;
use super::cases::{BURST_ARRIVES, Case, JOB_ARRIVES, PACKETS};
use crate::error::{RigError, call};
use crate::limits::TOPIC;
use crate::peers::jobs::WaitingWorkers;
use crate::report::bars::Pairs;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use glommio::timer::sleep;
use narad_core::ids::PartitionIndex;
use std::time::{Duration, Instant};

/// Long enough for every worker's first poll to reach all nodes, and for a job's polls to end.
const SETTLE: Duration = Duration::from_millis(1_200);
/// Several rounds of the polls between nodes.
const IDLE: Duration = Duration::from_secs(2);
const SINGLE_JOBS: u32 = 12;
const BETWEEN_JOBS: Duration = Duration::from_millis(100);

/// The TCP segments that this network namespace has sent.
fn packets() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/net/snmp").ok()?;
    let mut lines = text.lines().filter(|line| line.starts_with("Tcp:"));
    let mut fields = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    fields.find(|(name, _)| *name == "OutSegs")?.1.parse().ok()
}

/// The consume calls that all nodes have answered, those of other nodes included.
fn polls(cluster: &mut Measured) -> f64 {
    let nodes = 0..cluster.servers().len();
    let of_node = |at| {
        narad_launch::http::metric(
            &cluster.own().metrics(at),
            r#"narad_calls_total{call="Consume""#,
        )
    };
    nodes.filter_map(of_node).sum::<u64>() as f64
}

/// Each node has one partition.
pub(super) async fn measure(
    args: &ClusterArgs,
    case: &Case,
    count: usize,
) -> Result<Figures, RigError> {
    let shards = format!("--shards={}", case.shards);
    let mut cluster = Measured::start_with(args, case.partitions as usize, &[&shards]).await?;
    cluster.fresh(TOPIC, case.partitions).await?;
    let workers = WaitingWorkers::start(&cluster, case.protocol, count).await?;

    let client = cluster.client().clone();
    let arrive_ms = async |partition, jobs| {
        let arrived = workers.send_to_all(&client, PartitionIndex(partition), jobs);
        Ok::<_, RigError>(call("sending jobs", arrived.await)?.as_secs_f64() * 1e3)
    };

    // This opens the logs.
    for partition in 0..case.partitions {
        arrive_ms(partition, 1).await?;
    }
    sleep(SETTLE).await;

    let polled = polls(&mut cluster);
    let began = Instant::now();
    let packets_before = packets();
    let cpu_before = cluster.cpu().seconds();
    let quiet_from = Instant::now();
    sleep(IDLE).await;

    let per_s = |now: Option<f64>, before: Option<f64>| {
        now.zip(before).map_or(f64::NAN, |(now, before)| {
            (now - before) / quiet_from.elapsed().as_secs_f64()
        })
    };
    let mut figures = vec![
        (PACKETS, per_s(packets(), packets_before)),
        (
            "nodes_cpu_percent",
            100.0 * per_s(cluster.cpu().seconds(), cpu_before),
        ),
        (
            "polls_per_s",
            (polls(&mut cluster) - polled) / began.elapsed().as_secs_f64(),
        ),
    ];

    let mut singles = Vec::new();
    for job in 0..SINGLE_JOBS {
        singles.push(arrive_ms(job % case.partitions, 1).await?);
        sleep(BETWEEN_JOBS).await;
    }
    sleep(SETTLE).await;
    figures.extend([
        (
            JOB_ARRIVES,
            Pairs::of(&singles).map_or(f64::NAN, |all| all.median),
        ),
        (BURST_ARRIVES, arrive_ms(0, count).await?),
    ]);
    Ok(figures)
}
