//! n1 routes around peers that are sick but not dead, and a false alarm costs only a detour.

mod clients;
mod jobs;

use super::disk_kinds::on_small_disk;
use super::full_and_hung_disks::{Frozen, ROOMY_BYTES};
use super::leaders::hand_lead_to;
use crate::client::with_client;
use crate::support::{Cluster, PATIENCE, quick, wait_for};
use crate::{NEVER_DEAD, run, says};
use jobs::{Jobs, PARTITIONS};
use narad_launch::network::{Link, Network, Shape};
use narad_wire::rpc::connect_link;
use narad_wire::runtime::Glommio;
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

fn three(name: &str) -> Cluster {
    quick::founders(name, 3, &[])
}

pub(crate) fn three_machines(name: &str) -> (Cluster, Arc<Network>) {
    let network = Network::new(3, Shape::default());
    let mut cluster = quick::no_nodes(name);
    cluster.network = Some(network.clone());
    cluster.try_add_founders("n", 3, &[]).unwrap();

    (cluster, network)
}

/// Sends jobs for n3, which has just fallen sick, and sees them run elsewhere.
fn go_around_n3(jobs: &mut Jobs, cause: &str) {
    let home = jobs.partition_of("n3");
    let early = Vec::from_iter((0..20).map(|_| jobs.send_keyed(home)));
    jobs.wait_suspect("n3", cause);
    let late = Vec::from_iter((0..5).map(|_| jobs.send_keyed(home)));

    // Each shard has sent one batch, of the very first jobs.
    assert!(!jobs.wait_ran(&early[15..]).contains(&home));
    assert!(!jobs.wait_ran(&late).contains(&home));
}

/// The HTTP response of the node with this RPC address, with its headers, in lower case.
fn whole_response(server: &str, call: &str) -> String {
    let mut http_addr: SocketAddr = server.parse().unwrap();
    http_addr.set_port(http_addr.port() + 2);
    let mut stream = TcpStream::connect(http_addr).unwrap();
    let mut response = String::new();
    write!(
        stream,
        "{call} HTTP/1.1\r\nHost: {http_addr}\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    stream.read_to_string(&mut response).unwrap();

    response.to_lowercase()
}

/// The owners that a consume names as unreached: over RPC, and as the whole response over HTTP.
fn unreached(server: &str) -> (Vec<String>, String) {
    let by_http = whole_response(server, "GET /v1/topics/t/consume");

    let server = server.to_owned();
    let by_rpc = with_client(Vec::new(), async move |_| {
        let link = connect_link(&Glommio, &server, PATIENCE).await.unwrap();
        let mut request = link.node().consume_request();
        request.get().set_topic("t");

        let answer = request.send().promise.await.unwrap();
        let ids = answer.get().unwrap().get_unreached().unwrap();
        ids.iter()
            .map(|id| id.unwrap().to_string().unwrap())
            .collect()
    });
    (by_rpc, by_http)
}

pub(crate) fn pause_an_owner(its_program: Option<&str>) {
    let mut cluster = three(&crate::releases::case_name("sick-paused", its_program));
    if let Some(program) = its_program {
        cluster.node("n3").program = program.into();
    }
    let mut jobs = Jobs::in_use(cluster);
    // An earlier release rebalances in any test.
    run(&jobs.healthy().addr(), "cluster pause");

    jobs.cluster.node("n3").pause();
    go_around_n3(&mut jobs, "silent");

    // The jobs in doubt hold the WAL's checkpoint back, and the rerouted ones lie behind them.
    jobs.cluster.node("n1").restart();
    jobs.cluster.node("n3").signal(Signal::SIGCONT);
    jobs.assert_healed();
}

#[test]
fn jobs_that_went_around_a_paused_owner_are_stored_once_although_their_node_restarts() {
    pause_an_owner(None);
}

#[test]
fn jobs_that_must_stay_wait_for_a_stopped_owner_and_operators_see_why() {
    let mut jobs = Jobs::in_use(three("sick-stopped"));
    let home = jobs.partition_of("n3");
    jobs.cluster.node("n3").stop();
    jobs.wait_suspect("n3", "unreachable");

    let (by_rpc, by_http) = unreached(&jobs.healthy().addr());
    assert_eq!(by_rpc, ["n3"]);
    says(&by_http, &["narad-unreached: n3\r\n"]);

    let named = jobs.send(&format!("partition={home}"));
    let with_id = jobs.send(&format!("key={}&dedup_id=once", Jobs::key_for(home)));
    go_around_n3(&mut jobs, "unreachable");

    let bystander = jobs.cluster.node("n2").addr();
    for (command, line) in [
        (
            "cluster members",
            "n1 routes around n3: connections to it fail",
        ),
        ("topic describe t", "in WALs     2 confirmed"),
    ] {
        wait_for(line, || {
            run(&bystander, command).contains(line).then_some(())
        });
    }

    jobs.cluster.node("n3").start_ready();
    jobs.assert_healed();
    assert_eq!(jobs.wait_ran(&[named, with_id]), [home; 2]);
    wait_for("no owner is named", || {
        let (by_rpc, by_http) = unreached(&jobs.healthy().addr());
        (by_rpc.is_empty() && !by_http.contains("unreached")).then_some(())
    });
}

#[test]
fn the_last_node_of_an_idle_cluster_shows_which_peers_it_has_lost() {
    // There is no topic, so no call fails, and only the listing itself can find the outage.
    let mut cluster = three("sick-idle");
    for node in &mut cluster.nodes {
        node.set_all(&NEVER_DEAD);
    }
    cluster.start_ready();

    let survivor = cluster.node("n1").addr();
    let wait_shown = |parts: &[&str]| {
        wait_for(&parts.join(", "), || {
            let text = run(&survivor, "cluster members");
            let words = Vec::from_iter(text.split_whitespace()).join(" ");
            parts.iter().all(|part| words.contains(part)).then_some(())
        });
    };
    let healthy = ["n1 alive ", "n2 alive ", "n3 alive ", ", term "];
    wait_shown(&healthy);

    cluster.node("n2").kill();
    cluster.node("n3").pause();
    wait_shown(&[
        "n2 unreachable",
        "n3 unreachable",
        "1 of 3 nodes",
        "no leader",
    ]);

    cluster.node("n3").signal(Signal::SIGCONT);
    cluster.node("n2").start_ready();
    wait_shown(&healthy);
}

#[test]
fn jobs_go_around_a_one_way_cut_in_either_direction_over_a_link() {
    narad_launch::skip_without!(Devices);
    for (from, to) in [(0, 2), (2, 0)] {
        let (cluster, network) = three_machines(&format!("sick-cut-{from}"));
        let mut jobs = Jobs::in_use(cluster);

        network.set(from, to, Link::Cut);
        go_around_n3(&mut jobs, "silent");
        network.heal();
        jobs.assert_healed();
    }
}

#[test]
fn a_poll_that_outlasts_a_cut_gives_its_jobs_back_over_a_link() {
    narad_launch::skip_without!(Devices);
    for (from, to) in [(0, 2), (2, 0)] {
        let (cluster, network) = three_machines(&format!("sick-late-poll-{from}"));
        let mut jobs = Jobs::in_use(cluster);
        let home = jobs.partition_of("n3");
        let job = jobs.send(&format!("partition={home}"));
        wait_for("it is at its owner", || {
            (jobs.healthy().get("/v1/topics/t")?["partitions"][home as usize]["hwm"] == 2)
                .then_some(())
        });

        network.set(from, to, Link::Cut);
        let (_, leased) = jobs
            .healthy()
            .http("POST", "/v1/topics/t/leases?visibility=1h")
            .unwrap();
        assert_eq!(leased, "");

        // This outlasts the deadline of a call to a peer, but not the connection.
        std::thread::sleep(Duration::from_secs(3));
        network.heal();
        jobs.wait_ran(&[job]);
    }
}

#[test]
fn jobs_go_around_a_stalled_disk_before_it_counts_as_hung_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = three("sick-stalled");
    let disk = on_small_disk(cluster.node("n3"), ROOMY_BYTES);
    cluster.node("n3").set("--disk-hung-after-ms", "3600000");
    let mut jobs = Jobs::in_use(cluster);

    let frozen = Frozen::begin(&disk);
    go_around_n3(&mut jobs, "disk_stalled");
    drop(frozen);
    jobs.assert_healed();
}

