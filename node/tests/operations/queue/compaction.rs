//! Unfinished records keep only their own space, and their state.

use crate::cluster::disk_kinds::segments;
use crate::support::{
    Node, copy_dir, founders, quick, sweeping, sweeping_founders, wait_for, wait_settled,
};
use crate::{
    fails, move_to, ok, partition, produce, producing, run, says, wait_appended, with_topic, words,
};
use serde_json::Value;

/// Produces records and acks them.
fn churn(server: &str, count: u64, size: &str) {
    run(
        server,
        &format!("produce t --count {count} --size {size} --key churn"),
    );
    run(server, &format!("consume t --follow --count {count}"));
}

/// A compaction in the middle would leave a rest that is not worth another, so none runs meanwhile.
fn churn_enough_to_compact(server: &str) {
    run(server, "topic alter t --delete-acked=false");
    churn(server, 100, "180KiB");
    run(server, "topic alter t --delete-acked");
}

fn put(server: &str, value: &str, options: &str) {
    let child = producing(
        server,
        &words(&format!("produce t {options}")),
        &[value.into()],
    );
    assert!(child.wait_with_output().unwrap().status.success());
    wait_settled(server);
}

fn wait_compacted(node: &Node) {
    wait_for("the acked records are gone", || {
        let sizes = segments(node)
            .1
            .into_iter()
            .flat_map(|file| file.metadata());
        (sizes.map(|file| file.len()).sum::<u64>() < 64 << 10).then_some(())
    });
}

fn lease(node: &Node) -> Value {
    wait_for("a delivery", || node.get("/v1/topics/t/consume?wait=1s"))
}

fn settle(node: &Node, how: &str, job: &Value, more: &str) {
    let handle = job["receipt_handle"].as_str().unwrap();
    let answer = node.http(
        "POST",
        &format!("/v1/topics/t/{how}?receipt_handle={handle}{more}"),
    );
    assert_eq!(answer.unwrap(), (204, String::new()));
}

/// The value, offset and deliveries of each job in a state.
fn jobs(node: &Node, state: &str) -> Vec<String> {
    let listed = wait_for("the jobs", || {
        node.get(&format!("/v1/topics/t/jobs?state={state}"))
    });
    let text = |job: &Value| {
        format!(
            "{}@{}x{}",
            job["payload"].as_str().unwrap(),
            job["offset"],
            job["deliveries"]
        )
    };
    listed["jobs"]
        .as_array()
        .unwrap()
        .iter()
        .map(text)
        .collect()
}

#[test]
fn old_jobs_keep_their_state_through_compaction_a_crash_a_move_and_a_promotion() {
    let mut cluster = sweeping(quick::founders("compaction-state", 3, &[]));
    cluster.nodes[2]
        .next_env
        .push(("NARAD_STOP_BEFORE".into(), "begin".into()));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(
        &server,
        "topic create t --partitions 1 --ordered --delete-acked --visibility-ms 1h",
    );
    move_to(&server, "n1");
    churn(&server, 3, "1KiB");
    put(&server, "tomorrow", "--delay 1d --key late");
    put(&server, "running", "--key k");
    let running = lease(&cluster.nodes[0]);
    churn(&server, 5, "1KiB");
    put(&server, "failed", "--key other");
    settle(
        &cluster.nodes[0],
        "nack",
        &lease(&cluster.nodes[0]),
        "&delay=1h",
    );
    put(&server, "next", "--key k");
    churn_enough_to_compact(&server);
    wait_compacted(&cluster.nodes[0]);
    let written = wait_for("it is counted", || {
        cluster.nodes[0]
            .metric("narad_compaction_written_bytes_total")
            .filter(|bytes| *bytes > 0)
    });
    assert!(written < 1 << 20 && partition(&server)["pinned_bytes"] == 0);
    cluster.nodes[0].kill();
    cluster.nodes[0].start_ready();
    move_to(&server, "n2");
    let owner = &cluster.nodes[1];
    assert_eq!(jobs(owner, "delayed"), ["tomorrow@3x0", "failed@10x1"]);
    assert_eq!(
        run(&server, "replay t"),
        "tomorrow\nrunning\nfailed\nnext\n"
    );
    assert_eq!(run(&server, "consume t"), "");
    let (status, removed) = owner
        .http("GET", "/v1/topics/t/consume?partition=0&offset=5")
        .unwrap();
    assert!(status == 410 && removed.contains("is deleted"), "{removed}");
    settle(owner, "ack", &running, "");
    assert_eq!(lease(owner)["offset"], 11);

    // The target stands still with a whole copy while its source dies.
    let _ = crate::narad(&server, &words("cluster move t/0 --to n3")).output();
    wait_for("the copy is whole", || {
        std::fs::read_to_string(format!("/proc/{}/stat", cluster.nodes[2].pid()))
            .ok()?
            .find(") T ")
    });
    cluster.nodes[1].kill();
    let owner = &cluster.nodes[2];
    owner.signal(nix::sys::signal::Signal::SIGCONT);
    move_to(&server, "n3");
    assert_eq!(
        run(&server, "replay t"),
        "tomorrow\nrunning\nfailed\nnext\n"
    );
    cluster.nodes[1].start_ready();
    let owner = &cluster.nodes[2];
    wait_for("every node takes the purge", || {
        crate::narad(&server, &words("topic purge t"))
            .output()
            .ok()
            .filter(|purge| purge.status.success())
    });
    wait_for("no file is left", || {
        segments(owner).1.is_empty().then_some(())
    });
}

