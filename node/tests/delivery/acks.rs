//! Acks that come with a consume call.

use crate::client::{ask, leases, text, three_nodes, topic, with_client};
use crate::support::PATIENCE;
use narad_core::ids::PartitionIndex;
use narad_schema::client_capnp::lease_result::Which;
use narad_wire::build_view;
use narad_wire::client::calls::Settle;
use narad_wire::client::{Client, Lease, Settings};
use narad_wire::convert::{check, read_fault};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::rpc;

/// The result of each ack, and the number of records.
async fn consume(
    addr: &str,
    topic: &str,
    acks: &[Lease],
    visibility_ms: u32,
) -> Result<(Vec<ErrorCode>, u32), WireError> {
    let mut request = rpc::connect(addr, PATIENCE).await?.consume_request();
    let mut params = request.get();
    params.set_topic(topic);
    params.set_visibility_ms(visibility_ms);

    let mut list = params.init_acks(acks.len() as u32);
    for (index, lease) in (0..).zip(acks) {
        let mut out = list.reborrow().get(index);
        out.set_partition(lease.partition.0);
        out.set_offset(lease.offset.0);
        out.set_nonce(lease.nonce.0);
    }

    rpc::call(PATIENCE, request.send(), |answer| {
        check(answer.has_error(), answer.get_error())?;
        let codes = answer
            .get_acked()?
            .iter()
            .map(|outcome| match outcome.which().unwrap() {
                Which::Ok(()) => ErrorCode::Ok,
                Which::Error(fault) => read_fault(fault.unwrap()).unwrap().code,
            });
        Ok((codes.collect(), answer.get_records()?.len()))
    })
    .await
}

#[test]
fn a_consume_acks_the_leases_of_its_node_first_and_says_what_became_of_each() {
    let (cluster, addrs) = three_nodes("data-acks");
    let ids = cluster.ids();
    with_client(addrs.clone(), async move |client| {
        let settings = build_view!(Settings {
            max_leases: 1,
            visibility_ms: 3_600_000,
        });
        topic(&client, "t", 1, settings).await;

        let owner = client
            .describe_topic("t")
            .await
            .unwrap()
            .partitions
            .remove(0)
            .owner;
        let at = ids.iter().position(|id| *id == owner).unwrap();
        let own = &addrs[at];
        let other = &addrs[(at + 1) % 3];

        let client = Client::new(vec![own.clone()]);
        let records = ["a", "b", "c"].map(text);
        client
            .produce_once("t", &records, Some(PartitionIndex(0)))
            .await
            .unwrap();
        let first = leases(&client.consume_once("t", ask(1, 60_000)).await.unwrap());

        let refused = consume(own, "typo", &first, 0).await.unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::UnknownTopic));
        assert_eq!(
            consume(other, "t", &first, 0).await.unwrap(),
            (vec![ErrorCode::NotOwner], 0)
        );

        // The lease is refused for its visibility, and the ack is done all the same.
        assert_eq!(
            consume(own, "t", &first, u32::MAX).await.unwrap(),
            (vec![ErrorCode::Ok], 0)
        );
        assert!(consume(own, "t", &[], u32::MAX).await.is_err());

        let second = leases(&client.consume_once("t", ask(1, 60_000)).await.unwrap());
        // The topic allows one lease, so the third record proves that the ack came first.
        let both = [first[0], second[0]];
        let results = vec![ErrorCode::StaleLease, ErrorCode::Ok];
        assert_eq!(consume(own, "t", &both, 0).await.unwrap(), (results, 1));

        let again = client.settle_once("t", &second, Settle::Ack).await.unwrap();
        assert_eq!(again[0].as_ref().unwrap_err().code, ErrorCode::StaleLease);
    });
}