#[test]
fn even_the_job_that_a_full_disk_has_refused_goes_around_it_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = three("sick-full");
    let disk = on_small_disk(cluster.node("n3"), ROOMY_BYTES);
    let mut jobs = Jobs::unwritten(cluster, "");
    let filler = disk.0.join("filler");
    let filled = Command::new("fallocate")
        .arg("-l1700M")
        .arg(&filler)
        .status();
    assert!(filled.unwrap().success());

    go_around_n3(&mut jobs, "disk_full");
    jobs.wait_undispatched(0);
    std::fs::remove_file(filler).unwrap();
    jobs.assert_healed();
}

#[test]
fn the_last_node_runs_all_new_jobs_of_a_topic_that_was_only_written_elsewhere() {
    let mut jobs = Jobs::unwritten(three("sick-last"), "");
    let applied = |jobs: &Jobs| jobs.healthy().metric("narad_applied_index").unwrap();
    let before = applied(&jobs);
    let first = jobs.send(&format!("partition={}", jobs.partition_of("n3")));
    jobs.wait_ran(&[first]);
    wait_for("each owner has a log", || {
        (applied(&jobs) >= before + 3).then_some(())
    });

    for id in ["n2", "n3"] {
        jobs.cluster.node(id).stop();
        jobs.wait_suspect(id, "unreachable");
    }
    let mut new = Vec::from_iter((0..PARTITIONS).map(|home| jobs.send_keyed(home)));
    new.extend((0..PARTITIONS).map(|_| jobs.send("")));

    let standby = jobs.partition_of("n1");
    assert_eq!(jobs.wait_ran(&new), vec![standby; new.len()]);
}

