//! Long work in the background lets calls through, and outlasts the calls that ask for it.

use crate::support::{PATIENCE, founders, sweeping_founders, wait_for};
use crate::{run, wait_appended, with_topic};
use narad_core::dedup::EXPIRY_GRACE_MS;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

#[test]
fn calls_are_answered_while_many_dedup_ids_expire() {
    let mut cluster = sweeping_founders("chores-expiry", 1);
    let server = with_topic(&mut cluster);
    let used_bytes = || cluster.nodes[0].metric("narad_memory_used_bytes{share=\"delivery\"");

    // A busy machine may run the node and not this test, so it gets further tries.
    wait_for("several calls see the table at different sizes", || {
        run(&server, "topic alter t --dedup-window 1h");
        run(&server, "produce t --count 300000 --size 1 --auto-dedup");
        // With all ids older than the new window and its grace, they expire in one chore.
        std::thread::sleep(Duration::from_millis(1_000 + EXPIRY_GRACE_MS));

        let mut sizes = BTreeSet::from([used_bytes()?]);
        let began = Instant::now();
        run(&server, "topic alter t --dedup-window 1s");
        while sizes.first()? > &(sizes.last()? / 100) {
            assert!(began.elapsed() < PATIENCE, "{sizes:?}");
            sizes.extend(used_bytes());
        }
        (sizes.len() > 6).then_some(())
    });
}

#[test]
fn every_backlog_gets_its_age_after_a_crash_without_a_worker() {
    let mut cluster = founders(
        "chores-ages",
        1,
        &["--segment-bytes=256MiB", "--scrub-bytes-per-s=0"],
    );
    let server = with_topic(&mut cluster);
    run(&server, "topic create u --partitions 1");
    run(&server, "produce u --count 1 --size 1");
    run(&server, "produce t --count 100 --size 1000KiB");
    wait_appended(&server, 100);

    let node = &mut cluster.nodes[0];
    node.kill();
    node.start_ready();
    wait_for("both topics have an age", || {
        let metrics = node.http("GET", "/metrics")?.1;
        let ages = metrics
            .lines()
            .filter(|line| line.starts_with("narad_topic_oldest_job_seconds"));
        let ages = ages.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        (ages.filter(|age| *age > 0.0).count() == 2).then_some(())
    });
}
