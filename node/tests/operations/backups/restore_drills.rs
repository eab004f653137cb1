//! Backups that are restored while their cluster runs.

use crate::cluster::addresses::silent_listener;
use crate::support::{Cluster, Node, copy_dir, founders, quick, votes, wait_for};
use crate::{fails, json, load, ok, produce_everywhere, says, wait_consumed, with_topic};
use std::path::Path;

/// Starts the nodes, and backs them up with a topic `spread` and its child; also its records.
fn backed_up(mut live: Cluster) -> (Cluster, Vec<String>) {
    let server = with_topic(&mut live);
    ok(&server, &["topic", "create", "spread", "--partitions=6"]);
    ok(&server, &["topic", "create", "child", "--parent=spread"]);
    let lines = produce_everywhere(&server, "spread", 6, 10);
    ok(
        &server,
        &["backup", live.dir.join("backup").to_str().unwrap()],
    );
    (live, lines)
}

fn restore(live: &Path, node: &Node, more: &[&str]) {
    let _ = std::fs::remove_dir_all(&node.dir);
    let from = live.join("backup").join(&node.id);
    let from = from.to_str().unwrap();
    let to = node.dir.to_str().unwrap();
    ok("", &[&["restore", from, "--data-dir", to], more].concat());
}

fn is_refused(node: &mut Node, words: &[&str]) {
    node.start();
    assert!(!node.wait_end().success());
    says(&node.log(), words);
}

fn join_through(node: &mut Node, addr: &str) {
    node.unset("--peers");
    node.set("--join", addr);
}

#[test]
fn a_drill_beside_a_cluster_under_load_harms_nothing_and_has_every_record() {
    let (mut live, saved) = backed_up(founders("drill-live", 3, &[]));
    let server = live.nodes[0].addr();
    let check = load::Check::start(crate::checker().env("NARAD_SERVER", &server));
    let later = produce_everywhere(&server, "spread", 6, 20);

    for more in [&[][..], &["--new-cluster=drill"]] {
        let mut drill = quick::founders("drill-copy", 3, &[]);
        let at = drill.nodes[0].addr();
        restore(&live.dir, &drill.nodes[0], &[&["--first"], more].concat());
        drill.nodes[0].start_ready();

        // The other owners are only in the original so far.
        let early = crate::narad(&at, &["consume", "spread", "--timeout=2"]).output();
        let early = String::from_utf8(early.unwrap().stdout).unwrap();
        let mut left = saved.clone();
        left.retain(|line| !early.lines().any(|taken| taken == line));
        assert!(!left.is_empty() && left.len() + early.lines().count() == saved.len());

        for node in &mut drill.nodes[1..] {
            restore(&live.dir, node, more);
            node.start();
        }
        drill.wait_ready();
        wait_consumed(&at, "spread", &left);
        wait_consumed(&at, "child", &saved);
        crate::move_to(&at, "n2");

        for node in &drill.nodes {
            wait_for("it votes", || node.member(&node.id).filter(votes));
            assert!(!node.log().contains("leapt"), "{}", node.log());
        }
    }

    let report = check.end();
    assert_eq!(report["failed_calls"], 0, "{report}");
    assert!(live.nodes.iter_mut().all(Node::runs));
    let waiting = ok(&server, &["peek", "spread"]).lines().count();
    assert_eq!(waiting, saved.len() + later.len());
}

#[test]
fn a_restored_cluster_and_its_clients_dial_no_address_of_the_backup() {
    let (mut live, _) = backed_up(founders("drill-silent-live", 3, &[]));
    live.nodes.iter_mut().for_each(Node::kill);
    let ports = live.nodes.iter().flat_map(|node| node.port..node.port + 3);
    let old: Vec<_> = ports
        .map(|port| format!("127.0.0.1:{port}"))
        .map(|addr| wait_for("it is free", || silent_listener(&addr)))
        .collect();

    let mut drill = quick::founders("drill-silent-copy", 3, &[]);
    let at = drill.nodes[0].addr();
    restore(&live.dir, &drill.nodes[0], &["--first"]);
    // A plain copy is found out at its start, and so is one without any address in its settings.
    copy_dir(&live.nodes[1].dir, &drill.nodes[1].dir);
    restore(&live.dir, &drill.nodes[2], &[]);
    drill.nodes[2].unset("--peers");
    let fresh = drill.add("n4", &[&format!("--join={at}")]);

    drill.start_all();
    drill.nodes[2].may_fail();
    for index in [0, 1, fresh] {
        drill.nodes[index].wait_ready();
    }

    drill.nodes[fresh].restart();
    produce_everywhere(&at, "spread", 6, 1);
    let again = drill.dir.join("again").display().to_string();
    says(&fails(&at, &["backup", &again]), &["n3", "--node"]);
    for command in [
        "consume child",
        "peek spread",
        "topic trim spread",
        "report -",
    ] {
        let words: Vec<_> = command.split(' ').chain(["--timeout=1"]).collect();
        wait_for(&format!("{command} has looked for n3"), || {
            let output = crate::narad(&at, &words).output().unwrap();
            String::from_utf8_lossy(&output.stderr).find("n3")
        });
    }

    assert!(!drill.nodes[2].wait_end().success());
    says(&drill.nodes[2].log(), &["name one with --join"]);
    for listener in old {
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err(), "{listener:?} was dialled");
    }
}

