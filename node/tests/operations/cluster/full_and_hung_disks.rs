//! Nodes that live but cannot store, because their disks are full or hang.

use crate::cluster::controller::ticks;
use crate::cluster::disk_kinds::on_small_disk;
use crate::cluster::leaders::hand_lead_to;
use crate::small_disk::Mount;
use crate::support::{Cluster, Node, PATIENCE, founders, quick, rebalancing, wait_for};
use crate::{
    fails, json, numbered, on_tokio, produce, run, says, wait_consumed, wait_dead, wait_metric,
    with_topic, words,
};
use narad_wire::client::{Client, ClientOptions, Record, calls};
use narad_wire::error::ErrorCode;
use narad_wire::runtime::Tokio;
use nix::sys::signal::Signal;
use std::process::Command;

/// Room for moves, in a sparse image.
pub(super) const ROOMY_BYTES: u64 = 2 << 30;

/// A file system whose writes wait until this is dropped.
pub(super) struct Frozen<'a>(&'a Mount);

impl<'a> Frozen<'a> {
    pub(super) fn begin(disk: &'a Mount) -> Self {
        let frozen = Command::new("fsfreeze").arg("-f").arg(&disk.0).status();
        assert!(frozen.unwrap().success());

        Self(disk)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("-u").arg(&self.0.0).status();
    }
}

fn owned(cluster: &Cluster) -> Option<Vec<u64>> {
    let view = cluster.nodes[0].get("/v1/cluster/members")?;
    let members = view["members"].as_array()?;

    members
        .iter()
        .map(|member| member["owned"].as_u64())
        .collect()
}

fn wait_owned(cluster: &Cluster, expected: &[u64]) {
    wait_for(&format!("the nodes own {expected:?}"), || {
        (owned(cluster)? == expected).then_some(())
    });
}

fn wait_readiness(node: &Node, status: u16) -> String {
    wait_for(&format!("/readyz answers {status}"), || {
        let (now, body) = node.http("GET", "/readyz")?;
        (now == status).then_some(body)
    })
}

/// Gives partitions to the cluster by every road, of which n3 must get none. It ends with n1 and n2
/// owning 6 each.
fn place_beside_n3(cluster: &Cluster, refusal: &str) {
    let server = cluster.nodes[0].addr();
    run(&server, "topic create new --partitions 6");
    run(&server, "topic alter new --partitions 9");
    run(&server, "topic create child --parent new --partitions 3");
    assert_eq!(owned(cluster).unwrap()[2], 0);

    says(
        &fails(&server, &words("cluster move new/0 --to n3")),
        &[refusal],
    );

    let plan = json(&server, &words("cluster plan"));
    assert_eq!(plan["total_steps"], 0, "{plan}");
    says(&plan["notes"].to_string(), &["n3 gets no partitions"]);

    let drain = cluster.nodes[0]
        .get("/v1/cluster/members/n2/decommission")
        .unwrap();
    let steps = drain["steps"].as_array().unwrap();
    assert!(
        steps.len() == 6 && steps.iter().all(|step| step["to"] == "n1"),
        "{drain}"
    );

    let lines = numbered("job", 120);
    produce(&server, "new", &lines);
    wait_consumed(&server, "new", &lines);
    wait_owned(cluster, &[6, 6, 0]);
}

#[test]
fn a_full_node_stays_ready_and_gets_partitions_only_when_it_has_room_again_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = rebalancing(quick::founders("store-full", 3, &[]));
    let disk = on_small_disk(cluster.node("n3"), ROOMY_BYTES);
    let filler = disk.0.join("filler");
    let filled = Command::new("fallocate")
        .arg("-l1700M")
        .arg(&filler)
        .status();
    assert!(filled.unwrap().success());
    cluster.start_ready();

    place_beside_n3(&cluster, "no room");
    says(&wait_readiness(&cluster.nodes[2], 200), &["disk is full"]);

    // A new leader has no reports at first.
    let server = cluster.nodes[0].addr();
    let leader = cluster.leader();
    cluster.node(&leader).restart();
    run(&server, "topic create early --partitions 6");
    assert_eq!(owned(&cluster).unwrap(), [9, 9, 0]);

    cluster.node("n2").kill();
    wait_dead(&mut cluster, 0, "n2");
    run(&server, "cluster forget n2 --accept-loss");
    assert_eq!(owned(&cluster).unwrap(), [18, 0]);

    std::fs::remove_file(filler).unwrap();
    wait_owned(&cluster, &[9, 9]);
    wait_for("both changes are logged", || {
        let log = cluster.nodes[2].log();
        log.find("the disk is full: produces")?;
        log.find("the disk has room again")
    });
}

