//! The scrub gets to the last segment, through restarts and past segments that it cannot read.

use super::{fill_segments, segment_files};
use crate::support::{Cluster, Node, founders, wait_for};
use crate::{run, with_topic};
use std::os::unix::fs::FileExt;
use std::time::Instant;

/// A stopped node with twelve segments, of which the last sealed one is damaged.
fn with_late_damage(name: &str) -> Cluster {
    let mut cluster = founders(name, 1, &["--segment-bytes=1MiB", "--scrub-bytes-per-s=0"]);
    fill_segments(&with_topic(&mut cluster), 12);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());

    let file = std::fs::File::options()
        .write(true)
        .open(&segment_files(node)[10]);
    file.unwrap().write_all_at(b"decayed", 300_000).unwrap();
    node.set_all(&["--scrub-every-ms=1s", "--scrub-bytes-per-s=1MiB"]);
    cluster
}

fn has_found_damage(node: &Node) -> bool {
    node.log().contains("its bytes have changed on disk")
}

fn wait_scrubbed(node: &Node, bytes: u64) -> u64 {
    wait_for("the scrub advances", || {
        node.metric("narad_scrubbed_bytes_total")
            .filter(|read| *read >= bytes)
    })
}

#[test]
fn a_node_that_restarts_more_often_than_a_round_lasts_finds_damage_at_the_end() {
    let mut cluster = with_late_damage("scrub-restarts");
    let node = &mut cluster.nodes[0];
    std::fs::write(node.dir.join("shards/0/scrub.json"), "{torn").unwrap();

    // Each run reads four segments, and saves its place after three at least.
    for _ in 0..4 {
        node.start_ready();
        wait_scrubbed(node, 4 * (600 << 10));
        node.kill();
    }
    assert!(has_found_damage(node));
}

#[test]
fn an_unreadable_segment_is_counted_and_passed() {
    let mut cluster = with_late_damage("scrub-unreadable");
    let node = &mut cluster.nodes[0];
    node.start_ready();
    run(&node.addr(), "peek t --count 1");
    std::fs::remove_file(&segment_files(node)[5]).unwrap();

    wait_for("both segments are counted", || {
        (has_found_damage(node) && node.metric("narad_decayed_segments_total")? >= 2).then_some(())
    });
}

#[test]
fn segments_that_are_lost_or_cut_short_while_the_node_is_stopped_are_counted() {
    let mut cluster = with_late_damage("scrub-stopped");
    let node = &mut cluster.nodes[0];
    let files = segment_files(node);
    std::fs::remove_file(&files[2]).unwrap();
    std::fs::File::options()
        .write(true)
        .open(&files[6])
        .unwrap()
        .set_len(8_192)
        .unwrap();

    node.set("--scrub-bytes-per-s", "0");
    node.start_ready();
    crate::wait_metric(node, "narad_decayed_segments_total 2");
}

#[test]
fn the_shards_share_the_default_rate() {
    let mut cluster = founders("scrub-shards", 1, &["--segment-bytes=1MiB", "--shards=6"]);
    cluster.start_ready();
    let node = &mut cluster.nodes[0];
    run(&node.addr(), "topic create t --partitions 12");
    for partition in (0..12).chain(0..12) {
        run(
            &node.addr(),
            &format!("produce t --count 3 --size 1000KiB --partition {partition}"),
        );
    }
    assert!(node.stop().success());

    // A slow machine only reads less.
    let began = Instant::now();
    node.set("--scrub-every-ms", "1s");
    node.start_ready();
    let read_bytes = wait_scrubbed(node, 40 << 20);
    assert!(read_bytes as f64 <= began.elapsed().as_secs_f64() * f64::from(8 << 20));
}
