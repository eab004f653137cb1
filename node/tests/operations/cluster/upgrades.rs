//! Whether a node may be stopped, and finalising an upgrade. `releases/last` has going back.

use crate::client::with_client;
use crate::support::commands::output;
use crate::support::{Node, founders, started, wait_for};
use crate::{fails, json, narad, run, says, text, words};
use serde_json::{Value, json};
use std::process::Stdio;

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn wait_may_stop(server: &str, id: &str) -> String {
    let output = output(server, &["cluster", "can-stop", id, "--wait"]);
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

#[test]
fn no_node_may_stop_beside_a_lost_one_that_still_counts_as_alive() {
    let never_dead = ["--dead-after-ms=1h", "--force-promote-after-ms=2h"];
    let mut cluster = started("can-stop", 3, &never_dead);
    let server = cluster.nodes[0].addr();
    wait_may_stop(&server, "n2");

    cluster.node("n3").kill();
    let refused = output(&server, &words("cluster can-stop n2 --json"));
    let (status, body) = cluster.nodes[0]
        .http("GET", "/v1/cluster/members/n2/can-stop")
        .unwrap();

    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(status, 503);
    for answer in [&refused.stdout, body.as_bytes()] {
        let view: Value = serde_json::from_slice(answer).unwrap();
        let mut reasons = view["reasons"].as_array().unwrap().iter();
        assert!(reasons.any(|reason| reason["node"] == "n3"), "{view}");
    }

    let mut waiting = narad(&server, &words("cluster can-stop n2 --wait"));
    let mut waiting = waiting.stdout(Stdio::null()).spawn().unwrap();
    cluster.node("n3").start_ready();
    assert!(waiting.wait().unwrap().success());
}

#[test]
fn a_lone_voter_may_stop_with_a_warning_but_not_during_a_backup() {
    let cluster = started("can-stop-alone", 1, &[]);
    let server = cluster.nodes[0].addr();
    says(&wait_may_stop(&server, "n1"), &["fewer than three voters"]);

    let dir = cluster.dir.join("backup").display().to_string();
    let addr = server.clone();
    with_client(vec![server.clone()], move |client| async move {
        let _backup = client.begin_backup(&addr, &dir).await.unwrap();
        let view = client.can_stop("n1").await.unwrap();
        assert!(view.reasons.iter().any(|reason| reason.kind == "backup"));
    });

    wait_may_stop(&server, "n1");
}

#[test]
fn waiting_for_a_mistyped_node_ends_with_an_error() {
    let cluster = started("can-stop-typo", 1, &[]);

    let said = fails(
        &cluster.nodes[0].addr(),
        &words("cluster can-stop n9 --wait"),
    );

    says(&said, &["there is no member n9"]);
}

fn node_file(node: &Node) -> Value {
    serde_json::from_slice(&std::fs::read(node.dir.join("node.json")).unwrap()).unwrap()
}

#[test]
fn a_finalisation_is_audited_and_closes_every_directory_to_earlier_releases() {
    let mut cluster = started("finalize", 1, &["--snapshot-entries=32"]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 4");
    says(
        &run(&server, "cluster members"),
        &["back to release 0.19.0"],
    );
    assert_eq!(node_file(&cluster.nodes[0])["format"], 1);

    for _ in 0..2 {
        let finalized = json(&server, &words("cluster finalize-upgrade"));
        assert_eq!(finalized, json!({"oldest_release": VERSION}));
    }
    says(&cluster.nodes[0].log(), &[r#""command":"finalize""#]);

    // The new node learns of it from a snapshot.
    wait_for("the log is purged", || {
        cluster.nodes[0].http("POST", "/v1/cluster/pause");
        let has_snapshot = cluster.nodes[0].dir.join("raft/snapshot").exists();
        (has_snapshot && cluster.nodes[0].metric("narad_applied_index")? > 96).then_some(())
    });
    cluster.add("n2", &[&format!("--join={server}")]);
    cluster.node("n2").start_ready();

    for node in &cluster.nodes {
        let file = node_file(node);
        assert_eq!(
            [&file["format"], &file["oldest_release"]],
            [&json!(2), &json!(VERSION)]
        );
        assert!(file["cluster"].is_number(), "{file}");
    }
}

#[test]
fn a_directory_that_a_later_release_has_finalised_is_refused() {
    let mut cluster = started("finalized-later", 1, &[]);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());

    let mut file = node_file(node);
    file["format"] = 2.into();
    file["oldest_release"] = "99.0.0".into();
    std::fs::write(node.dir.join("node.json"), file.to_string()).unwrap();
    let checked = node.command().arg("--check").output().unwrap();

    assert_eq!(checked.status.code(), Some(1));
    says(&text(&checked), &["needs release 99.0.0"]);
}

#[test]
fn a_mistyped_variable_is_a_wrong_setting() {
    let mut cluster = founders("mistyped-variables", 1, &[]);
    let mut check = cluster.nodes[0].command();
    check.env("NARAD_FINALIZE", "never");
    check.env("NARAD_LOG_FORMAT", "yaml");

    let checked = check.arg("--check").output().unwrap();

    assert_eq!(checked.status.code(), Some(2));
    says(&text(&checked), &["auto or manual", "text or json"]);
}
