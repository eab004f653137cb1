//! Drains at awkward moments: of a node that is dead, of one while another joins, of two at once.

use crate::cluster::leaders::hand_lead_to;
use crate::support::{founders, quick, rebalancing, wait_for, wait_logged};
use crate::{fails, ok, produce_everywhere, wait_consumed, wait_dead};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

#[test]
fn a_dead_node_says_what_holds_it_and_leaves_when_it_is_back() {
    let mut cluster = quick::started("dead-drain", 4, &[]);
    let leader = cluster.leader();
    let dead = if leader == "n4" { "n3" } else { "n4" };
    let at = (0..4).find(|n| cluster.nodes[*n].id != dead).unwrap();
    let server = cluster.nodes[at].addr();
    ok(&server, &["topic", "create", "t", "--partitions", "8"]);
    let lines = produce_everywhere(&server, "t", 8, 40);

    cluster.node(dead).kill();
    wait_dead(&mut cluster, at, dead);
    let told = fails(&server, &["cluster", "decommission", dead, "--wait"]);
    for part in ["dead", "owns 2 partitions", "start", "time left not known"] {
        assert!(told.contains(part), "{part} is missing:\n{told}");
    }
    assert_eq!(cluster.nodes[at].member(dead).unwrap()["draining"], true);

    cluster.node(dead).start();
    let told = ok(&server, &["cluster", "decommission", dead, "--wait"]);
    assert!(told.contains("is out of the cluster"), "{told}");
    assert!(cluster.node(dead).wait_end().success());

    // Once more: it is out, which is all that was asked.
    let again = ok(&server, &["cluster", "decommission", dead, "--wait"]);
    assert!(again.contains("is out of the cluster"), "{again}");
    let again = ok(&server, &["cluster", "decommission", dead]);
    assert!(again.contains("is out of the cluster already"), "{again}");
    wait_consumed(&server, "t", &lines);

    // Without a majority nobody is told of the disks, and no plan is made up of nothing.
    // That holds for one that still takes itself for the leader, too.
    let alone = cluster.leader();
    let others = cluster.nodes.iter_mut().filter(|node| node.id != alone);
    others
        .filter_map(|node| node.runs().then_some(node))
        .for_each(|node| node.kill());

    wait_for("no plan without a leader", || {
        let (status, body) = cluster.node(&alone).http("GET", "/v1/cluster/plan")?;
        (status == 503 && body.contains("no leader can be asked")).then_some(())
    });

    let view = cluster.node(&alone).get("/v1/cluster/members").unwrap();
    assert_eq!(
        (&view["leader"], &view["local"]),
        (&"".into(), &true.into())
    );
    let told = ok(&cluster.node(&alone).addr(), &["cluster", "members"]);
    assert!(told.contains("no leader: nothing can be moved"), "{told}");
    wait_for("its metrics say so", || {
        let (_, metrics) = cluster.node(&alone).http("GET", "/metrics")?;
        metrics.contains("narad_leader 0").then_some(())
    });
}

#[test]
fn two_drains_while_two_nodes_join_end_with_the_planned_ownership() {
    let mut cluster = rebalancing(founders("drain-join", 3, &[]));
    cluster.start_ready();
    let leader = cluster.leader();
    let server = cluster.node(&leader).addr();
    ok(&server, &["topic", "create", "t", "--partitions", "9"]);
    let lines = produce_everywhere(&server, "t", 9, 40);

    let join = format!("--join={server}");
    for id in ["n4", "n5"] {
        let at = cluster.add(id, &[&join]);
        cluster.nodes[at].start();
    }

    let leave: Vec<&str> = ["n1", "n2", "n3"]
        .into_iter()
        .filter(|id| *id != leader)
        .collect();
    // Set before the joins are through; each is held until enough voters stay.
    for id in &leave {
        ok(&server, &["cluster", "decommission", id]);
    }

    for id in &leave {
        let told = ok(&server, &["cluster", "decommission", id, "--wait"]);
        assert!(told.contains("is out of the cluster"), "{told}");
        assert!(cluster.node(id).wait_end().success());
    }

    wait_for("the rest own three each", || {
        let view = cluster.node(&leader).get("/v1/cluster/members")?;
        let members = view["members"].as_array()?;
        let even = members.iter().all(|m| m["owned"] == 3);
        (members.len() == 3 && even).then_some(())
    });
    wait_consumed(&server, "t", &lines);
}

#[test]
fn a_node_leaves_although_the_leader_dies_in_the_middle_of_its_removal() {
    let mut cluster = quick::founders("drain-orphan", 4, &[]);
    for node in &mut cluster.nodes {
        let dies = ("NARAD_DIE_BEFORE".into(), "remove".into());
        node.next_env.push(dies);
    }
    cluster.start_ready();
    let leader = cluster.leader();
    // Only the present leader is to die.
    for node in cluster.nodes.iter_mut().filter(|node| node.id != leader) {
        node.restart();
    }
    hand_lead_to(&mut cluster, &leader);
    let mut others = cluster.nodes.iter().filter(|node| node.id != leader);
    let goes = others.next().expect("four nodes").id.clone();
    let server = others.next().expect("four nodes").addr();
    ok(&server, &["cluster", "decommission", &goes]);
    assert!(!cluster.node(&leader).wait_end().success(), "it was killed");
    // Raft has put it out already, so no leader speaks to it any more: it asks.
    assert!(cluster.node(&goes).wait_end().success());
    let told = ok(&server, &["cluster", "decommission", &goes, "--wait"]);
    assert!(told.contains("is out of the cluster"), "{told}");
}

