//! What a produce to a healthy topic costs a node whose ingress WAL has records for a dead owner.

use super::Findings;
use super::side::{Side, first_partition_of, partitions_of, wait_until};
use crate::costs::CostsArgs;
use crate::error::RigError;
use crate::report::bars::{Bar, Bound};
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::rounds::{Rounds, ratios};
use crate::rig::stock::all_stored;
use crate::stop::Stop;
use futures::future::try_join_all;
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, Record};

const WAITING_PARTITIONS: [usize; 2] = [5, 1_000];
/// The first node takes the calls, the second owns the healthy partition, and the third dies.
const NODES: usize = 3;
/// About the least that the default lease of a move allows.
const DEAD_SOON: &str = "--dead-after-ms=8000";
/// Produces of one measurement. They go one at a time, so that each is an event of its own.
const PRODUCES: usize = 100;
const PRODUCE_CPU: &str = "healthy_produce_cpu_us";

struct Outage {
    side: Side,
    client: Client,
    healthy_topic: String,
    healthy_partition: PartitionIndex,
    dead_node: String,
}

impl Outage {
    /// Kills a node, and produces a record for each of so many of its partitions.
    async fn begin(args: &ClusterArgs, waiting: usize, stop: &Stop) -> Result<Self, RigError> {
        let mut side = Side::start(args, NODES, &[DEAD_SOON]).await?;
        let ids = side.cluster.own().ids();
        let client = side.client_of(0);

        let has_voters = async || {
            let members = client.members().await.unwrap_or_default().members;
            members.len() == NODES && members.iter().all(|member| member.role != "learner")
        };
        wait_until("all nodes vote", stop, has_voters).await?;

        let healthy = side
            .create_topics("healthy", 1, NODES as u32)
            .await?
            .remove(0);
        let partitions = (NODES * waiting) as u32;
        let stranded = side
            .create_topics("stranded", 1, partitions)
            .await?
            .remove(0);
        side.cluster.own().kill(2);

        let owned = partitions_of(&stranded, &ids[2]).into_iter();
        try_join_all(owned.map(|partition| produce(&client, &stranded.name, partition))).await?;

        let are_waiting = async || {
            let metrics = side.cluster.own().metrics(0);
            narad_launch::http::metric(&metrics, "narad_undispatched_records")
                == Some(waiting as u64)
        };
        wait_until("each partition has a waiting record", stop, are_waiting).await?;

        Ok(Self {
            side,
            client,
            healthy_partition: first_partition_of(&healthy, &ids[1])?,
            healthy_topic: healthy.name,
            dead_node: ids[2].clone(),
        })
    }

    async fn is_noticed(&self) -> bool {
        let members = self.client.members().await.unwrap_or_default().members;
        members
            .iter()
            .any(|member| member.id == self.dead_node && member.status == "dead")
    }

    async fn healthy_produce_cpu_us(&self) -> Result<f64, RigError> {
        let produce_once =
            async |_| produce(&self.client, &self.healthy_topic, self.healthy_partition).await;
        Ok(self.side.cpu_us(PRODUCES, 1, produce_once).await?.0)
    }
}

/// A record that names its partition may go to no other.
async fn produce(client: &Client, topic: &str, partition: PartitionIndex) -> Result<(), RigError> {
    let records = [Record::new("a job")];
    all_stored(client.produce_once(topic, &records, Some(partition)).await)
}

pub(super) async fn measure(args: &CostsArgs, stop: &Stop) -> Result<Findings, RigError> {
    let mut outages = Vec::new();
    for waiting in WAITING_PARTITIONS {
        outages.push(Outage::begin(&args.cluster, waiting, stop).await?);
    }
    for outage in &outages {
        wait_until("the owner counts as dead", stop, async || {
            outage.is_noticed().await
        })
        .await?;
    }

    let rounds = Rounds::warm(args.turns.into()).of_two("healthy produces", async |side| {
        stop.check()?;
        outages[side].healthy_produce_cpu_us().await
    });
    let sides_us = rounds.await?;

    let [few, many] = WAITING_PARTITIONS;
    let name = format!("{PRODUCE_CPU}: {many} partitions wait for a dead owner / {few}");
    let bar = Bar::paired(
        name,
        &ratios(&sides_us[1], &sides_us[0]),
        Bound::AtMost(1.5),
    );

    let sides = WAITING_PARTITIONS
        .iter()
        .zip(sides_us)
        .map(|(waiting, rounds_us)| {
            let rounds = rounds_us.into_iter().map(|us| vec![(PRODUCE_CPU, us)]);
            (format!("{waiting} partitions wait"), rounds.collect())
        });
    Ok(Findings {
        sides: sides.collect(),
        bars: vec![bar],
    })
}
