//! A move's source is forgotten or restored, and the target has the last copy of some jobs.

use super::{
    NO_PROMOTION, append, begin_move, consume, forget, move_until_source_dies, put_back, snapshot,
    wait_exactly, with_jobs,
};
use crate::support::{Cluster, Node, wait_for};
use crate::{fails, json, numbered, ok, partition, run, says, wait_dead, words};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

fn wait_salvaged(node: &Node) {
    wait_for("the rescued copy is salvaged and gone", || {
        let is_gone = std::fs::read_dir(node.dir.join("rescued")).ok()?.count() == 0;
        (is_gone && node.log().contains("before its source lost them")).then_some(())
    });
}

/// Waits until the target has taken its install back.
fn wait_held_up(cluster: &mut Cluster) {
    wait_dead(cluster, 2, "n1");
    wait_for("the target waits for its source", || {
        std::fs::read_dir(cluster.node("n2").dir.join("staging"))
            .ok()?
            .next()?
            .ok()
    });
}

#[test]
fn forget_saves_the_copied_part_and_the_waiting_move_blocks_no_backup() {
    let (mut cluster, server, mut jobs) = with_jobs("staged-part", &[]);
    jobs.extend(numbered(&"x".repeat(4_000), 1_500));
    for (index, call) in jobs.chunks(100).enumerate().skip(1) {
        append(&server, call, 100 * (index + 1));
    }
    consume(&server, 40);

    // The calls of one `produce` can overtake each other, so only the source knows the order.
    let unfinished = run(&server, "peek t");
    assert_eq!(unfinished.lines().count(), jobs.len() - 40);

    run(&server, "cluster throttle 256KiB/s");
    begin_move(&mut cluster);
    wait_for("two calls are copied", || {
        let view = cluster.node("n2").get("/v1/cluster/moves")?;
        (view["moves"][0]["bytes_done"].as_u64()? > 900_000).then_some(())
    });
    cluster.node("n1").kill();
    wait_dead(&mut cluster, 2, "n1");

    let backup = cluster.node("n2").dir.with_extension("backup");
    ok(
        &server,
        &["backup", backup.to_str().unwrap(), "--node", "n2"],
    );
    says(
        &run(&server, "cluster forget n1 --dry-run"),
        &["iB of t/0 are on n2, and can be saved"],
    );

    forget(&mut cluster, "n1");
    wait_salvaged(cluster.node("n2"));
    wait_for("the first unfinished jobs are back", || {
        (partition(&server)["hwm"].as_u64()? >= 260).then_some(())
    });
    let saved = run(&server, "peek t");
    assert!(unfinished.starts_with(&saved));
}

#[test]
fn a_target_that_was_down_at_the_forget_salvages_also_what_a_child_lacks() {
    let (mut cluster, server, jobs) = with_jobs("staged-down", &[NO_PROMOTION]);
    add_voters(&mut cluster);
    run(
        &server,
        "topic create late --parent t --from start --delay 1h",
    );
    consume(&server, 40);

    move_until_source_dies(&mut cluster);
    cluster.node("n2").kill();
    wait_dead(&mut cluster, 2, "n2");
    forget(&mut cluster, "n1");

    cluster.node("n2").start_ready();
    wait_salvaged(cluster.node("n2"));
    wait_exactly(&server, "t", &jobs);
}

/// With n4 and n5, source and target can be down together.
fn add_voters(cluster: &mut Cluster) {
    let join = format!("--join={}", cluster.addrs().join(","));
    for id in ["n4", "n5"] {
        cluster.add(id, &[&join, NO_PROMOTION]);
        cluster.node(id).start_ready();
        wait_for("it votes", || {
            cluster.node(id).member(id).filter(crate::support::votes)
        });
    }
}

#[test]
fn the_disk_of_a_target_that_is_forgotten_too_hands_its_partial_copy_over() {
    let (mut cluster, server, jobs) = with_jobs("staged-both", &[NO_PROMOTION]);
    add_voters(&mut cluster);
    move_until_source_dies(&mut cluster);
    wait_held_up(&mut cluster);
    cluster.node("n2").kill();

    let dir = cluster.node("n2").dir.display().to_string();
    forget(&mut cluster, "n2");
    says(
        &ok(&server, &["salvage", &dir]),
        &["skipped 1 partial copy", "--all"],
    );

    forget(&mut cluster, "n1");
    assert_eq!(json(&server, &["salvage", &dir])["records"], jobs.len());
    assert_eq!(json(&server, &["salvage", &dir])["records"], 0);
    wait_exactly(&server, "t", &jobs);
}

/// Until its next start but one, the node cannot salvage a rescued copy.
fn fail_salvages(node: &mut Node) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("steps");
    let listener = UnixListener::bind(&path).unwrap();
    node.next_env
        .push(("NARAD_STEP_SOCKET".into(), path.display().to_string()));

    std::thread::spawn(move || {
        for mut step in listener.incoming().flatten() {
            let line = BufReader::new(&step).lines().next();
            if matches!(line, Some(Ok(line)) if line.starts_with("salvage_rescued")) {
                let _ = step.write_all(b"!");
            }
        }
    });
    dir
}