#[test]
fn more_small_partitions_than_move_at_once_leave_with_every_record() {
    // The benchmark reads each record back, and fails on one that is missing.
    let output = crate::bench()
        .args("--json drain --partitions 120 --per-topic 40 --topics 10 --dir".split(' '))
        .arg(env!("CARGO_TARGET_TMPDIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", crate::text(&output));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["figures"]["drains"][0]["partitions"], 120);
}

#[test]
fn a_preview_counts_a_paused_drain_and_forgets_the_pace_of_a_lifted_throttle() {
    let mut cluster = founders("drain-preview", 2, &[]);
    let server = crate::with_topic(&mut cluster);
    crate::run(&server, "produce t --count 32 --size 64KiB");
    crate::run(&server, "cluster throttle 50MiB/s");
    crate::move_to(&server, "n2");
    let preview = || crate::run(&server, "cluster decommission n2 --dry-run");
    let told = wait_for("the size and the pace are known", || {
        Some(preview()).filter(|told| told.contains("1 partition to move, 2.0 MiB; about"))
    });
    crate::says(&told, &["rebalancing is paused"]);
    assert_eq!(told.matches("1 partition to move").count(), 1, "{told}");
    crate::run(&server, "cluster throttle unlimited");
    crate::says(
        &preview(),
        &["2.0 MiB; the time that this takes is not known yet"],
    );
}

#[test]
fn a_wait_gives_the_time_left_for_the_partitions_that_do_not_move_yet_too() {
    let mut cluster = founders("drain-time", 2, &["--min-voters=1", "--max-moves-out=1"]);
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    crate::run(&server, "topic create t --partitions 6");
    for partition in 0..6 {
        let produce = format!("produce t --partition {partition} --count 32 --size 64KiB");
        crate::run(&server, &produce);
    }

    crate::run(&server, "cluster throttle 16KiB/s");
    wait_for("the sizes are reported", || {
        let preview = crate::json(&server, &["cluster", "decommission", "n2", "--dry-run"]);
        (preview["total_bytes"].as_u64()? >= 6 << 20).then_some(())
    });

    let wait = crate::words("cluster decommission n2 --wait --json");
    let mut wait = crate::narad(&server, &wait);
    let mut wait = wait
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut notices = BufReader::new(wait.stderr.take().unwrap())
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(&line.unwrap()).unwrap());
    let notice = notices.find(|notice| notice["eta_ms"].is_u64()).unwrap();
    let bytes = notice["bytes_left"].as_u64().unwrap();
    assert!((4 << 20..7 << 20).contains(&bytes), "{notice}");
    assert_eq!(notice["eta_ms"], bytes * 1_000 / (16 << 10));
    assert_eq!(notice["partitions_left"], 3);
    crate::says(
        notice["progress"].as_str().unwrap(),
        &["MiB to move, about"],
    );

    crate::run(&server, "cluster throttle unlimited");
    assert!(wait.wait().unwrap().success());
}

#[test]
fn a_throttled_move_names_the_throttle_in_the_table_the_json_and_the_history() {
    let mut cluster = founders("move-bottleneck", 2, &[]);
    let server = crate::with_topic(&mut cluster);
    crate::run(&server, "produce t --count 128 --size 64KiB");
    crate::wait_appended(&server, 128);
    crate::run(&server, "cluster throttle 64KiB/s");
    crate::run(&server, "cluster move t/0 --to n2");

    let moves = || crate::json(&server, &["cluster", "moves"]);
    let throttle_us = |running: &serde_json::Value| running["copy_times"]["throttle_us"].as_u64();

    // The view is renewed during the pass, until the throttle has taken longer than the unthrottled
    // rest will.
    let running = wait_for("the throttle has taken two seconds", || {
        Some(moves()["moves"][0].take()).filter(|running| throttle_us(running) > Some(2_000_000))
    });
    assert_eq!(running["bottleneck"], "throttle", "{running}");
    assert!(running["percent"].as_u64() < Some(100), "{running}");

    let names_throttle = |command| {
        let told = crate::run(&server, command);
        let mut rows = told.lines().filter(|row| row.starts_with("t/0"));
        assert!(rows.any(|row| row.contains("throttle")), "{told}");
    };
    names_throttle("cluster moves");
    let told = crate::run(&server, "cluster moves");
    crate::says(&told, &["the throttle is 64.0 KiB/s a node"]);
    for node in &cluster.nodes {
        let view = node.get("/v1/cluster/moves").unwrap();
        assert_eq!(view["moves"][0]["bottleneck"], "throttle", "{view}");
    }

    crate::run(&server, "cluster throttle unlimited");
    let ended = wait_for("the move is in the history", || {
        let last = moves()["finished"].as_array()?.last()?.clone();
        (last["move_id"] == running["move_id"]).then_some(last)
    });
    assert_eq!(ended["bottleneck"], "throttle", "{ended}");
    assert!(throttle_us(&ended) >= throttle_us(&running), "{ended}");
    names_throttle("cluster moves");
    names_throttle("cluster moves --history");
    wait_logged(&cluster.nodes[1], "bottleneck=\"throttle\"");
}

#[test]
fn the_benchmark_drains_beside_producers_with_tls_and_says_that_one_round_is_too_few() {
    let mut bench = crate::bench();
    bench.args(["drain", "--live", "16MiB", "--rounds", "1", "--check"]);
    let output = bench
        .args(["--dir", env!("CARGO_TARGET_TMPDIR")])
        .output()
        .unwrap();

    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(report.contains("clients' p99 meanwhile"), "{output:?}");
    assert!(
        report.contains("TOO FEW ROUNDS") && !report.contains("MISSED"),
        "{report}"
    );
}
