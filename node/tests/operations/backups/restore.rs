//! Nodes that start on a copy of their directory. A leader takes such a node back only when the
//! original's lease has run out, so most clusters are quick.

use crate::support::{Node, copy_dir, founders, free_ports, quick, votes, wait_for, wait_settled};
use crate::{
    move_to, numbered, ok, produce, produce_everywhere, says, wait_appended, wait_consumed,
    with_topic,
};
use std::fs;
use std::path::{Path, PathBuf};

/// Stops the node, copies its directory, and starts it again.
fn back_up(node: &mut Node) -> PathBuf {
    assert!(node.stop().success());
    let backup = node.dir.with_extension("backup");
    copy_dir(&node.dir, &backup);
    node.start();
    backup
}

fn restore(node: &Node, backup: &Path) {
    fs::remove_dir_all(&node.dir).unwrap();
    copy_dir(backup, &node.dir);
}

fn is_refused(node: &mut Node, words: &[&str]) {
    node.start();
    assert!(!node.wait_end().success());
    says(&node.log(), words);
}

#[test]
fn a_restored_voter_comes_back_and_no_new_record_is_taken_for_a_duplicate() {
    let mut cluster = quick::founders("restored", 3, &[]);
    let server = with_topic(&mut cluster);
    let through = cluster.nodes[2].addr();
    ok(&server, &["topic", "create", "spread", "--partitions", "6"]);
    let spread = produce_everywhere(&server, "spread", 6, 10);
    wait_settled(&server);

    // These wait in the WAL of n3 when it is copied.
    assert!(cluster.nodes[0].stop().success());
    let mut lines = numbered("waiting", 100);
    produce(&through, "t", &lines);
    let backup = back_up(&mut cluster.nodes[2]);
    cluster.nodes[0].start();
    cluster.wait_ready();

    for way in ["files", "snapshot", "end"] {
        let more = numbered(way, 100);
        through_the_wal(&through, &more);
        lines.extend(more);
        wait_appended(&server, lines.len());
        if way == "end" {
            break;
        }

        ok(&server, &["topic", "create", way, "--partitions", "3"]);
        let node = &mut cluster.nodes[2];
        node.kill();
        restore(node, &backup);
        if way == "snapshot" {
            // Nothing shows that it is a copy.
            fs::remove_file(node.dir.join("start.json")).unwrap();
            node.next_env.push(("NARAD_RESTORED".into(), "true".into()));
        }

        node.start_ready();
        wait_for("it votes again", || node.member("n3").filter(votes));
        wait_consumed(&through, way, &produce_everywhere(&through, way, 3, 5));
    }

    cluster.nodes[2].restart();
    assert_eq!(cluster.nodes[2].log().matches("joins it anew").count(), 2);
    wait_consumed(&server, "spread", &spread);

    // Its vote is needed now.
    cluster.nodes[1].kill();
    move_to(&server, "n3");
    wait_consumed(&server, "t", &lines);
}

/// Gives records to this very node, which does not own `t`.
fn through_the_wal(addr: &str, lines: &[String]) {
    let addr = addr.to_owned();
    let records = lines
        .iter()
        .map(|line| crate::client::text(line))
        .collect::<Vec<_>>();
    crate::client::with_client(vec![addr], async move |client| {
        for placed in client.produce_once("t", &records, None).await.unwrap() {
            placed.unwrap();
        }
    });
}

#[test]
fn a_restored_voter_elects_no_leader_that_lacks_what_it_had_confirmed() {
    let mut cluster = quick::founders("restored-vote", 3, &[]);
    let server = with_topic(&mut cluster);
    assert!(cluster.nodes[1].stop().success());
    let backup = back_up(&mut cluster.nodes[2]);
    cluster.nodes[2].wait_ready();
    ok(
        &server,
        &["topic", "create", "committed", "--partitions", "1"],
    );
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    restore(&cluster.nodes[2], &backup);
    cluster.nodes[1].start();
    is_refused(&mut cluster.nodes[2], &["no majority", "recover-quorum"]);
    cluster.nodes[0].start();
    cluster.nodes[1].wait_ready();
    cluster.nodes[2].start();
    cluster.wait_ready();
    for node in &cluster.nodes {
        ok(&node.addr(), &["topic", "describe", "committed"]);
    }
}

#[test]
fn a_copy_beside_its_original_is_refused() {
    let mut cluster = founders("restored-beside", 3, &[]);
    let server = with_topic(&mut cluster);
    let backup = back_up(&mut cluster.nodes[2]);
    cluster.wait_ready();
    let twin = cluster.add("twin", &[&format!("--join={server}")]);
    let twin = &mut cluster.nodes[twin];
    twin.set("--node-id", "n3");
    copy_dir(&backup, &twin.dir);
    is_refused(twin, &["whose original is running", "--new-cluster"]);
    assert!(
        cluster.nodes[0]
            .member("n3")
            .is_some_and(|member| votes(&member))
    );
    move_to(&server, "n3");
}