#[test]
fn an_idle_node_whose_disk_hangs_is_shown_and_avoided_but_never_dead_as_root() {
    narad_launch::skip_without!(Root);
    for leader in ["n1", "n3"] {
        let name = format!("store-hung-{leader}");
        let mut cluster = rebalancing(quick::founders(&name, 3, &[]));
        let disk = on_small_disk(cluster.node("n3"), ROOMY_BYTES);
        cluster.node("n3").set("--disk-hung-after-ms", "2000");
        cluster.start_ready();
        hand_lead_to(&mut cluster, leader);
        let server = cluster.nodes[0].addr();

        let logged = cluster.nodes[2].log().len();
        let frozen = Frozen::begin(&disk);
        says(&wait_readiness(&cluster.nodes[2], 503), &["disk hangs"]);
        wait_metric(&cluster.nodes[2], "narad_disk_hung 1");
        wait_for("the others know", || {
            (cluster.nodes[0].member("n3")?["disk_hung"] == true).then_some(())
        });
        says(
            &run(&server, "cluster members"),
            &["alive, hung", "disk hangs"],
        );
        place_beside_n3(&cluster, "disk hangs");
        let backup = cluster.dir.join("backup");
        let refusal = fails(
            &server,
            &["backup", backup.to_str().unwrap(), "--node", "n3"],
        );
        says(&refusal, &["n3", "disk hangs"]);

        // The metadata has changed beyond what n3 could store. Ticks are a second apart, so these
        // outlast `dead_after_ms`.
        let enough_ticks = ticks(&mut cluster) + 6;
        wait_for("the leader has had the time to mark it dead", || {
            (ticks(&mut cluster) >= enough_ticks).then_some(())
        });
        let loss = cluster.nodes[0]
            .get("/v1/cluster/members/n3/forget")
            .unwrap();
        assert_eq!(loss["deaths"], 0);
        assert_eq!(
            cluster.nodes[2].log()[logged..]
                .matches("the disk hangs")
                .count(),
            1
        );

        drop(frozen);
        wait_readiness(&cluster.nodes[2], 200);
        wait_owned(&cluster, &[4, 4, 4]);
    }
}

#[test]
fn a_leader_that_is_deposed_while_its_disk_hangs_is_heard_by_the_next_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = quick::founders("store-deposed", 3, &[]);
    let disk = on_small_disk(cluster.node("n1"), ROOMY_BYTES);
    cluster.node("n1").set("--disk-hung-after-ms", "2000");
    cluster.start_ready();
    hand_lead_to(&mut cluster, "n1");

    // The pause comes first, because a thread that waits for the disk would not stop.
    cluster.nodes[0].pause();
    let _frozen = Frozen::begin(&disk);
    wait_for("another node leads", || {
        let view = cluster.nodes[1].get("/v1/cluster/members")?;
        (view["leader"] == "n2" || view["leader"] == "n3").then_some(())
    });
    cluster.nodes[0].signal(Signal::SIGCONT);

    wait_for("the new leader hears of the hang", || {
        (cluster.nodes[1].member("n1")?["disk_hung"] == true).then_some(())
    });
}

#[test]
fn a_node_whose_disk_hangs_refuses_new_records_and_keeps_those_under_way_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("store-refuses", 1, &["--disk-hung-after-ms=2000"]);
    let disk = on_small_disk(cluster.node("n1"), ROOMY_BYTES);
    let server = with_topic(&mut cluster);
    let node = &cluster.nodes[0];
    let send = |value| {
        node.send("POST", "/v1/topics/t/produce", "", value)
            .unwrap()
    };
    assert_eq!(send("before").0, 202);

    std::thread::scope(|threads| {
        let frozen = Frozen::begin(&disk);
        let under_way = threads.spawn(|| send("under way"));
        wait_readiness(node, 503);

        let (status, body) = send("refused");
        assert_eq!(status, 503);
        says(&body, &["unavailable", "disk hangs"]);

        let by_rpc = on_tokio(async {
            let client = Client::with(Tokio, ClientOptions::new(vec![server.clone()]));
            let rpc = client.connect(&server, PATIENCE).await.unwrap();
            let records = [Record::new(b"refused".to_vec())];
            calls::produce(
                &Tokio,
                &rpc,
                PATIENCE,
                "t",
                records.iter().map(Record::as_ref),
                None,
            )
            .await
        });
        assert_eq!(by_rpc.unwrap_err().code(), Some(ErrorCode::Unavailable));

        let head =
            "X-Amz-Target: AmazonSQS.SendMessage\r\nContent-Type: application/x-amz-json-1.0\r\n";
        let message = r#"{"QueueUrl":"http://narad/000000000000/t","MessageBody":"refused"}"#;
        let (status, body) = node.send("POST", "/", head, message).unwrap();
        assert_eq!(status, 503, "{body}");
        says(&body, &["disk hangs"]);

        assert!(!under_way.is_finished());
        drop(frozen);
        assert_eq!(under_way.join().unwrap().0, 202);
    });

    wait_readiness(node, 200);
    assert_eq!(send("after").0, 202);
    assert_eq!(run(&server, "replay t"), "before\nunder way\nafter\n");
}
