//! Every RPC method and HTTP route: in clear text, as nobody, as a user without the grant, and with
//! it.

use super::{Secure, node, on_tokio};
use narad_core::access::{Action, Operation, Principal, RequiredPermission};
use narad_schema::client_capnp::{Setting, node};
use narad_wire::error::Subcode;
use std::collections::BTreeSet;

/// The `detail` of a call's error. The calls name things that do not exist, so they change little.
async fn rpc(node: &node::Client, method: &str) -> String {
    macro_rules! calls {
        ($p:ident; $($name:ident $fill:block)*) => { pastey::paste! { $(
            if method == stringify!($name) {
                let mut request = node.[<$name:snake _request>]();
                #[allow(unused)]
                let mut $p = request.get();
                $fill;
                let answer = request.send().promise.await.unwrap();
                return answer.get().unwrap().get_error().unwrap().get_detail().unwrap().to_string().unwrap();
            }
        )* } };
    }

    calls! { p;
        listTopics {} members {} moves {} plan {} planEvenOut {} throttle {} pauseRebalance {} confirmClock {} listUsers {}
        finalizeUpgrade {}
        produce { p.set_topic("x") } consume { p.set_topic("x") } ack { p.set_topic("x") } nack { p.set_topic("x") }
        replay { p.set_topic("x") } locate { p.set_topic("x") } cancelMove { p.set_topic("x") }
        extend { p.set_topic("x"); p.set_visibility_ms(1) } moveTo { p.set_topic("x"); p.set_to("x") }
        createTopic { p.set_name("x") } describeTopic { p.set_name("x") } deleteTopic { p.set_name("x") }
        backup {} report {} trimTopic { p.set_name("x") } growTopic { p.set_name("x") } detachChild { p.set_name("x") }
        alterAndGrowTopic { p.set_name("x"); p.set_partitions(1); p.init_change(1) }
        previewRemoval { p.set_name("x") } produceFull { p.set_topic("x") } setQuota { p.set_name("x") }
        purgeTopic { p.set_name("x") } pauseTopic { p.set_name("x") } settleJob { p.set_topic("x") }
        postpone { p.set_topic("x") } reject { p.set_topic("x") } cancel { p.set_topic("x") } purgeTopicAndIds { p.set_name("x") }
        listConsumers { p.set_topic("x") } listJobs { p.set_topic("x") } findJobs { p.set_topic("x") } redriveJob { p.set_topic("x") }
        listKeys { p.set_topic("x") } purgeKey { p.set_topic("x"); p.set_key(b"k") }
        setSchedule { p.set_topic("x") } deleteSchedule { p.set_topic("x") } pauseSchedule { p.set_topic("x") } listSchedules { p.set_topic("x") }
        createChild { p.set_name("x"); p.init_attach().set_parent("parent") }
        attachChild { p.set_name("x"); p.init_attach().set_parent("parent") }
        alterTopic { p.set_name("x"); p.init_change(1).set(0, Setting::MaxLeases) }
        decommission { p.set_node("x") } farewell { p.set_node("x") } peer { p.set_node("n1") }
        decommissionNodes { p.init_nodes(1).set(0, "x") }
        forget { p.set_node("x"); p.set_accept_loss(true) }
        addUser { p.set_name("x") } changeGrants { p.set_name("x") } setSecret { p.set_name("x") } setAccessKey { p.set_name("x") } deleteUser { p.set_name("x") }
    }
    panic!("{method} has no call in this test");
}

