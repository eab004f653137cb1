//! Nodes of a release that is too old for this one. The tests make the calls of such a node.

use crate::client::with_client;
use crate::support::{Cluster, founders, free_ports, wait_for};
use crate::{fails, run, says, words};
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_core::meta::Command;
use narad_schema::peer_capnp::peer;
use narad_wire::convert;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::pool::PeerPool;

const STEP: &str = "upgrade all nodes to 0.21.0 first, or stop all nodes and start";
const OLD_PROCESS: u64 = 7;

fn one_node(name: &str) -> Cluster {
    let mut cluster = founders(name, 1, &[]);
    cluster.start_ready();
    cluster
}

/// Makes a call at n1 as a process of n9.
fn call_as(
    cluster: &Cluster,
    process: u64,
    call: impl AsyncFnOnce(peer::Client) -> Result<(), WireError> + Send + 'static,
) -> Result<(), WireError> {
    let addr = cluster.nodes[0].addr();
    with_client(Vec::new(), move |_| async move {
        let pool = PeerPool::new(NodeId("n9".into()), NodeIncarnation(process));
        call(pool.peer(&NodeId("n1".into()), &addr).await?).await
    })
}

/// Registers a process of n9 unchecked, as a leader of the last release does.
fn register(cluster: &Cluster, process: u64, version: &str) {
    let addr = format!("127.0.0.1:{}", free_ports());
    let command = Command::Register {
        id: NodeId("n9".into()),
        bulk_addr: addr.clone(),
        addr,
        http_addr: String::new(),
        incarnation: NodeIncarnation(process),
        disk: 9,
        shards: 1,
        version: version.into(),
    };

    call_as(cluster, process, async move |peer| {
        let mut call = peer.propose_request();
        call.get()
            .set_command(&serde_json::to_vec(&command).unwrap());
        let response = call.send().promise.await?;
        convert::check(response.get()?.has_error(), response.get()?.get_error())
    })
    .unwrap();
    wait_for("it is a member", || cluster.nodes[0].member("n9"));
}

#[test]
fn an_old_node_that_joins_is_told_the_upgrade_step_with_a_code_that_ends_it() {
    let cluster = one_node("too-old-join");

    let refusal = call_as(&cluster, OLD_PROCESS, async |peer| {
        let mut call = peer.join_request();
        let mut request = call.get().init_request();
        request.set_node("n9");
        request.set_addr("127.0.0.1:1");
        request.set_bulk_addr("127.0.0.1:1");
        request.set_incarnation(OLD_PROCESS);
        request.set_disk(9);
        request.set_shards(1);
        request.set_version("0.20.0");

        let response = call.send().promise.await?;
        convert::check(response.get()?.has_error(), response.get()?.get_error())
    })
    .unwrap_err();

    assert_eq!(refusal.code(), Some(ErrorCode::Invalid));
    says(&refusal.to_string(), &["n9 runs 0.20.0", STEP]);
    assert!(cluster.nodes[0].member("n9").is_none());
}

#[test]
fn an_old_process_is_refused_as_a_peer_and_its_successor_is_not() {
    let cluster = one_node("too-old-peer");
    register(&cluster, OLD_PROCESS, "0.20.0");

    let refusal = call_as(&cluster, OLD_PROCESS, async |_| Ok(())).unwrap_err();

    assert_eq!(refusal.code(), Some(ErrorCode::Unavailable));
    says(&refusal.to_string(), &["n9 runs 0.20.0", STEP]);
    call_as(&cluster, OLD_PROCESS + 1, async |_| Ok(())).unwrap();
}

#[test]
fn a_node_does_not_serve_until_a_living_old_member_is_upgraded() {
    let mut cluster = one_node("too-old-member");
    register(&cluster, OLD_PROCESS, "0.20.0");

    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].start();
    wait_for("it says why it waits", || {
        cluster.nodes[0].log().contains(STEP).then_some(())
    });
    assert_eq!(cluster.nodes[0].http("GET", "/readyz").unwrap().0, 503);

    register(&cluster, OLD_PROCESS + 1, "0.21.0");
    cluster.nodes[0].wait_ready();
}

#[test]
fn what_an_old_member_holds_back_is_refused_with_its_name() {
    // A new cluster's format admits no member that is so old.
    let mut cluster = crate::old_data::directory_of_release_0_3("too-old-holds-back");
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "cluster pause");
    register(&cluster, OLD_PROCESS, "0.5.0");

    let refusal = fails(&server, &words("produce t --count=1 --size=1 --header=a=b"));

    says(
        &refusal,
        &["held back by n9 (0.5.0)", "upgrade or forget it"],
    );
}
