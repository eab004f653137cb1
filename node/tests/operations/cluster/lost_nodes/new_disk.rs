//! A start on a new disk claims it only if a cluster may have registered it.

use crate::support::{Node, free_ports, quick, started, wait_for};
use crate::{fails, ok, produce_everywhere, run, says, wait_consumed, wait_dead};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Kills the node, and starts it on an empty disk until it ends. Returns that start's log.
fn start_on_new_disk(node: &mut Node) -> String {
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    std::fs::create_dir_all(node.dir.join("lost+found")).unwrap();

    start_until_end(node)
}

fn start_until_end(node: &mut Node) -> String {
    let since = node.log().len();
    node.start();
    node.wait_end();

    node.log().split_off(since)
}

#[test]
fn a_refused_start_leaves_the_disk_free_for_a_restore_and_for_a_new_id() {
    let mut cluster = quick::started("new-disk", 3, &[]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 3");
    let saved = produce_everywhere(&server, "t", 3, 5);
    let backup = cluster.dir.join("backup").display().to_string();
    ok(&server, &["backup", &backup]);

    let node = cluster.node("n3");
    let dir = node.dir.display().to_string();
    let restore = ["restore", &format!("{backup}/n3"), "--data-dir", &dir];
    says(&start_on_new_disk(node), &["another data directory"]);
    ok("", &restore);
    node.start_ready();
    wait_consumed(&server, "t", &saved);

    node.unset("--peers");
    node.set("--join", &server);
    says(&start_on_new_disk(node), &["another data directory"]);
    wait_dead(&mut cluster, 0, "n3");
    run(&server, "cluster forget n3 --accept-loss");

    // A service manager goes on starting it under its old id.
    let node = cluster.node("n3");
    says(&start_until_end(node), &["given up"]);
    node.set("--node-id", "n4");
    node.start_ready();

    assert!(node.stop().success());
    says(&fails("", &restore), &["is not empty", "aside"]);
    node.set("--node-id", "n5");
    says(&start_until_end(node), &["belongs to node n4"]);
}

#[test]
fn a_start_that_reaches_no_cluster_leaves_the_disk_free_when_it_is_killed() {
    let mut cluster = started("new-disk-alone", 1, &[]);
    let server = cluster.nodes[0].addr();
    let nobody = format!("127.0.0.1:{}", free_ports());
    cluster.add("n2", &[&format!("--join={nobody}")]);

    let node = cluster.node("n2");
    node.start();
    wait_for("it has tried", || {
        node.log().contains("not registered yet").then_some(())
    });
    node.kill();

    node.unset("--join");
    node.set("--node-id", "n3");
    node.set("--peers", &format!("n3={},n4={nobody}", node.addr()));
    node.start();
    wait_for("it waits for the other founder", || {
        node.log().contains("have not all been seen").then_some(())
    });
    node.kill();

    node.unset("--peers");
    node.set("--node-id", "n5");
    node.set("--join", &server);
    node.start_ready();
}

/// A relay to `server` that passes no more answers once a request has contained `word`.
fn relay_that_loses_answers(server: String, word: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();

    std::thread::spawn(move || {
        let (mut near, _) = listener.accept().unwrap();
        let mut far = TcpStream::connect(server).unwrap();
        let is_muted = Arc::new(AtomicBool::new(false));

        let mut from_far = far.try_clone().unwrap();
        let mut to_near = near.try_clone().unwrap();
        let loses = is_muted.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = from_far.read(&mut bytes) {
                if !loses.load(Ordering::SeqCst) {
                    let _ = to_near.write_all(&bytes[..count]);
                }
            }
        });

        let mut bytes = [0; 4096];
        let mut seen = String::new();
        while let Ok(count @ 1..) = near.read(&mut bytes) {
            seen.push_str(&String::from_utf8_lossy(&bytes[..count]));
            is_muted.store(seen.contains(&word), Ordering::SeqCst);
            let _ = far.write_all(&bytes[..count]);
        }
    });

    addr
}

#[test]
fn a_join_whose_answer_is_lost_keeps_the_disk() {
    let mut cluster = started("new-disk-unknown", 1, &[]);
    let server = cluster.nodes[0].addr();
    cluster.add("n2", &[]);

    // Only the request to join names the bulk address.
    let node = cluster.node("n2");
    let bulk_addr = format!("127.0.0.1:{}", node.port + 1);
    node.set(
        "--join",
        &relay_that_loses_answers(server.clone(), bulk_addr),
    );
    node.start();
    wait_for("it is registered", || cluster.nodes[0].member("n2"));

    let node = cluster.node("n2");
    node.kill();
    assert!(!node.log().contains("belongs to cluster"), "{}", node.log());
    node.set("--join", &server);
    node.set("--node-id", "n3");
    says(&start_until_end(node), &["belongs to node n2"]);

    node.set("--node-id", "n2");
    node.start_ready();
}
