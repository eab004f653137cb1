//! A partition with more segments than a node may open files.

use crate::client::{content, with_client};
use crate::promotions::kill_source;
use crate::stage::{
    Plan, Steps, TOPIC, addrs_without, begin_quick, bystanders, order_planned, wait_moved,
};
use narad_storage::{Log, Options, Record, layout};
use std::path::PathBuf;

/// One such record fills the smallest segment.
const RECORD_BYTES: usize = 8 << 10;

fn value(number: usize) -> String {
    format!("{number:RECORD_BYTES$}")
}

/// Appends a segment for each record to a log of a stopped node.
async fn add_segments(dir: PathBuf, partition: u32, count: usize) {
    narad_storage::prepare_executor(&dir).await.unwrap();
    let copies = layout::scan(&dir).await.unwrap().copies;
    let found = copies
        .iter()
        .find(|found| found.copy.key.partition.0 == partition);

    let tiny = Options {
        segment_bytes: 0,
        extent_bytes: 0,
        ..Options::default()
    };
    let (log, _) = Log::open(&dir, found.unwrap().copy, &tiny).await.unwrap();
    for number in 0..count {
        let record = Record::new(value(number).into_bytes());
        log.append(vec![record], None).await.unwrap();
    }
    assert!(log.manifest().segments.len() >= count);
    log.close().await.unwrap();
}

/// Moves the partition through a crash of its target, and on by a forced promotion.
fn move_twice(segments: usize, open_files: usize) {
    let (mut cluster, addrs, plan, _) = begin_quick(&format!("segments-{segments}"), 1);
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
        node.starter = vec!["prlimit".into(), format!("--nofile={open_files}")];
    }

    let dir = cluster.node(&plan.from).dir.clone();
    let partition = plan.partition;
    with_client(addrs.clone(), move |_| {
        add_segments(dir, partition, segments)
    });
    cluster.start_ready();

    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("begin");
    cluster.node(&plan.to).kill();
    drop((held, steps));
    cluster.node(&plan.to).start_ready();
    wait_moved(&addrs, &plan);

    let onward = Plan {
        from: plan.to.clone(),
        to: bystanders(&cluster, &plan).remove(0),
        epoch: plan.epoch + 1,
        partition,
    };
    let steps = Steps::of_target(&mut cluster, &onward);
    order_planned(&addrs, &onward);
    let held = steps.hold("begin");
    kill_source(&mut cluster, &onward);
    drop((held, steps));

    let living = addrs_without(&cluster, &onward.from);
    wait_moved(&living, &onward);
    let stored = with_client(living, async move |client| {
        content(&client, TOPIC, partition).await
    });
    assert!(stored.ends_with(&Vec::from_iter((0..segments).map(value))));
    for node in &cluster.nodes {
        assert!(!node.log().contains("Too many open files"), "{}", node.id);
    }
}

#[test]
fn five_hundred_segments_move_with_400_files() {
    move_twice(500, 400);
}

mod long {
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn three_thousand_segments_move_with_1024_files() {
        super::move_twice(3_000, 1_024);
    }
}