#[test]
fn an_heir_that_has_not_salvaged_yet_says_so_to_purge_and_cancel_and_does_it_after_a_crash() {
    let (mut cluster, server, jobs) = with_jobs("staged-heir", &[NO_PROMOTION]);
    run(&server, "topic alter t --dedup-until-done");
    run(&server, "topic create ballast --partitions 1");
    crate::old_data::jobs::gather(&cluster.nodes[2], &["ballast"], "n3");

    let _steps = fail_salvages(cluster.node("n2"));
    cluster.node("n2").restart();
    move_until_source_dies(&mut cluster);
    forget(&mut cluster, "n1");
    assert_eq!(partition(&server)["owner"], "n2");

    says(
        &fails(&server, &words("topic purge t --yes")),
        &["n2", "is salvaging"],
    );
    let (status, body) = cluster
        .node("n3")
        .http("POST", "/v1/topics/t/cancel?dedup_id=a")
        .unwrap();
    assert_eq!(status, 503, "{body}");
    says(&body, &["n2", "is salvaging"]);

    cluster.node("n2").kill();
    cluster.node("n2").start_ready();
    wait_salvaged(cluster.node("n2"));
    wait_exactly(&server, "t", &jobs);
}

#[test]
fn a_damaged_rescued_copy_is_kept_although_its_node_dies_behind_the_damage() {
    let (mut cluster, server, jobs) = with_jobs("staged-damaged", &[NO_PROMOTION]);
    let later = numbered("later", 50);
    append(&server, &later, jobs.len() + later.len());
    let _steps = fail_salvages(cluster.node("n2"));
    cluster.node("n2").restart();
    move_until_source_dies(&mut cluster);
    forget(&mut cluster, "n1");

    let node = cluster.node("n2");
    let segment = wait_for("the copy is rescued", || {
        let files =
            narad_base::data_dir::copying::list_recursively(&node.dir.join("rescued")).ok()?;
        files
            .into_iter()
            .find(|file| file.extension().is_some_and(|ending| ending == "seg"))
    });
    node.kill();
    let mut bytes = std::fs::read(&segment).unwrap();
    let first_job = bytes
        .windows(jobs[0].len())
        .position(|text| text == jobs[0].as_bytes());
    bytes[first_job.unwrap()] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    node.next_env
        .push(("NARAD_DIE_BEFORE".into(), "end_rescue".into()));
    node.start();
    node.wait_end();
    node.start_ready();
    wait_salvaged(node);
    assert_eq!(node.dir.join("damaged").read_dir().unwrap().count(), 1);
    crate::wait_consumed(&server, "t", &later);
}

/// The source dies during its move, and its disk goes back to when it had only `jobs`. Returns the
/// later jobs, which the target has copied.
pub(super) fn go_back_during_move(cluster: &mut Cluster, jobs: &[String]) -> Vec<String> {
    let source = cluster.node("n1");
    assert!(source.stop().success());
    let snapshot = snapshot(source);
    source.start_ready();

    let undone = numbered("undone", 50);
    append(&source.addr(), &undone, jobs.len() + undone.len());
    move_until_source_dies(cluster);
    wait_held_up(cluster);

    put_back(cluster.node("n1"), &snapshot);
    undone
}

#[test]
fn a_restored_source_gets_back_what_the_target_had_copied() {
    let (mut cluster, server, jobs) = with_jobs("staged-restored", &[NO_PROMOTION]);
    let undone = go_back_during_move(&mut cluster, &jobs);

    let source = cluster.node("n1");
    source
        .next_env
        .push(("NARAD_RESTORED".into(), "true".into()));
    source.start_ready();

    wait_salvaged(cluster.node("n2"));
    crate::move_to(&server, "n2");
    wait_exactly(&server, "t", &[jobs, undone].concat());
}

#[test]
fn a_target_that_is_drained_before_it_meets_the_restored_source_salvages_first() {
    let (mut cluster, server, jobs) = with_jobs("staged-drained", &[NO_PROMOTION]);
    add_voters(&mut cluster);
    let undone = go_back_during_move(&mut cluster, &jobs);
    assert!(cluster.node("n2").stop().success());
    run(&server, "cluster resume");

    // The source has a longer log than the target again, and the move is over.
    let source = cluster.node("n1");
    source
        .next_env
        .push(("NARAD_RESTORED".into(), "true".into()));
    source.start_ready();
    let new = numbered("new", 500);
    append(&server, &new, jobs.len() + new.len());
    run(&server, "cluster decommission n2");
    wait_for("the move is cancelled", || {
        (partition(&server)["target"] == "").then_some(())
    });

    cluster.node("n2").start();
    assert!(cluster.node("n2").wait_end().success());
    crate::wait_consumed(&server, "t", &[jobs, undone, new].concat());
}
