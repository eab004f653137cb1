//! Backups of running nodes, and what a restore brings back.

use crate::support::{Cluster, wait_for};
use crate::{fails, json, load, numbered, ok, partition, produce, says, wait_consumed, with_topic};

#[test]
fn a_cluster_under_load_is_restored_with_everything_acknowledged_before_its_backup() {
    let mut cluster = Cluster::founders("backup-cluster", 3, &["--shards=2"]);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.set("--segment-bytes", "1MiB"));
    let (server, other) = (with_topic(&mut cluster), cluster.nodes[1].addr());
    let dir = cluster.dir.join("backup").display().to_string();
    ok(&server, &["topic", "create", "child", "--parent", "t"]);
    let (acked, mut waiting) = (numbered("acked", 100), numbered(&"w".repeat(2_000), 2_000));
    produce(&server, "t", &acked);
    wait_consumed(&server, "t", &acked);
    // Through another node, so that records are in its WAL too.
    load::during(&other, || {
        produce(&other, "t", &waiting);
        ok(&server, &["backup", &dir]);
    });
    says(&fails(&server, &["backup", &dir]), &["exists"]);
    produce(&server, "t", &numbered("after", 1));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &cluster.nodes {
        let (from, to) = (format!("{dir}/{}", node.id), node.dir.display().to_string());
        let restore = ["restore", &from, "--data-dir", &to, "--first"];
        ok("", &["verify", &from]);
        says(&fails("", &restore), &["not empty"]);
        std::fs::remove_dir_all(&node.dir).unwrap();
        ok("", &restore[..if node.id == "n2" { 5 } else { 4 }]);
    }
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.wait_ready();
    let left = ok(&server, &["peek", "t"]);
    assert!(!left.contains("acked") && !left.contains("after"));
    let fresh = numbered("fresh", 500);
    produce(&other, "t", &fresh);
    waiting.extend(fresh);
    wait_consumed(&server, "t", &waiting);
    wait_consumed(&server, "child", &[acked, waiting].concat());
}

#[test]
fn nothing_moves_or_is_deleted_during_a_backup_and_an_abandoned_one_leaves_nothing() {
    let mut cluster = Cluster::founders("backup-hold", 2, &[]);
    let server = with_topic(&mut cluster);
    let lines = numbered("r", 10);
    produce(&server, "t", &lines);
    wait_consumed(&server, "t", &lines);
    let dir = cluster.dir.join("backup");
    let (at, path) = (server.clone(), dir.display().to_string());
    crate::client::with_client(vec![server.clone()], async move |client| {
        let _backup = client.begin_backup(&at, &path).await.unwrap();
        assert_eq!(json(&at, &["topic", "trim", "t"])["records"], 0);
        wait_for("the move is held back", || {
            let _ = (partition(&at)["target"] == "")
                .then(|| crate::narad(&at, &["cluster", "move", "t/0", "--to", "n2"]).output());
            json(&at, &["cluster", "moves"])["moves"][0]["last_error"]
                .as_str()?
                .contains("backup")
                .then_some(())
        });
    });
    wait_for("it moves", || {
        (partition(&server)["owner"] == "n2").then_some(())
    });
    assert_eq!(dir.read_dir().unwrap().count(), 0);
}

#[test]
fn a_restored_node_that_is_still_starting_does_not_look_empty() {
    let mut cluster = Cluster::founders("backup-starting", 1, &[]);
    let server = with_topic(&mut cluster);
    let dir = cluster.dir.join("backup").display().to_string();
    ok(&server, &["backup", &dir]);
    let node = &mut cluster.nodes[0];
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    let (from, to) = (format!("{dir}/{}", node.id), node.dir.display().to_string());
    ok("", &["restore", &from, "--data-dir", &to, "--first"]);
    node.start();
    let first_answer = wait_for("it lists its topics", || {
        let output = crate::narad(&server, &["topic", "list"]).output().unwrap();
        output.status.success().then(|| crate::text(&output))
    });
    let listed = first_answer.lines().any(|row| row.starts_with("t "));
    assert!(listed, "{first_answer}");
}