#[test]
fn a_first_append_does_not_wait_out_its_call_to_a_paused_leader() {
    let mut jobs = Jobs::unwritten(three("sick-leader"), "");
    hand_lead_to(&mut jobs.cluster, "n3");
    jobs.cluster.node("n3").pause();

    let first = jobs.send(&format!("partition={}", jobs.partition_of("n1")));
    jobs.wait_ran(&[first]);

    let log = jobs.healthy().log();
    let timed_out = |line: &&str| line.contains("no answer within 12000");
    assert_eq!(log.lines().find(timed_out), None);
}

#[test]
fn an_ordered_key_of_a_silent_owner_is_refused_unsent() {
    let mut jobs = Jobs::unwritten(three("sick-ordered"), "--ordered");
    jobs.cluster.node("n3").pause();
    jobs.wait_suspect("n3", "silent");

    let path = format!(
        "/v1/topics/t/produce?key={}",
        Jobs::key_for(jobs.partition_of("n3"))
    );
    let (_, body) = jobs.healthy().send("POST", &path, "", "0").unwrap();
    says(&body, &["unavailable", "does not answer this node"]);

    jobs.cluster.node("n3").signal(Signal::SIGCONT);
    jobs.assert_healed();
}

#[test]
fn a_consume_leaves_its_acks_for_a_silent_owner_to_the_client() {
    let mut jobs = Jobs::in_use(three("sick-acks"));
    let [near, far] = ["n1", "n3"].map(|id| {
        jobs.send(&format!("partition={}", jobs.partition_of(id)));
        let job = wait_for("it is leased", || {
            jobs.healthy().get("/v1/topics/t/consume?visibility=1h")
        });
        job["receipt_handle"].as_str().unwrap().to_owned()
    });
    jobs.cluster.node("n3").pause();
    jobs.wait_suspect("n3", "silent");

    let response = whole_response(
        &jobs.healthy().addr(),
        &format!("POST /v1/topics/t/leases?acks={near},{far}"),
    );
    says(&response, &["narad-acks: dr", "narad-unreached: n3"]);

    // An ack that was sent would arrive now, and the lease would be gone.
    jobs.cluster.node("n3").signal(Signal::SIGCONT);
    let path = format!("/v1/topics/t/ack?receipt_handle={far}");
    let status = wait_for("n3 answers", || {
        Some(jobs.healthy().http("POST", &path)?.0).filter(|status| *status < 500)
    });
    assert_eq!(status, 204);
}

#[test]
fn keys_stay_in_their_partitions_through_trouble_below_the_limit() {
    let mut cluster = three("sick-patient");
    cluster.node("n1").set("--suspect-after-ms", "1h");
    let mut jobs = Jobs::in_use(cluster);

    jobs.cluster.node("n3").pause();
    let (mut homes, mut numbers) = send_for(&mut jobs, 3_000);
    homes.extend(0..PARTITIONS);
    numbers.extend((0..PARTITIONS).map(|home| jobs.send_keyed(home)));

    // The last of the other jobs have passed those of n3, so n1 has had the choice.
    let waiting = homes.iter().filter(|home| jobs.owner_of(**home) == "n3");
    jobs.wait_undispatched(waiting.count() as u64);
    jobs.cluster.node("n3").signal(Signal::SIGCONT);

    assert_eq!(jobs.wait_ran(&numbers), homes);
}

/// Sends a job to each partition in turn; their keys' partitions, and their numbers.
fn send_for(jobs: &mut Jobs, duration_ms: u64) -> (Vec<u32>, Vec<u64>) {
    let until = Instant::now() + Duration::from_millis(duration_ms);
    let homes = (0..PARTITIONS)
        .cycle()
        .take_while(|_| Instant::now() < until);

    homes
        .inspect(|_| std::thread::sleep(Duration::from_millis(20)))
        .map(|home| (home, jobs.send_keyed(home)))
        .unzip()
}

#[test]
fn short_pauses_and_disk_stalls_lose_and_double_nothing_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = three("sick-false-alarms");
    let disk = on_small_disk(cluster.node("n3"), ROOMY_BYTES);
    let mut jobs = Jobs::in_use(cluster);

    for _ in 0..2 {
        jobs.cluster.node("n3").pause();
        send_for(&mut jobs, 3_000);
        jobs.cluster.node("n3").signal(Signal::SIGCONT);
        send_for(&mut jobs, 500);

        let frozen = Frozen::begin(&disk);
        send_for(&mut jobs, 1_500);
        drop(frozen);
        send_for(&mut jobs, 500);
    }
    jobs.assert_healed();
}

#[test]
fn distance_packet_loss_and_a_busy_owner_lose_and_double_nothing_over_a_link() {
    narad_launch::skip_without!(Devices);
    let (cluster, network) = three_machines("sick-distant");
    let mut jobs = Jobs::in_use(cluster);
    let busy = jobs.cluster.node("n3").addr();
    run(&busy, "topic create load --partitions 3");

    network.shape(Shape {
        loss: 0.01,
        ..Shape::with_rtt(Duration::from_millis(150))
    });
    std::thread::scope(|threads| {
        threads.spawn(|| run(&busy, "produce load --count 200000 --size 100"));
        send_for(&mut jobs, 5_000);
    });

    network.shape(Shape::default());
    jobs.assert_healed();
}
