//! New jobs go round a partition whose log cannot be opened, while its owner is well.

use super::disk_kinds::segments;
use crate::client::{content, eventually, only_if, text, with_client};
use crate::support::{Cluster, started, wait_for};
use crate::{json, run};
use narad_core::ids::PartitionIndex;
use std::fs;
use std::path::PathBuf;

/// Three nodes with a topic `t` of two partitions, of which the first has failed.
struct Stage {
    cluster: Cluster,
    /// The owners of the two partitions.
    owners: [String; 2],
    /// The failed partition's segment, and where its bytes are kept meanwhile.
    segment: PathBuf,
    aside: PathBuf,
}

impl Stage {
    fn new(name: &str) -> Self {
        let mut cluster = started(name, 3, &[]);
        let server = cluster.nodes[0].addr();
        run(&server, "topic create t --partitions 2");
        run(&server, "produce t --partition 0 --count 1 --size 20");
        crate::support::wait_settled(&server);

        let topic = json(&server, &["topic", "describe", "t"]);
        let owners = [0, 1].map(|at| topic["partitions"][at]["owner"].as_str().unwrap().into());
        let aside = cluster.dir.join("segment");

        // A segment that is a directory cannot be opened.
        let node = cluster.node(String::as_str(&owners[0]));
        assert!(node.stop().success());
        let segment = segments(node).1.remove(0);
        fs::rename(&segment, &aside).unwrap();
        fs::create_dir(&segment).unwrap();
        node.start();
        wait_for("the partition has failed", || {
            (node.metric("narad_failed_partitions")? == 1).then_some(())
        });

        Self {
            cluster,
            owners,
            segment,
            aside,
        }
    }

    fn addr_of(&self, is_it: impl Fn(&String) -> bool) -> String {
        let mut nodes = self.cluster.nodes.iter();
        nodes.find(|node| is_it(&node.id)).unwrap().addr()
    }
}

/// Produces one job at this very node.
fn produce_at(addr: &str, value: &str, partition: Option<u32>) {
    let records = [text(value)];
    with_client(vec![addr.into()], async move |client| {
        let partition = partition.map(PartitionIndex);
        let placed = client.produce_once("t", &records, partition).await;
        placed.unwrap().remove(0).unwrap();
    });
}

fn wait_stored(addr: &str, partition: u32, count: usize) -> Vec<String> {
    with_client(vec![addr.into()], async move |client| {
        let has_all = |values: &Vec<String>| values.len() >= count;
        eventually(async || only_if(content(&client, "t", partition).await, has_all)).await
    })
}

#[test]
fn jobs_without_a_key_go_round_a_failed_partition_from_every_node() {
    let stage = Stage::new("failed-partition-round");
    let failed_owner = stage.addr_of(|id| *id == stage.owners[0]);
    let no_owner = stage.addr_of(|id| !stage.owners.contains(id));

    // Each new connection tries the next partition.
    let jobs = Vec::from_iter((0..8).map(|number| format!("job {number}")));
    for (job, addr) in jobs.iter().zip([&failed_owner, &no_owner].iter().cycle()) {
        produce_at(addr, job, None);
    }

    let mut stored = wait_stored(&no_owner, 1, jobs.len());
    stored.sort();
    assert_eq!(stored, jobs);
}

#[test]
fn a_job_that_names_a_failed_partition_waits_and_arrives_after_the_repair() {
    let stage = Stage::new("failed-partition-repair");
    let no_owner = stage.addr_of(|id| !stage.owners.contains(id));
    produce_at(&no_owner, "named", Some(0));
    wait_for("the node avoids the partition", || {
        let mut nodes = stage.cluster.nodes.iter();
        nodes.find(|node| node.log().contains("a partition has failed; routing"))
    });

    fs::remove_dir(&stage.segment).unwrap();
    fs::rename(&stage.aside, &stage.segment).unwrap();
    stage.cluster.nodes.iter().for_each(|node| {
        wait_for("it is ready", || {
            node.http("GET", "/readyz")
                .filter(|(status, _)| *status == 200)
        });
    });

    assert_eq!(wait_stored(&no_owner, 0, 2)[1], "named");
}
