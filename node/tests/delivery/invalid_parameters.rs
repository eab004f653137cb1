//! An RPC parameter that makes no sense is refused, and not replaced by one that does.

use crate::client::{one_node, text, topic, with_client};
use narad_schema::common_capnp::ErrorCode;

#[test]
fn invalid_parameters_are_refused_and_lease_nothing() {
    let (_cluster, addrs) = one_node("invalid-parameters", &[]);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "jobs", 1, Default::default()).await;
        client
            .produce_once("jobs", &[text("a")], None)
            .await
            .unwrap();

        let node = client.pool().node(&addrs[0]).await.unwrap();
        macro_rules! refused {
            ($method:ident, $words:literal, $($set:ident($value:expr)),*) => {
                let mut request = node.$method();
                $(request.get().$set($value);)*
                let answer = request.send().promise.await.unwrap();
                let error = answer.get().unwrap().get_error().unwrap();
                let message = error.get_message().unwrap().to_str().unwrap();
                assert!(message.contains($words), "{}: {message:?}", stringify!($method));
                assert_eq!(error.get_code(), Ok(ErrorCode::Invalid));
            };
        }

        refused!(
            consume_request,
            "partition -5",
            set_topic("jobs"),
            set_partition(-5)
        );
        refused!(
            nack_request,
            "unconfirmed",
            set_topic("jobs"),
            set_unconfirmed(true)
        );
        refused!(
            throttle_request,
            "adaptive",
            set_bytes_per_s(1 << 20),
            set_adaptive(true)
        );

        let described = client.describe_topic("jobs").await.unwrap();
        assert_eq!(described.partitions[0].backlog.in_flight, 0);

        // Every release has taken this for 1.
        let mut request = node.consume_request();
        request.get().set_topic("jobs");
        request.get().set_max_records(0);
        request.get().set_wait_ms(60_000);
        let answer = request.send().promise.await.unwrap();
        assert_eq!(answer.get().unwrap().get_records().unwrap().len(), 1);
    });
}
