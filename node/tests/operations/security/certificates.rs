//! What certificates prove, their errors and renewal, and copies under TLS.

use super::{DAY_S, Secure, cert, done, node, on_tokio, refused};
use crate::says;
use crate::support::wait_for;
use narad_core::access::Principal;
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_wire::bulk::{BulkStream, BulkTls};
use narad_wire::pool::{PeerPool, PoolOptions};
use narad_wire::rpc::Endpoint;
use narad_wire::runtime::Tokio;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[test]
fn errors_say_which_it_was_and_files_are_renewed_without_a_restart() {
    let secure = Secure::start("access-renewal", 1);
    let ours = &secure.certs;
    let other = &format!("{}-other", secure.certs);
    let copy = |from: &str, to: &str| {
        for end in ["crt", "key"] {
            std::fs::copy(
                format!("{other}/{from}.{end}"),
                format!("{ours}/{to}.{end}"),
            )
            .unwrap();
        }
    };
    cert(ours, "user old --lifetime 1s");
    cert(other, "ca");
    cert(other, "node n9");
    copy("node.n9", "node.n9");
    cert(other, "user eve");
    copy("user.eve", "user.eve");
    copy("user.eve", "user.ann");
    refused(
        secure.narad("topic list").env("NARAD_CERTS_DIR", other),
        "unknown authority",
    );
    for (line, why) in [
        ("topic list --user eve", "unknown authority"),
        ("topic list --as-node n9", "unknown authority"),
        ("topic list --user ann", "wrong name"),
        ("topic list --user none", "no certificate"),
        ("cert ca", "exists"),
        ("cert node n1", "--renew"),
    ] {
        refused(&mut secure.narad(line), why);
    }
    wait_for("it expires", || {
        crate::text(&secure.narad("topic list --user old").output().unwrap())
            .contains("expired")
            .then_some(())
    });

    std::fs::write(format!("{ours}/node.n1.key"), "half written").unwrap();
    wait_for("a warning", || {
        secure.cluster.nodes[0]
            .log()
            .contains("stay in use")
            .then_some(())
    });
    done(&mut secure.narad("topic list --as-node n2"));
    let old = std::fs::read_to_string(format!("{ours}/ca.crt")).unwrap();
    cert(ours, "ca --rotate");
    cert(ours, "node n1 --renew");
    let both = std::fs::read_to_string(format!("{ours}/ca.crt")).unwrap();
    std::fs::write(format!("{ours}/ca.crt"), both.strip_suffix(&old).unwrap()).unwrap();
    wait_for("the new authority alone is enough", || {
        secure
            .narad("topic list --as-node n1")
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    });
}

#[test]
fn a_renewal_keeps_the_hosts_of_each_node_and_names_those_that_it_drops() {
    let secure = Secure::prepare("access-hosts", 1);
    let file = |node: &str| format!("{}/node.{node}.crt", secure.certs);
    let names = |node: &str| {
        let mut openssl = std::process::Command::new("openssl");
        openssl.args(["x509", "-noout", "-ext", "subjectAltName", "-in"]);
        done(openssl.arg(file(node)))
    };
    let notices = |line: &str| {
        let output = secure.narad(line).output().unwrap();
        assert!(output.status.success(), "{}", crate::text(&output));
        String::from_utf8(output.stderr).unwrap()
    };

    let hosts = "queue.example.org,*.example.org,10.0.0.1,[fd00::1]";
    cert(&secure.certs, &format!("node n1 --renew --host {hosts}"));
    cert(&secure.certs, "node n2 --renew --host 10.0.0.2");
    let before = ["n1", "n2", "n3"].map(names);
    says(&before[0], &["queue.example.org", "10.0.0.1"]);

    cert(&secure.certs, "ca --rotate");
    assert!(!notices("cert node n1 n2 n3 --renew").contains("--host"));
    assert_eq!(["n1", "n2", "n3"].map(names), before);

    let told = notices("cert node n1 --renew --host QUEUE.example.org,[fd00:0::1]");
    says(&told, &["no longer valid for *.example.org, 10.0.0.1;"]);
    assert!(!names("n1").contains("10.0.0.1"));

    std::fs::remove_file(file("n2")).unwrap();
    says(&notices("cert node n2 --renew"), &["no hosts are kept"]);
}

