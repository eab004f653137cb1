//! A producer and a consumer of the topic `t` that call only n1.

use crate::support::{Cluster, Node, wait_for, wait_settled};
use crate::{NEVER_DEAD, described, run};
use narad_core::routing::partition_for_key;
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) const PARTITIONS: u32 = 6;

pub(super) struct Jobs {
    pub(super) cluster: Cluster,
    owners: Vec<String>,
    sent_count: u64,
    /// The partition in which each job has run, by its number.
    ran_in: BTreeMap<u64, u32>,
}

impl Jobs {
    /// Starts the nodes, and creates the topic. No node is ever called dead, so only suspicion can
    /// explain a detour.
    pub(super) fn unwritten(mut cluster: Cluster, topic_options: &str) -> Self {
        for node in &mut cluster.nodes {
            node.set_all(&NEVER_DEAD);
        }
        cluster.start_ready();

        let server = cluster.nodes[0].addr();
        run(
            &server,
            format!("topic create t --partitions {PARTITIONS} {topic_options}").trim(),
        );

        let view = described(&server, "t");
        let owner = |partition: &Value| partition["owner"].as_str().unwrap().to_owned();
        Self {
            cluster,
            owners: view["partitions"]
                .as_array()
                .unwrap()
                .iter()
                .map(owner)
                .collect(),
            sent_count: 0,
            ran_in: BTreeMap::new(),
        }
    }

    /// The same, after a job has run in every partition.
    pub(super) fn in_use(cluster: Cluster) -> Self {
        let mut jobs = Self::unwritten(cluster, "");
        let first = Vec::from_iter((0..PARTITIONS).map(|at| jobs.send(&format!("partition={at}"))));

        jobs.wait_ran(&first);
        wait_settled(&jobs.healthy().addr());
        jobs
    }

    pub(super) fn healthy(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    pub(super) fn partition_of(&self, id: &str) -> u32 {
        self.owners.iter().position(|owner| owner == id).unwrap() as u32
    }

    pub(super) fn owner_of(&self, partition: u32) -> &str {
        &self.owners[partition as usize]
    }

    pub(super) fn key_for(partition: u32) -> String {
        let mut keys = (0..).map(|number| format!("k{number}"));
        keys.find(|key| partition_for_key(key.as_bytes(), PARTITIONS).0 == partition)
            .unwrap()
    }

    /// Produces a job with this query, and returns its number.
    pub(super) fn send(&mut self, query: &str) -> u64 {
        self.sent_count += 1;
        let path = format!("/v1/topics/t/produce?{query}");
        let (status, body) = self
            .healthy()
            .send("POST", &path, "", &self.sent_count.to_string())
            .unwrap();

        assert_eq!(status, 202, "{body}");
        self.sent_count
    }

    pub(super) fn send_keyed(&mut self, home: u32) -> u64 {
        self.send(&format!("key={}", Self::key_for(home)))
    }

    /// Waits until these jobs have run, and returns their partitions.
    pub(super) fn wait_ran(&mut self, numbers: &[u64]) -> Vec<u32> {
        wait_for(&format!("the jobs {numbers:?} run"), || {
            let (_, lines) = self
                .healthy()
                .http("POST", "/v1/topics/t/leases?max=1000&visibility=1h")?;
            for line in lines.lines() {
                let job: Value = serde_json::from_str(line).unwrap();
                self.ran_in.insert(
                    job["payload"].as_str()?.parse().unwrap(),
                    job["partition"].as_u64()? as u32,
                );
            }

            numbers
                .iter()
                .map(|number| self.ran_in.get(number).copied())
                .collect()
        })
    }

    pub(super) fn wait_undispatched(&self, count: u64) {
        wait_for(&format!("{count} records wait in WALs"), || {
            (self.healthy().get("/v1/topics/t")?["undispatched"] == count).then_some(())
        });
    }

    /// Waits until n1 suspects a peer. Suspicion needs calls, which a description makes.
    pub(super) fn wait_suspect(&self, peer: &str, cause: &str) {
        let series = format!("narad_suspect_peers{{peer=\"{peer}\",cause=\"{cause}\"}} 1");
        wait_for(&series, || {
            self.healthy().get("/v1/topics/t")?;
            self.healthy()
                .http("GET", "/metrics")?
                .1
                .contains(&series)
                .then_some(())
        });
    }

    /// Waits until a key of n3 is back in its partition, and checks that each job is stored once.
    pub(super) fn assert_healed(&mut self) {
        let home = self.partition_of("n3");
        wait_for("the key is back", || {
            let job = self.send_keyed(home);
            (self.wait_ran(&[job]) == [home]).then_some(())
        });
        self.wait_ran(&Vec::from_iter(1..=self.sent_count));
        wait_settled(&self.healthy().addr());

        let stored_count: u64 = wait_for("all owners answer", || {
            let view = self.healthy().get("/v1/topics/t")?;
            let count = |partition: &Value| {
                partition["hwm"]
                    .as_u64()
                    .filter(|_| partition["known"] == true)
            };
            view["partitions"].as_array()?.iter().map(count).sum()
        });
        assert_eq!(stored_count, self.sent_count);
    }
}
