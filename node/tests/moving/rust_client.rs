//! The Rust example against a cluster whose partitions move while it works.

#[allow(dead_code, unreachable_pub, reason = "it is a program of its own")]
#[path = "../../../wire/examples/work_queue.rs"]
mod work_queue;

use crate::client::{eventually, only_if, three_nodes, with_client};
use narad_core::ids::PartitionIndex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

#[test]
fn the_example_does_every_job_while_partitions_move() {
    let (mut cluster, addrs) = three_nodes("rust-example");
    let ids = cluster.ids();
    cluster.leader();

    let over = Arc::new(AtomicBool::new(false));
    let to = addrs.clone();
    let ended = over.clone();
    let moves = Arc::new(AtomicUsize::new(0));
    let ordered = moves.clone();
    // Moves a partition of the topic on and on, as soon as there is one.
    let mover = std::thread::spawn(move || {
        with_client(to, async move |client| {
            while !ended.load(Ordering::SeqCst) {
                if let Ok(topic) = client.describe_topic("jobs").await {
                    let turn = ordered.load(Ordering::SeqCst) % topic.partitions.len();
                    let partition = &topic.partitions[turn];
                    let to = ids.iter().find(|id| **id != partition.owner).unwrap();
                    let index = PartitionIndex(partition.index);
                    let is_taken = client.move_to("jobs", index, to).await.is_ok();
                    ordered.fetch_add(is_taken.into(), Ordering::SeqCst);
                }
                glommio::timer::sleep(Duration::from_millis(50)).await;
            }
        });
    });

    with_client(addrs, async move |client| {
        // The example may end before the first order is taken.
        eventually(async || {
            let jobs = eventually(async || work_queue::run(&client, "jobs").await).await;
            assert_eq!(jobs, 500);
            only_if(moves.load(Ordering::SeqCst), |moves| *moves > 0)
        })
        .await;
    });

    over.store(true, Ordering::SeqCst);
    mover.join().unwrap();
}
