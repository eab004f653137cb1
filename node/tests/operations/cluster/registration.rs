//! Several processes under one node id: some that were killed, and some that really run.

use crate::client::with_client;
use crate::support::{Cluster, Node, free_ports, wait_for};
use crate::{says, voter_and_learner};
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_wire::convert;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::pool::PeerPool;

const KILLED: NodeIncarnation = NodeIncarnation(7);

/// The leader n1 and the learner n2.
fn two_nodes(name: &str) -> Cluster {
    let mut cluster = voter_and_learner(name);
    cluster.start_ready();
    cluster
}

fn registered_process(leader: &Node) -> u64 {
    wait_for("n2 is listed", || {
        leader.member("n2")?["incarnation"].as_u64()
    })
}

/// Delivers the request that a killed process of n2 has sent from `addr`. Returns the refusal.
fn register_late(cluster: &Cluster, addr: String) -> Option<WireError> {
    let leader = cluster.nodes[0].addr();
    let identity = std::fs::read(cluster.nodes[1].dir.join("node.json")).unwrap();
    let identity: serde_json::Value = serde_json::from_slice(&identity).unwrap();
    let disk = identity["disk"].as_u64().expect("the disk's id");

    with_client(Vec::new(), move |_| async move {
        let pool = PeerPool::new(NodeId("n2".into()), KILLED);
        let peer = pool.peer(&NodeId("n1".into()), &leader).await.unwrap();
        let mut call = peer.join_request();
        let mut request = call.get().init_request();
        request.set_node("n2");
        request.set_addr(&addr);
        request.set_bulk_addr(&addr);
        request.set_incarnation(KILLED.0);
        request.set_disk(disk);
        request.set_shards(1);
        request.set_version(env!("CARGO_PKG_VERSION"));

        let response = call.send().promise.await.unwrap();
        let results = response.get().unwrap();
        convert::check(results.has_error(), results.get_error()).err()
    })
}

/// Adds a second n2, with an empty disk and ports of its own.
fn add_twin(cluster: &mut Cluster) -> &mut Node {
    let join = format!("--join={}", cluster.nodes[0].addr());
    let index = cluster.add("twin", &[&join]);
    let twin = &mut cluster.nodes[index];
    twin.set("--node-id", "n2");
    twin
}

#[test]
fn a_late_request_of_a_killed_process_does_not_replace_the_living_one() {
    let mut cluster = two_nodes("late-registration");
    let living = registered_process(&cluster.nodes[0]);
    let same_addr = cluster.nodes[1].addr();
    let former_addr = format!("127.0.0.1:{}", free_ports());

    for addr in [same_addr, former_addr] {
        let refusal = register_late(&cluster, addr.clone()).expect("a refusal");
        assert_ne!(refusal.code(), Some(ErrorCode::Busy));
        says(&refusal.to_string(), &[&addr]);
        assert_eq!(registered_process(&cluster.nodes[0]), living);
    }

    // A successor that runs does not wait for the death of this process.
    cluster.nodes[1].kill();
    cluster.nodes[1].start_ready();
    assert_ne!(registered_process(&cluster.nodes[0]), living);
}

#[test]
fn a_second_process_at_its_own_address_ends_the_first() {
    let mut cluster = two_nodes("second-process");
    cluster.nodes[1].may_fail();
    add_twin(&mut cluster).start_ready();

    assert!(!cluster.nodes[1].wait_end().success());
    assert!(cluster.nodes[2].runs());
}

#[test]
fn a_second_process_that_names_the_address_of_the_first_ends() {
    let mut cluster = two_nodes("second-process-same-address");
    let living = registered_process(&cluster.nodes[0]);
    let addr = cluster.nodes[1].addr();

    let twin = add_twin(&mut cluster);
    twin.set("--advertise", &addr);
    twin.start();
    twin.may_fail();
    wait_for("the leader has decided", || {
        let is_replaced = registered_process(&cluster.nodes[0]) != living;
        assert!(!is_replaced);
        (!cluster.nodes[2].runs()).then_some(())
    });

    says(&cluster.nodes[2].log(), &["another process of n2 answers"]);
    assert!(cluster.nodes[1].runs());
}
