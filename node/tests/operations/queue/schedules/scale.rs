//! What schedules cost at their limit.

use super::{HOUR_MS, MONDAY_MS, Site};
use crate::client::with_client;
use crate::support::{founders, wait_for};
use crate::{fails, says, words};
use futures::StreamExt;
use narad_wire::client::Schedule;
use std::time::Instant;

fn wait_for_runs(site: &Site, runs: u64) {
    wait_for("all runs are closed", || {
        let schedules = site.schedules();
        schedules
            .iter()
            .all(|schedule| schedule["runs"] == runs)
            .then_some(())
    });
}

#[test]
fn a_thousand_schedules_run_in_one_minute_without_the_planner_and_no_more_are_taken() {
    let mut site = Site::alone("schedule-thousand");
    site.set("0 1 * * *", "");
    with_client(vec![site.servers.clone()], async |client| {
        let schedule = Schedule::cron("0 1 * * *").value(vec![b'x'; 4_096]);
        let setting = futures::stream::iter(1..1_000).for_each_concurrent(32, async |number| {
            client
                .set_schedule("t", &format!("s{number}"), &schedule)
                .await
                .unwrap();
        });
        setting.await;
    });
    says(
        &fails(&site.servers, &words("schedule set t more --every 1s")),
        &["at most 1000"],
    );
    // The first record of a partition writes a Raft entry, which does concern the planner.
    site.set_clock(MONDAY_MS + HOUR_MS);
    wait_for_runs(&site, 1);

    // The timer starts passes too. The two counters are read in one scrape.
    let prompted_passes = |site: &Site| {
        let (_, metrics) = site.cluster.nodes[0].http("GET", "/metrics").unwrap();
        let value = |name| {
            metrics
                .lines()
                .find_map(|line| line.strip_prefix(name)?.parse::<i64>().ok())
        };
        value("narad_controller_passes_total ").unwrap()
            - value("narad_controller_ticks_total ").unwrap()
    };
    let before = prompted_passes(&site);
    site.set_clock(MONDAY_MS + 25 * HOUR_MS);
    let began = Instant::now();
    wait_for("all jobs are stored", || {
        let topic = crate::described(&site.servers, "t");
        let ends = topic["partitions"]
            .as_array()?
            .iter()
            .map(|partition| partition["hwm"].as_u64());
        (ends.sum::<Option<u64>>()? == 2_000).then_some(())
    });
    eprintln!("stored after {:?}", began.elapsed());
    wait_for_runs(&site, 2);

    // The first reading may lie between a tick and its pass.
    assert!(prompted_passes(&site) <= before + 1);
    assert_eq!(site.times()[1_000..], [MONDAY_MS + 25 * HOUR_MS; 1_000]);
}

#[test]
fn a_schedule_of_one_second_leaves_the_snapshot_level() {
    let site = Site::at(
        founders("schedule-level", 1, &["--snapshot-entries=32"]),
        MONDAY_MS,
    );
    site.run("schedule set t s --every 1s");
    site.wait(|schedule| schedule["runs"] != 0);
    let path = site.cluster.nodes[0].dir.join("raft/snapshot");

    let mut snapshot = std::fs::read(&path).unwrap_or_default();
    let mut sizes = Vec::new();
    for _ in 0..3 {
        snapshot = wait_for("a new snapshot", || {
            std::fs::read(&path).ok().filter(|new| *new != snapshot)
        });
        sizes.push(snapshot.len());
    }

    // One may have an open claim, and counters gain digits.
    assert!(sizes[2] <= sizes[0] + 128, "{sizes:?}");
}
