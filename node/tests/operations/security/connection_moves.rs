//! A connection takes its TLS session and its login to another shard.

use super::{Secure, on_tokio};
use crate::client::text;
use crate::support::PATIENCE;
use narad_core::access::Principal;
use narad_core::ids::PartitionIndex;
use narad_wire::client::calls;
use narad_wire::error::{ErrorCode, Subcode};
use narad_wire::runtime::Tokio;
use std::time::Instant;

const PARTITIONS: u32 = 16;

#[test]
fn a_moved_connection_keeps_its_grants_loses_a_deleted_login_and_gets_its_goodbye() {
    let mut secure = Secure::start("access-relocation", 1);
    secure.cluster.nodes[0].set("--shards", "4");
    secure.cluster.nodes[0].restart();
    secure.root(&format!("topic create many --partitions {PARTITIONS}"));
    let tokens =
        ["stays", "goes"].map(|name| secure.root(&format!("user add {name} produce:many --token")));
    let admin = secure.root("user add admin admin --token");

    on_tokio(async {
        let moves = || {
            let metrics = secure.http(&admin, "GET /metrics", "").1;
            narad_launch::http::metric(&metrics, "narad_moved_connections_total").unwrap()
        };
        let record = text("a job");
        let produce = async |session, topic, partition| {
            let records = std::iter::once(record.as_ref());
            let named = Some(PartitionIndex(partition));
            calls::produce(&Tokio, session, PATIENCE, topic, records, named).await
        };

        let clients = tokens.map(|token| secure.client(Some(Principal::Nobody), &token));
        let addr = secure.cluster.nodes[0].addr();
        // Unlike a client, a session does not log in again.
        let sessions = clients
            .each_ref()
            .map(|client| client.connect(&addr, PATIENCE));
        let sessions = futures::future::try_join_all(sessions).await.unwrap();

        for session in &sessions {
            let wanted = moves() + 2;
            let until = Instant::now() + PATIENCE;
            for partition in (0..PARTITIONS).cycle().take_while(|_| moves() < wanted) {
                assert!(Instant::now() < until, "it does not move");
                for _ in 0..40 {
                    produce(session, "many", partition)
                        .await
                        .unwrap()
                        .remove(0)
                        .unwrap();
                }
            }
            let refused = produce(session, "t", 0).await.unwrap_err();
            assert_eq!(
                refused.fault().unwrap().detail,
                Subcode::MissingGrant.as_str()
            );
        }

        secure.root("user delete goes");
        let refused = produce(&sessions[1], "many", 0).await.unwrap_err();
        assert_eq!(
            refused.fault().unwrap().detail,
            Subcode::LoginEnded.as_str()
        );

        assert!(secure.cluster.nodes[0].stop().success());
        let late = produce(&sessions[0], "many", 0).await.unwrap_err();
        assert_eq!(late.code(), Some(ErrorCode::ShuttingDown));
    });
}
