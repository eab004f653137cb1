//! A node goes on without a late peer, unless a test has stretched its lateness.

use crate::support::commands::run;
use crate::support::{Cluster, Node, founders, wait_settled};
use narad_core::lateness::Lateness;
use nix::sys::signal::Signal;
use std::time::Duration;

/// Two nodes that own a partition of `t` each. The second one stands still.
fn with_paused_peer(name: &str, stretch: &str) -> Cluster {
    let mut cluster = founders(name, 2, &[]);
    let variable = ("NARAD_STRETCH_LATENESS".into(), stretch.into());
    cluster.nodes[0].env.push(variable);
    cluster.start_ready();

    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 2");
    // A description needs no owner for a partition that was never written.
    run(&server, "produce t --count 1 --size 1 --partition 0");
    run(&server, "produce t --count 1 --size 1 --partition 1");
    wait_settled(&server);

    cluster.nodes[1].pause();
    cluster
}

fn is_peer_described(node: &Node) -> bool {
    let topic = node.get("/v1/topics/t").unwrap();
    let mut partitions = topic["partitions"].as_array().unwrap().iter();
    let at_peer = partitions.find(|partition| partition["owner"] == "n2");

    at_peer.unwrap()["known"] == true
}

#[test]
fn a_description_leaves_out_a_late_peer() {
    let cluster = with_paused_peer("lateness-real", "1");

    assert!(!is_peer_described(&cluster.nodes[0]));
}

#[test]
fn with_stretched_lateness_it_waits_for_that_peer() {
    let cluster = with_paused_peer("lateness-stretched", "100");

    std::thread::scope(|scope| {
        let description = scope.spawn(|| is_peer_described(&cluster.nodes[0]));
        std::thread::sleep(2 * Duration::from_millis(Lateness::REAL.statistics_ms()));
        cluster.nodes[1].signal(Signal::SIGCONT);

        assert!(description.join().unwrap());
    });
}