#[test]
fn a_topic_at_its_quota_is_compacted_and_its_backup_needs_no_delivery_state() {
    let mut cluster = founders("compaction-quota", 1, &[]);
    let server = with_topic(&mut cluster);
    put(&server, "tomorrow", "--delay 1d --key late");
    churn(&server, 2_000, "1KiB");
    produce(&server, "t", &["running".into()]);
    wait_appended(&server, 2_002);
    run(&server, "topic alter t --delete-acked --quota-bytes 1MiB");
    lease(&cluster.nodes[0]);
    wait_for("the quota is reached", || {
        (crate::described(&server, "t")["at_quota"] == true).then_some(())
    });
    says(
        &fails(&server, &words("produce t --count 1 --size 1")),
        &["quota"],
    );
    wait_compacted(&cluster.nodes[0]);
    let backup = cluster.dir.join("backup");
    ok(&server, &["backup", backup.to_str().unwrap()]);
    ok("", &["verify", backup.join("n1").to_str().unwrap()]);

    let node = &mut cluster.nodes[0];
    node.kill();
    let dir = segments(node).1[0].parent().unwrap().to_owned();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(
        &backup.join("n1/partitions").join(dir.file_name().unwrap()),
        &dir,
    );
    let lose_state = |node: &mut Node| {
        for lost in ["deliveries.0", "deliveries.1", "segments.list"] {
            let _ = std::fs::remove_file(dir.join(lost));
        }
        node.start_ready();
    };
    lose_state(node);
    wait_for("the backlog is right without a consumer", || {
        (partition(&server)["acked_ahead"] == 2_000).then_some(())
    });
    node.kill();
    lose_state(node);
    assert_eq!(lease(node)["offset"], 2_001);
    assert_eq!(jobs(node, "delayed"), ["tomorrow@0x0"]);
    assert_eq!(partition(&server)["acked_ahead"], 2_000);
    assert_eq!(node.metric("narad_skipped_records_total"), Some(0));
    run(&server, "topic create child --parent t --from start");
    crate::wait_consumed(&server, "child", &["running".into()]);
    assert!(!node.log().contains("loses records"));
    run(
        &server,
        "topic create late --parent t --from start --delay 1h",
    );
    wait_for("the lag counts the two records that are left", || {
        let topic = crate::described(&server, "t");
        (topic["children"][1]["lag_records"] == 2).then_some(())
    });
}

#[test]
fn an_until_done_id_pins_no_segment_and_is_read_from_a_compacted_one() {
    let mut cluster = sweeping_founders("compaction-ids", 1);
    let server = with_topic(&mut cluster);
    run(
        &server,
        "topic alter t --delete-acked --dedup-until-done --dedup-window 1h",
    );
    put(&server, "reminder", "--delay 1h --dedup-id x");
    churn(&server, 3, "1KiB");
    wait_compacted(&cluster.nodes[0]);
    cluster.nodes[0].restart();
    says(
        &run(&server, "topic cancel t --dedup-id x"),
        &["while no worker ran it"],
    );
}

#[test]
fn a_keys_older_job_leaves_the_disk_before_its_newer_one() {
    let mut cluster = sweeping_founders("compaction-key-order", 1);
    cluster.start_ready();
    let node = &cluster.nodes[0];
    let server = cluster.nodes[0].addr();
    run(
        &server,
        "topic create t --partitions 1 --ordered --delete-acked --visibility-ms 1h",
    );
    // Its segment is too large to be merged with a neighbour, and not worth a rewrite for one small
    // record.
    run(
        &server,
        "produce t --count 1 --size 200KiB --key late --delay 1d",
    );
    let churn_until_compacted = || {
        churn_enough_to_compact(&server);
        wait_for("the acked records are gone", || {
            (partition(&server)["bytes"].as_u64()? < 1 << 20).then_some(())
        });
    };
    put(&server, "old", "--key account");
    let old = lease(node);
    churn_until_compacted();
    settle(node, "ack", &old, "");
    put(&server, "new", "--key account");
    assert_eq!(run(&server, "consume t --follow --count 1"), "new\n");
    churn_until_compacted();

    let node = &mut cluster.nodes[0];
    node.kill();
    let dir = segments(node).1[0].parent().unwrap().to_owned();
    for journal in ["deliveries.0", "deliveries.1"] {
        let _ = std::fs::remove_file(dir.join(journal));
    }
    node.start_ready();
    put(&server, "newest", "--key account");
    assert_eq!(lease(node)["payload"], "newest");
}