/// The same for a route.
fn http(node: &crate::support::Node, way: &str, token: &str) -> &'static str {
    let (method, path) = way.split_once(' ').unwrap();
    let (query, body) = match (method, path.rsplit('/').next().unwrap()) {
        ("GET", "records") => ("?partition=0", ""),
        ("GET" | "DELETE", _) => ("", ""),
        ("PATCH", _) => ("", r#"{"max_leases":1}"#),
        (_, "topics") => ("", r#"{"name":"x","partitions":99999999}"#),
        (_, "children") => ("", r#"{"child":"x"}"#),
        (_, "users") => ("", r#"{"username":"x","token":true}"#),
        (_, "grants" | "{name}") => ("", "{}"),
        (_, "quota") => ("", r#"{"partitions":1}"#),
        (_, "password") => ("", r#"{"new_password":"long enough"}"#),
        (_, "forget") => ("?accept_loss=true", ""),
        (_, "leases" | "decommission" | "pause" | "purge" | "redrive" | "finalize-upgrade") => {
            ("", "")
        }
        (_, "give-back" | "dead-letter" | "discard" | "redrive-one") => {
            ("?partition=0&offset=0", "")
        }
        (_, "purge-key") => ("?key=k", ""),
        (_, "cancel") => ("?dedup_id=x", ""),
        (_, "throttle") => ("", r#"{"adaptive":true}"#),
        _ => ("", r#"{"payload":1,"receipt_handle":"0:0:0"}"#),
    };

    let path: Vec<_> = path
        .split('/')
        .map(|part| if part.starts_with('{') { "x" } else { part })
        .collect();
    let login = if token.is_empty() {
        String::new()
    } else {
        format!("Authorization: Bearer {token}\r\n")
    };

    match node
        .send(method, &(path.join("/") + query), &login, body)
        .unwrap()
    {
        (401, _) => Subcode::NoLogin.as_str(),
        (403, body) if body.contains("tlsRequired") => Subcode::TlsRequired.as_str(),
        (403, _) => Subcode::MissingGrant.as_str(),
        _ => "",
    }
}

fn all_ways(secure: &Secure) -> BTreeSet<String> {
    let schema = include_str!("../../../../schema/client.capnp")
        .split("\n}")
        .next()
        .unwrap();
    let methods = schema.lines().filter_map(|line| {
        Some(
            line.split('#')
                .next()?
                .split_once(" @")?
                .0
                .trim()
                .to_owned(),
        )
    });
    let document = secure.cluster.nodes[0].get("/v1/openapi.json").unwrap();
    let routes = document["paths"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(path, item)| {
            item.as_object()
                .unwrap()
                .keys()
                .filter(|key| *key != "parameters")
                .map(move |method| format!("{} {path}", method.to_uppercase()))
        });
    methods.chain(routes).collect()
}

#[test]
fn every_method_and_route_needs_what_the_table_says() {
    let mut secure = Secure::start("access-matrix", 1);
    assert_eq!(
        all_ways(&secure),
        Operation::WAYS
            .iter()
            .map(|(way, _)| way.to_string())
            .collect()
    );

    let tokens: Vec<_> = (0..)
        .zip([
            "produce:x",
            "read:x",
            "consume:x",
            "create:x",
            "admin:x",
            "admin",
        ])
        .map(|(n, grant)| {
            (
                grant,
                secure.root(&format!("user add u{n} {grant} admin:parent --token")),
            )
        })
        .collect();

    let mut ask = |way: &str, holder: Option<Principal>, token: &str| {
        if way.contains(' ') {
            secure.cluster.nodes[0].tls =
                holder.map(|holder| secure.tls(holder).current().client.clone());
            return http(&secure.cluster.nodes[0], way, token);
        }
        let detail = on_tokio(async {
            let client = secure.client(holder, token);
            rpc(&client.pool().node(&secure.servers).await.unwrap(), way).await
        });
        [
            Subcode::TlsRequired.as_str(),
            Subcode::NoLogin.as_str(),
            Subcode::MissingGrant.as_str(),
            Subcode::LoginEnded.as_str(),
        ]
        .into_iter()
        .find(|known| *known == detail)
        .unwrap_or("")
    };

    // Every connection below begins with these two.
    for (way, operation) in Operation::WAYS
        .iter()
        .filter(|(way, _)| !["info", "login"].contains(way))
    {
        let need = operation.need();
        assert_eq!(ask(way, None, ""), Subcode::TlsRequired.as_str(), "{way}");
        assert_eq!(
            ask(way, Some(Principal::Nobody), ""),
            if need == RequiredPermission::Nothing {
                ""
            } else {
                Subcode::NoLogin.as_str()
            },
            "{way}"
        );
        assert_eq!(ask(way, Some(node("n1")), ""), "", "{way}");

        for (grant, token) in &tokens {
            let admin = grant.starts_with("admin");
            let may = match need {
                RequiredPermission::Nothing | RequiredPermission::Login => true,
                // A child also needs `produce`.
                RequiredPermission::Grant(_) if *way == "createChild" => admin,
                RequiredPermission::Grant(Action::Read) if *grant == "consume:x" => true,
                RequiredPermission::Grant(action) => admin || grant.starts_with(action.as_str()),
                RequiredPermission::Creator => admin,
                RequiredPermission::SameUser | RequiredPermission::Admin => *grant == "admin",
                RequiredPermission::Node => false,
            };
            assert_eq!(
                ask(way, Some(Principal::Nobody), token),
                if may {
                    ""
                } else {
                    Subcode::MissingGrant.as_str()
                },
                "{way} with {grant}"
            );
        }
    }
}