#[test]
fn a_first_node_refuses_while_it_reaches_a_leader_and_a_plain_one_returns_in_place() {
    let (mut live, lines) = backed_up(quick::founders("drill-refused-live", 3, &[]));
    let server = live.nodes[1].addr();
    let dir = live.dir.clone();
    let mut drill = quick::founders("drill-refused-copy", 1, &[]);
    let copy = &mut drill.nodes[0];
    restore(&dir, copy, &["--first"]);
    join_through(copy, &server);
    is_refused(
        copy,
        &["its cluster is running", "leads it at", "--new-cluster"],
    );
    // Settings that were copied from the original.
    restore(&dir, copy, &["--first", "--new-cluster=drill"]);
    copy.set("--advertise", &live.nodes[0].addr());
    is_refused(copy, &["another node answers at its address"]);
    copy.set("--restored", "false");
    is_refused(copy, &["leave out --restored=false"]);

    let node = &mut live.nodes[0];
    assert!(node.stop().success());
    let recover = [
        "recover-quorum",
        node.dir.to_str().unwrap(),
        "--accept-loss",
    ];
    wait_for("the others have a leader", || {
        (json(&server, &["cluster", "members"])["local"] == false).then_some(())
    });
    says(
        &fails("", &recover),
        &["nothing was changed", "leads it at"],
    );
    // The settings name no node, so only the leader's call leads to the cluster.
    node.unset("--peers");
    restore(&dir, node, &["--first"]);
    is_refused(node, &["its cluster is running"]);
    restore(&dir, node, &[]);
    node.start();
    live.wait_ready();
    wait_consumed(&server, "spread", &lines);
}

#[test]
fn of_two_first_nodes_at_most_one_goes_on() {
    let (mut live, _) = backed_up(quick::founders("drill-two-first", 3, &[]));
    live.nodes.iter_mut().for_each(Node::kill);
    for node in &mut live.nodes[..2] {
        restore(&live.dir, node, &["--first"]);
    }
    live.nodes[..2].iter_mut().for_each(Node::start);
    let ended = wait_for("one ends", || (0..2).find(|at| !live.nodes[*at].runs()));
    says(&live.nodes[ended].log(), &["its cluster is running"]);
}

#[test]
fn a_disk_is_salvaged_into_no_other_cluster() {
    let (mut live, _) = backed_up(quick::founders("drill-salvage", 3, &[]));
    let server = live.nodes[0].addr();
    live.nodes[2].kill();
    crate::wait_dead(&mut live, 0, "n3");
    ok(&server, &["cluster", "forget", "n3", "--accept-loss"]);
    let dir = live.dir.clone();
    let node = &mut live.nodes[2];
    let waiting = || ok(&server, &["peek", "spread"]).lines().count();
    let before = wait_for("its partitions begin anew", || {
        let peeked = crate::narad(&server, &["peek", "spread"]).output().unwrap();
        peeked.status.success().then(waiting)
    });
    restore(&dir, node, &["--new-cluster=drill"]);
    let told = fails(&server, &["salvage", node.dir.to_str().unwrap()]);
    says(&told, &["another cluster"]);
    assert_eq!(waiting(), before);
    // A copy with the cluster's own identity hands over what the cluster gave up.
    restore(&dir, node, &[]);
    node.start();
    assert!(node.wait_end().success(), "{}", node.log());
    wait_for("the records are back", || {
        (waiting() > before).then_some(())
    });
}