#[test]
fn a_renewal_keeps_the_lifetime_and_says_when_there_was_nothing_to_renew() {
    let secure = Secure::prepare("access-lifetimes", 1);
    let told = |line: &str| crate::text(&secure.narad(line).output().unwrap());

    cert(&secure.certs, "node n1 --renew --lifetime 7d");
    cert(&secure.certs, "user ann --lifetime 1d");
    cert(&secure.certs, "ca --rotate --lifetime 900d");
    for line in ["ca --rotate", "node n1 n2 --renew", "user ann --renew"] {
        cert(&secure.certs, line);
    }

    says(
        &told("cert node n9 --renew --host a"),
        &["there was no", "node.n9.crt to renew"],
    );
    says(
        &told("cert user bob --renew"),
        &["there was no", "user.bob.crt to renew"],
    );
    assert!(!told("cert user bob --renew").contains("there was no"));

    std::fs::write(format!("{}/node.n3.crt", secure.certs), "damaged").unwrap();
    says(&told("cert node n3 --renew"), &["the default of 825d"]);

    for (name, days) in [
        ("ca", 900),
        ("node.n1", 7),
        ("node.n2", 825),
        ("user.ann", 1),
        ("user.bob", 825),
    ] {
        assert_eq!(secure.lifetime_s(name), days * DAY_S, "{name}");
    }
}

/// Lets the certificate of a running node expire, and waits until the node has logged that.
fn expire_certificate(secure: &Secure, index: usize) {
    let number = index + 1;
    let mut lifetime_s = 1;
    let mut renew_at = Instant::now();

    wait_for("the node logs it", || {
        // A node refuses a certificate that expires before it is read, so a slow one gets another.
        if Instant::now() >= renew_at {
            lifetime_s *= 2;
            cert(
                &secure.certs,
                &format!("node n{number} --renew --lifetime {lifetime_s}s"),
            );
            renew_at = Instant::now() + Duration::from_secs(3 * lifetime_s);
        }

        let log = secure.cluster.nodes[index].log();
        log.contains("this node's certificate expired at")
            .then_some(())
    });
}

#[test]
fn an_expired_certificate_is_logged_and_named_by_members_and_can_stop() {
    let secure = Secure::start("access-expiry", 2);
    let root = secure.root("user add root admin --token");
    let can_stop_over_http = || secure.http(&root, "GET /v1/cluster/members/n1/can-stop", "");
    // This also opens the connections between the nodes, which will outlive the certificate.
    wait_for("n1 may stop", || {
        (can_stop_over_http().0 == 200).then_some(())
    });

    expire_certificate(&secure, 1);

    let why = "connections to n2 fail: its certificate has expired";
    let members = secure.root("cluster members");
    says(&members, &[why]);
    assert!(!members.contains("no leader"), "{members}");
    for id in ["n1", "n2"] {
        let line = format!("cluster can-stop {id}");
        refused(&mut secure.user(&root, &line), why);
    }
    let (_, reasons) = can_stop_over_http();
    says(&reasons, &[why]);
    assert!(!reasons.contains("no_leader"), "{reasons}");
}