#[test]
fn a_whole_cluster_is_restored_by_way_of_one_sole_voter() {
    let mut cluster = quick::founders("restored-all", 3, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &["topic", "create", "spread", "--partitions", "6"]);
    let lines = produce_everywhere(&server, "spread", 6, 10);

    for as_new_as_the_original in [true, false] {
        cluster.nodes.iter_mut().for_each(Node::kill);
        for node in &mut cluster.nodes {
            let backup = node.dir.with_extension(as_new_as_the_original.to_string());
            copy_dir(&node.dir, &backup);
            restore(node, &backup);
            if as_new_as_the_original {
                node.next_env
                    .push(("NARAD_RESTORED".into(), "false".into()));
            }
        }

        if !as_new_as_the_original {
            ok(
                &server,
                &[
                    "recover-quorum",
                    cluster.nodes[0].dir.to_str().unwrap(),
                    "--accept-loss",
                ],
            );
            cluster.nodes[2].relocate(free_ports());
        }
        cluster.start_ready();
    }

    wait_consumed(&server, "spread", &lines);
}

#[test]
fn a_copy_from_before_the_cluster_grew_founds_no_second_one_and_its_moved_partition_can_return() {
    let mut cluster = quick::founders("restored-grown", 1, &[]);
    let server = with_topic(&mut cluster);
    let lines = numbered("a", 10);
    produce(&server, "t", &lines);
    let backup = back_up(&mut cluster.nodes[0]);
    for id in ["n2", "n3"] {
        cluster.add(id, &[&format!("--join={server}")]);
        cluster.node(id).start();
        wait_for("it votes", || cluster.node(id).member(id).filter(votes));
    }
    move_to(&server, "n2");
    let other = cluster.nodes[1].addr();
    let node = &mut cluster.nodes[0];
    wait_for("the old copy is gone", || node.log().find("copy reclaimed"));
    assert!(node.stop().success());
    restore(node, &backup);
    is_refused(node, &["name one with --join"]);
    node.unset("--peers");
    node.set("--join", &other);
    node.start_ready();
    move_to(&other, "n1");
    wait_consumed(&other, "t", &lines);

    // The partition's epoch is younger than the copy now.
    wait_for("no other node has it", || {
        cluster.nodes[1].log().find("copy reclaimed")
    });
    let node = &mut cluster.nodes[0];
    node.kill();
    restore(node, &backup);
    node.start_ready();
    says(&node.log(), &["it is served as it was then"]);
    wait_consumed(&other, "t", &lines);
}

#[test]
fn a_restored_sole_voter_reuses_no_topic_id_and_a_learner_that_knows_more_does_not_follow() {
    let mut cluster = crate::voter_and_learner("restored-sole");
    let server = with_topic(&mut cluster);
    let backup = back_up(&mut cluster.nodes[0]);
    cluster.wait_ready();

    let mut ids = Vec::new();
    let mut create = |name: &str| {
        ids.push(
            crate::json(&server, &["topic", "create", name, "--partitions", "2"])["id"].to_string(),
        )
    };
    ["a", "b", "c"].into_iter().for_each(&mut create);
    ok(&cluster.nodes[1].addr(), &["topic", "describe", "c"]);

    cluster.nodes[1].may_fail();
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    // Over the files that are there.
    copy_dir(&backup, &node.dir);
    node.start_ready();

    ["d", "e", "f"].into_iter().for_each(&mut create);
    assert_eq!(
        ids.iter().collect::<std::collections::BTreeSet<_>>().len(),
        6,
        "{ids:?}"
    );

    assert!(!cluster.nodes[1].wait_end().success());
    says(
        &cluster.nodes[1].log(),
        &["cannot go on with the cluster's metadata"],
    );
}

#[test]
fn an_original_does_not_end_the_copy_that_has_replaced_it() {
    let mut cluster = quick::founders("restored-replaced", 3, &[]);
    let server = with_topic(&mut cluster);
    let backup = back_up(&mut cluster.nodes[2]);
    cluster.wait_ready();
    assert!(cluster.nodes[2].stop().success());
    let at = cluster.add("twin", &[&format!("--join={server}")]);
    let twin = &mut cluster.nodes[at];
    twin.set("--node-id", "n3");
    copy_dir(&backup, &twin.dir);
    twin.start_ready();
    is_refused(&mut cluster.nodes[2], &["has replaced this directory"]);
    move_to(&server, "n3");
    assert!(cluster.nodes[at].runs());
}

#[test]
fn a_partition_that_moved_away_and_back_is_restored_with_its_records_and_frontier() {
    let mut cluster = quick::founders("restored-back", 3, &[]);
    let server = with_topic(&mut cluster);
    let lines = numbered("saved", 10);
    produce(&server, "t", &lines);
    ok(&server, &["consume", "t", "--count=4"]);
    let backup = back_up(&mut cluster.nodes[0]);
    cluster.wait_ready();
    let reclaimed = |node: &Node| node.log().matches("copy reclaimed").count();
    let before = reclaimed(&cluster.nodes[1]);
    move_to(&server, "n2");
    move_to(&server, "n1");
    wait_for("no other node has it", || {
        (reclaimed(&cluster.nodes[1]) > before).then_some(())
    });
    wait_for("the leader knows that", || {
        let loss = cluster.nodes[0].get("/v1/cluster/members/n2/forget")?;
        loss["copies"].as_array()?.is_empty().then_some(())
    });
    let node = &mut cluster.nodes[0];
    node.kill();
    restore(node, &backup);
    node.start_ready();
    move_to(&server, "n3");
    assert!(ok(&server, &["peek", "t"]).lines().eq(&lines[4..]));
}
