//! The cluster of one side of a case, and what calls cost its first node.

use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::place::temp_dir_in;
use crate::stop::Stop;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, Settings, TopicView};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Topics that are created at a time, so that they share the syncs of the Raft log.
const CREATED_AT_ONCE: usize = 32;
/// A measurement ends after this, so that a call which visits everything does not prolong the run.
const CALLS_WITHIN: Duration = Duration::from_millis(100);
/// Far beyond an election, and beyond the silence after which a node counts as dead.
const HAPPENS_WITHIN: Duration = Duration::from_secs(60);
/// Seldom enough that looking is no load.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Nodes with one shard each. They are killed at the end, since an orderly stop would wait for
/// dead owners and close thousands of logs.
pub(super) struct Side {
    pub(super) cluster: Measured,
    first_node_cpu: Cpu,
    _dir: TempDir,
}

impl Side {
    pub(super) async fn start(
        args: &ClusterArgs,
        nodes: usize,
        flags: &[&str],
    ) -> Result<Self, RigError> {
        let mut dir = temp_dir_in(&args.dir)?;
        dir.disable_cleanup(args.keep);
        let args = ClusterArgs {
            dir: dir.path().to_owned(),
            ..args.clone()
        };

        let mut cluster = Measured::start_with(&args, nodes, flags).await?;
        call(
            "pausing",
            cluster.client().pause_rebalance(Some(true)).await,
        )?;

        Ok(Self {
            first_node_cpu: Cpu::of(cluster.own().pids()[..1].to_vec()),
            cluster,
            _dir: dir,
        })
    }

    /// A client that begins with this node.
    pub(super) fn client_of(&self, node: usize) -> Client {
        Client::new(vec![self.cluster.servers()[node].clone()])
    }

    /// Creates topics whose names are `prefix` and a number.
    pub(super) async fn create_topics(
        &self,
        prefix: &str,
        count: usize,
        partitions: u32,
    ) -> Result<Vec<TopicView>, RigError> {
        let client = self.cluster.client();
        let settings = Settings::default();
        let create = async |nth| {
            let name = format!("{prefix}-{nth}");
            client
                .create_topic(&name, partitions, None, &settings)
                .await
        };

        let created = stream::iter(0..count).map(create).buffered(CREATED_AT_ONCE);
        call("creating a topic", created.try_collect().await)
    }

    /// The first node's processor time for one of up to `count` calls, which get their numbers.
    pub(super) async fn cpu_us<T>(
        &self,
        count: usize,
        at_once: usize,
        operation: impl AsyncFn(usize) -> Result<T, RigError>,
    ) -> Result<(f64, Vec<T>), RigError> {
        let used_us = || self.first_node_cpu.seconds().unwrap_or(f64::NAN) * 1e6;
        let before_us = used_us();
        let began = Instant::now();

        let mut answers = Vec::new();
        while answers.len() < count && began.elapsed() < CALLS_WITHIN {
            // It begins with one, since several slow calls together would pass their deadline.
            let together = answers.len().clamp(1, at_once);
            let numbers = (answers.len()..count).take(together);
            answers.extend(try_join_all(numbers.map(|nth| operation(nth))).await?);
        }

        Ok(((used_us() - before_us) / answers.len() as f64, answers))
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        for node in 0..self.cluster.servers().len() {
            self.cluster.own().kill(node);
        }
    }
}

pub(super) fn partitions_of(topic: &TopicView, owner: &str) -> Vec<PartitionIndex> {
    let owned = topic
        .partitions
        .iter()
        .filter(|partition| partition.owner == owner);
    owned
        .map(|partition| PartitionIndex(partition.index))
        .collect()
}

pub(super) fn first_partition_of(
    topic: &TopicView,
    owner: &str,
) -> Result<PartitionIndex, RigError> {
    let first = partitions_of(topic, owner).first().copied();
    first.ok_or_else(|| RigError::Failed(format!("{owner} has no partition of {}", topic.name)))
}

pub(super) async fn wait_until(
    wanted: &str,
    stop: &Stop,
    mut is_so: impl AsyncFnMut() -> bool,
) -> Result<(), RigError> {
    let began = Instant::now();
    while !is_so().await {
        stop.check()?;
        if began.elapsed() > HAPPENS_WITHIN {
            let waited_s = HAPPENS_WITHIN.as_secs();
            return Err(RigError::Failed(format!(
                "waited {waited_s} s until {wanted}"
            )));
        }
        glommio::timer::sleep(LOOK_EVERY).await;
    }
    Ok(())
}
