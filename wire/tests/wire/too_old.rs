//! Clients and peers of a node whose release is too old.

use crate::common::{Cluster, TOPIC, run};
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_wire::client::{Client, Record};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::pool::PeerPool;

const STEP: &str = "upgrade all nodes to 0.21.0 first, or stop all nodes and start";

#[test]
fn a_client_sends_nothing_and_names_the_upgrade_step() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.too_old.set(Some(0));
        let client = Client::new(vec![cluster.addr(0)]);

        let records = [Record::new("job")];
        let error = client.produce_once(TOPIC, &records, None).await;
        let error = error.unwrap_err();

        assert_eq!(error.code(), Some(ErrorCode::Unsupported));
        let text = error.to_string();
        assert!(
            text.contains("n0 runs 0.20.0") && text.contains(STEP),
            "{text}"
        );
        assert!(!cluster.calls.borrow().contains_key(&(0, "produce")));
    });
}

#[test]
fn a_client_goes_on_to_a_node_that_is_new_enough() {
    run(async {
        let cluster = Cluster::start(2, 1);
        cluster.too_old.set(Some(0));
        let client = Client::new(vec![cluster.addr(0), cluster.addr(1)]);

        assert_eq!(client.info().await.unwrap().id, "n1");
    });
}

#[test]
fn a_node_counts_its_old_peer_as_unreachable() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.too_old.set(Some(0));
        let pool = PeerPool::new(NodeId("me".into()), NodeIncarnation(1));

        let peer = pool.peer(&NodeId("n0".into()), &cluster.addr(0)).await;

        let Err(WireError::Connect { message, .. }) = peer else {
            panic!("not refused as unreachable");
        };
        assert!(message.contains(STEP), "{message}");
    });
}
