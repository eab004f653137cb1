//! Whether a node may be stopped, and finalising an upgrade. `releases` has going back.

use crate::client::with_client;
use crate::cluster::leaders::hand_lead_to;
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
    let mut cluster = started("can-stop", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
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

fn oldest_release(server: &str) -> Value {
    json(server, &words("cluster members"))["oldest_release"].take()
}

#[test]
fn only_a_cluster_that_has_run_an_earlier_release_offers_to_go_back() {
    let mut cluster = started("way-back-offered", 3, &[]);
    let server = cluster.nodes[0].addr();
    assert!(!run(&server, "cluster members").contains("go back"));
    assert_eq!(oldest_release(&server), "0.19.0");

    // An earlier release would have made the directory like this.
    let node = cluster.node("n3");
    assert!(node.stop().success());
    let mut file = node_file(node);
    file.as_object_mut()
        .unwrap()
        .remove("first_release")
        .unwrap();
    std::fs::write(node.dir.join("node.json"), file.to_string()).unwrap();
    node.start_ready();

    wait_for("n1 offers it", || {
        run(&server, "cluster members")
            .contains("back to release 0.21.0")
            .then_some(())
    });
}

#[test]
fn nothing_finalises_beside_a_lost_node_that_still_counts_as_alive() {
    let mut cluster = started("finalize-beside-crash", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t");
    cluster.node("n3").kill();

    for (method, path, body) in [
        ("PUT", "/v1/topics/t/schedules/s", r#"{"cron":"@daily"}"#),
        ("PATCH", "/v1/topics/t", r#"{"fair":true,"partitions":4}"#),
        ("POST", "/v1/cluster/finalize-upgrade", ""),
    ] {
        let (status, said) = cluster.nodes[0].send(method, path, "", body).unwrap();
        assert_eq!(status, 503, "{said}");
        says(&said, &["n3 does not answer"]);
    }
    assert_eq!(oldest_release(&server), "0.19.0");

    cluster.node("n3").start_ready();
    run(&server, "schedule set t s --cron @daily");
    assert_eq!(oldest_release(&server), "0.20.0");
}

#[test]
fn an_alteration_that_is_refused_in_part_changes_nothing() {
    let cluster = started("alter-whole", 1, &[]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 3");
    let shape = || {
        let topic = crate::described(&server, "t");
        json!([
            topic["settings"],
            topic["partitions"].as_array().unwrap().len()
        ])
    };
    let before = shape();

    for body in [
        r#"{"fair":true,"partitions":2}"#,
        r#"{"visibility_ms":5,"partitions":20000}"#,
        r#"{"fair":true,"max_deliveries":3,"partitions":4}"#,
    ] {
        let (status, said) = cluster.nodes[0]
            .send("PATCH", "/v1/topics/t", "", body)
            .unwrap();
        assert_eq!(status, 400, "{said}");
    }
    let said = fails(&server, &words("topic alter t --fair --partitions 2"));

    says(&said, &["can only grow"]);
    assert_eq!(shape(), before);
    assert_eq!(oldest_release(&server), "0.19.0");
}

#[test]
fn one_alteration_lifts_a_bound_and_grows() {
    let cluster = started("alter-lift-and-grow", 1, &[]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1 --key-max-leases 1");

    let said = run(&server, "topic alter t --key-max-leases 0 --partitions 2");

    says(&said, &["partitions  2"]);
}

#[test]
fn only_the_command_that_finalises_says_so() {
    for line in [
        "topic create u --fair",
        "topic alter t --fair",
        "schedule set t s --every 1h",
    ] {
        let cluster = started("finalize-said", 1, &[]);
        let said = |line: &str| text(&output(&cluster.nodes[0].addr(), &words(line)));

        assert!(!said("topic create t").contains("finalised"));
        says(&said(line), &["has finalised the formats", "0.20.0"]);
        assert!(!said("topic create v --fair").contains("finalised"));
    }
}

#[test]
fn a_manual_finalisation_shows_in_the_check_the_log_and_the_members() {
    let mut cluster = founders("finalize-manual", 3, &[]);
    let manual = ("NARAD_FINALIZE".into(), "manual".into());
    cluster.node("n2").env.push(manual);
    let checked = cluster
        .node("n2")
        .command()
        .arg("--check")
        .output()
        .unwrap();
    cluster.start_ready();

    says(&text(&checked), &["NARAD_FINALIZE is manual"]);
    says(&cluster.node("n2").log(), &["NARAD_FINALIZE is manual"]);
    wait_for("n1 names the node, and the features", || {
        let members = run(&cluster.nodes[0].addr(), "cluster members");
        (members.contains("manual only on n2") && members.contains("fair_keys")).then_some(())
    });
}

#[test]
fn a_misspelt_variable_gets_a_warning_with_the_right_name() {
    let mut cluster = founders("misspelt-variables", 1, &[]);
    let mut check = cluster.nodes[0].command();
    check.env("NARAD_FINALISE", "manual");
    check.env("NARAD_MEMROY", "1GiB");
    check.env("NARAD_SERVER", "127.0.0.1:7420");

    let checked = check.arg("--check").output().unwrap();

    assert!(checked.status.success());
    let said = text(&checked);
    says(
        &said,
        &["did you mean NARAD_FINALIZE?", "did you mean NARAD_MEMORY?"],
    );
    assert!(!said.contains("NARAD_SERVER"), "{said}");
}