#[test]
fn only_a_node_reaches_the_peer_calls_and_only_in_its_own_name() {
    let secure = Secure::start("access-peers", 1);
    cert(&secure.certs, "user root");
    secure.root("user add root admin --no-password");
    let user = Principal::User {
        name: "root".into(),
        secret: None,
    };

    for endpoint in [Endpoint::Shard, Endpoint::Control] {
        on_tokio(async {
            let pool = |holder: Option<Principal>| {
                PeerPool::with(
                    Tokio,
                    PoolOptions {
                        door: endpoint,
                        ..PoolOptions::default()
                    },
                    NodeId("n2".into()),
                    NodeIncarnation(1),
                )
                .with_tls(holder.map(|holder| secure.tls(holder)))
            };

            for (holder, why) in [
                (None, "requires TLS"),
                (Some(Principal::Nobody), "no certificate"),
                (Some(user.clone()), "is no node"),
                (Some(node("n3")), "wrong name"),
            ] {
                says(
                    &pool(holder)
                        .peer(&NodeId("n1".into()), &secure.servers)
                        .await
                        .err()
                        .unwrap()
                        .to_string(),
                    &[why],
                );
            }

            let pool = pool(Some(node("n2")));
            let peer = pool
                .peer(&NodeId("n1".into()), &secure.servers)
                .await
                .unwrap();
            macro_rules! as_n3 {
                ($method:ident, |$p:ident| $fill:expr) => {
                    let mut request = peer.$method();
                    let $p = &mut request.get();
                    $fill;
                    let answer = request.send().promise.await.unwrap();
                    let message = answer
                        .get()
                        .unwrap()
                        .get_error()
                        .unwrap()
                        .get_message()
                        .unwrap();
                    says(message.to_str().unwrap(), &["cannot speak as \"n3\""]);
                };
            }

            let vote = br#"{"vote":{"leader_id":{"term":99,"voted_for":"n3"},"committed":false}}"#;
            let opened = br#"{"command":"mark_opened","key":{"topic":1,"partition":0},"owner":"n3","epoch":1}"#;
            as_n3!(heartbeat_request, |p| p
                .reborrow()
                .init_beat()
                .set_node("n3"));
            as_n3!(join_request, |p| p.reborrow().init_request().set_node("n3"));
            as_n3!(raft_request, |p| {
                p.set_kind(2);
                p.set_body(vote)
            });
            as_n3!(propose_request, |p| p.set_command(opened));
            if endpoint == Endpoint::Shard {
                as_n3!(open_copy_request, |p| p.set_target("n3"));
            }
        });
    }

    let bulk = format!("127.0.0.1:{}", secure.cluster.nodes[0].port + 1);
    for (holder, admitted) in [
        (Principal::Nobody, false),
        (user, false),
        (node("n2"), true),
    ] {
        let tls = BulkTls {
            tls: secure.tls(holder),
            encrypts: false,
        };
        let bulk = bulk.clone();
        assert_eq!(
            crate::client::with_client(Vec::new(), async move |_| BulkStream::connect_secure(
                &bulk,
                Some(&tls)
            )
            .await
            .is_ok()),
            admitted
        );
    }

    let mut clear = std::net::TcpStream::connect(bulk).unwrap();
    let mut answer = Vec::new();
    clear.write_all(&[b'N'; 256]).unwrap();
    let _ = clear.read_to_end(&mut answer);
    assert!(answer.is_empty());
}

/// A relay in front of a port, and everything that has gone through it.
fn tap(port: u16) -> (String, Arc<Mutex<Vec<u8>>>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let tap = (
        listener.local_addr().unwrap().to_string(),
        Arc::<Mutex<Vec<u8>>>::default(),
    );

    let seen = tap.1.clone();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = std::net::TcpStream::connect(("127.0.0.1", port)) else {
                continue;
            };
            for (mut from, mut to) in [
                (near.try_clone().unwrap(), far.try_clone().unwrap()),
                (far, near),
            ] {
                let seen = seen.clone();
                std::thread::spawn(move || {
                    let mut bytes = [0; 1 << 16];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        seen.lock().unwrap().extend(&bytes[..count]);
                        let _ = to.write_all(&bytes[..count]);
                    }
                    to.shutdown(std::net::Shutdown::Both)
                });
            }
        }
    });
    tap
}

#[test]
fn a_copy_is_readable_on_the_wire_only_if_both_nodes_say_so() {
    let mut secure = Secure::start("access-copies", 2);
    let (relay, seen) = tap(secure.cluster.nodes[0].port + 1);
    let file = secure.cluster.dir.join("lines");
    let lines = crate::numbered(&"confidential".repeat(80), 3_000).join("\n");
    std::fs::write(&file, &lines).unwrap();
    done(secure.narad("produce t --as-node n1 --file").arg(file));
    secure.cluster.nodes[0].set("--advertise-bulk", &relay);
    for (at, readable) in [(0, false), (1, true)] {
        let node = &mut secure.cluster.nodes[at];
        node.set("--bulk-tls", "false");
        node.restart();
        says(&node.log(), &["can read and alter"]);
        for to in ["n1", "n2"] {
            seen.lock().unwrap().clear();
            secure.move_to(to, |line| secure.narad(&format!("{line} --as-node n1")));
        }
        let seen = seen.lock().unwrap();
        assert!(seen.len() > lines.len());
        assert_eq!(
            seen.windows(12).any(|word| word == b"confidential"),
            readable
        );
    }
    let read = secure.root("replay t --partition 0 --from 0");
    assert!(read.lines().collect::<std::collections::BTreeSet<_>>() == lines.lines().collect());
}
