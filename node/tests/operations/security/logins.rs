//! Users as people meet them, and the bounds for strangers.

use super::{Secure, cert, command, done, on_tokio, refused};
use crate::says;
use narad_core::access::Principal;
use narad_wire::error::Subcode;
use std::io::{Read, Write};
use std::net::TcpStream;

const PASSWORD: &str = "correct horse";

#[test]
fn passwords_tokens_certificates_and_contexts_log_in_and_no_secret_is_kept() {
    let mut secure = Secure::start("access-logins", 1);
    let file = secure.cluster.dir.join("password");
    std::fs::write(&file, format!("\u{feff}{PASSWORD}\r\n")).unwrap();
    refused(
        &mut secure.narad("user add eve admin --token"),
        "no certificate and no login",
    );
    done(
        secure
            .narad("user add ann create:ann.* --as-node n1")
            .stdin(std::fs::File::open(&file).unwrap()),
    );
    let token = secure.root("user add app produce:t --token");
    secure.cluster.nodes[0].restart();
    let ann = |line: &str| {
        let mut command = secure.narad(line);
        command
            .env("NARAD_USER", "ann")
            .env("NARAD_PASSWORD", PASSWORD);
        command
    };
    refused(
        ann("topic list").env("NARAD_PASSWORD", "wrong horse"),
        "wrong password",
    );
    refused(
        ann("topic list").env_remove("NARAD_CERTS_DIR"),
        "allow clear text",
    );
    refused(
        secure
            .narad("topic list")
            .env("NARAD_TOKEN", format!("{token}x")),
        "wrong token",
    );
    refused(&mut command(&secure.servers, "topic list"), "requires TLS");
    done(
        secure
            .narad("produce t --count 1 --size 9")
            .env("NARAD_TOKEN", &token),
    );
    done(&mut ann("topic create ann.a --partitions 1"));
    done(&mut ann("topic alter ann.a --max-leases 5"));
    for (line, grant) in [
        ("consume t", "consume:t"),
        ("produce t --count 1 --size 9", "produce:t"),
        ("topic delete t", "admin:t"),
        ("topic create ann.b --parent t", "admin:t"),
        (
            "topic alter ann.a --max-deliveries 1 --dead-letter t",
            "consume:ann.a",
        ),
    ] {
        refused(&mut ann(line), &format!("lacks the grant {grant}"));
    }
    secure.root("user grant ann consume:ann.a");
    refused(
        &mut ann("topic create ann.b --parent ann.a"),
        "lacks the grant produce:ann.b",
    );
    done(&mut ann("topic delete ann.a"));

    let saved = |line: &str| {
        let mut command = command("", line);
        command.env("XDG_CONFIG_HOME", &secure.cluster.dir);
        command
    };
    done(
        saved("context add prod --user ann")
            .args([
                "--server",
                &secure.servers,
                "--certs-dir",
                &secure.certs,
                "--password-file",
            ])
            .arg(&file),
    );
    done(&mut saved("context use prod"));
    done(&mut saved("topic list"));
    refused(&mut saved("context use other"), "no context");
    cert(&secure.certs, "client app");
    done(&mut saved("produce t --count 1 --size 9 --user app"));
    secure.root("user delete app");
    refused(&mut saved("topic list --user app"), "does not exist");
    let later = secure.root("user add app admin --token");
    refused(&mut saved("topic list --user app"), "app");
    done(secure.narad("topic list").env("NARAD_TOKEN", &later));
    refused(
        secure
            .narad(&format!("user delete {later}"))
            .env("NARAD_TOKEN", &later),
        "no such user",
    );
    for slip in [
        "topic list --token-file",
        "topic list --context",
        "user add zed --token",
        "user list",
    ] {
        let shown = crate::text(&ann(&format!("{slip} {later}")).output().unwrap());
        assert!(
            shown.contains("(a token)") && !shown.contains(&later),
            "{shown}"
        );
    }
    done(&mut ann("topic create ann.c --partitions 1"));
    secure.root("user revoke ann create:ann.*");
    refused(&mut ann("topic delete ann.c"), "lacks the grant");

    let log = secure.cluster.nodes[0].log();
    let audit: Vec<serde_json::Value> = log
        .lines()
        .filter_map(|line| Some(serde_json::from_str(line.split_once(" audit: ")?.1).unwrap()))
        .collect();
    assert!(audit.iter().any(|line| line["event"] == "login"
        && line["what"]["user"] == "ann"
        && line["from"].is_string()));
    assert!(
        audit
            .iter()
            .any(|line| line["who"] == "user:ann" && line["what"]["command"] == "delete_topic")
    );
    let shown = log + &secure.root("user list --json");
    assert!(
        ["horse", &token, &later, "argon2", "sha256"]
            .iter()
            .all(|secret| !shown.contains(secret))
    );
    let stored = std::process::Command::new("grep")
        .args(["-rqF", "-e", PASSWORD, "-e", &token])
        .arg(&secure.cluster.nodes[0].dir)
        .status()
        .unwrap();
    assert_eq!(stored.code(), Some(1));
}

#[test]
fn a_revoked_grant_and_a_new_token_end_a_running_poll() {
    let secure = Secure::start("access-polls", 1);
    for (user, order, why) in [
        (
            "a",
            "user revoke a consume:t",
            Subcode::MissingGrant.as_str(),
        ),
        ("b", "user passwd b --token", Subcode::LoginEnded.as_str()),
    ] {
        let token = secure.root(&format!("user add {user} consume:t --token"));
        on_tokio(async {
            let client = secure.client(Some(Principal::Nobody), &token);
            client
                .consume_once("t", crate::client::ask(1, 0))
                .await
                .unwrap();
            // Calls of a connection begin in order, so the poll runs when the second is answered.
            let (polled, _) = futures::join!(
                client.consume_once("t", crate::client::ask(1, 60_000)),
                async {
                    client.members().await.unwrap();
                    secure.root(order)
                }
            );
            assert_eq!(polled.unwrap_err().fault().unwrap().detail, why);
        });
    }
}

#[test]
fn strangers_get_few_bytes_few_tries_and_keep_nobody_out() {
    narad_base::process::files::raise_open_file_limit();
    let secure = Secure::start("access-strangers", 2);
    let token = secure.root("user add app admin --token");
    let app = |line: &str| {
        let mut command = secure.narad(line);
        command.env("NARAD_TOKEN", &token);
        command
    };
    secure.move_to("n1", app);
    done(&mut app("produce t --count 10 --size 100KiB"));

    on_tokio(async {
        let client = secure.client(Some(Principal::Nobody), "");
        let node = client
            .pool()
            .node(&secure.cluster.nodes[0].addr())
            .await
            .unwrap();

        let login = async |secret: &str| {
            let mut request = node.login_request();
            request.get().set_secret(secret);
            Ok::<_, capnp::Error>(
                request
                    .send()
                    .promise
                    .await?
                    .get()?
                    .get_error()?
                    .get_detail()?
                    .to_string()?,
            )
        };

        for _ in 0..3 {
            assert_eq!(
                login("narad~app~x").await.unwrap(),
                Subcode::WrongSecret.as_str()
            );
        }
        assert_eq!(
            login(&token).await.unwrap(),
            Subcode::TooManyLogins.as_str()
        );
        login(&"x".repeat(100_000)).await.unwrap_err();
    });

    let port = secure.cluster.nodes[0].port;
    let silent: Vec<_> = (0..3_000u16)
        .map(|n| {
            let mut stream = TcpStream::connect(("127.0.0.1", port + n % 3)).unwrap();
            let _ = stream.write_all(&[0x16, 0x03, 0x01][..usize::from(n % 4)]);
            stream
        })
        .collect();

    says(&done(&mut app("topic list")), &["n1"]);
    assert_eq!(
        secure.cluster.nodes[0].http("GET", "/readyz").unwrap().0,
        200
    );
    secure.move_to("n2", app);

    for mut stream in silent {
        stream
            .set_read_timeout(Some(crate::support::PATIENCE))
            .unwrap();
        // A connection that overflowed the backlog exists only here until it sends.
        let _ = stream.write_all(&[0]);
        assert!(
            !stream
                .read_to_end(&mut Vec::new())
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        );
    }
}

#[test]
fn a_large_call_is_pipelined_on_a_login_and_unreleased_sessions_do_not_add_up() {
    let secure = Secure::start("access-pipelined", 1);
    let token = secure.root("user add app produce:t --token");

    for (secret, rounds) in [("narad~app~wrong", 1), (token.as_str(), 100)] {
        on_tokio(async {
            let client = secure.client(Some(Principal::Nobody), "");
            let node = client.pool().node(&secure.servers).await.unwrap();
            let mut sessions = Vec::new();
            for round in 0..rounds {
                let mut login = node.login_request();
                login.get().set_secret(secret);
                let login = login.send();
                let mut produce = login.pipeline.get_session().produce_request();
                produce.get().set_topic("t");
                let value = vec![0; if round == 0 { 1_000_000 } else { 1 }];
                produce.get().init_records(1).get(0).set_value(&value);

                let produced = produce.send().promise.await;
                let answer = login.promise.await.unwrap();
                let refusal = answer
                    .get()
                    .unwrap()
                    .get_error()
                    .unwrap()
                    .get_detail()
                    .unwrap();

                if secret == token {
                    assert_eq!(refusal, "");
                    assert!(!produced.unwrap().get().unwrap().has_error());
                } else {
                    assert_eq!(refusal, Subcode::WrongSecret.as_str());
                    assert!(produced.is_err());
                }
                sessions.push(answer);
            }
        });
    }
}

#[test]
fn a_login_outlives_the_removal_of_the_node_that_it_asks() {
    let secure = Secure::start_with("login-removal", 3, &[("NARAD_MIN_VOTERS", "2")]);
    let token = secure.root("user add ops admin --token");
    let said = done(&mut secure.user(&token, "cluster decommission n1 --wait --yes"));
    says(&said, &["n1 is out"]);
}

#[test]
fn ensuring_a_topic_that_exists_needs_no_create_grant() {
    let secure = Secure::start("access-ensure", 1);
    let token = secure.root("user add ann produce:t --token");
    on_tokio(async {
        let client = secure.client(Some(Principal::Nobody), &token);
        let ensure = async |name| client.ensure_topic(name, 2, &Default::default()).await;
        assert_eq!(ensure("t").await.unwrap().partitions.len(), 1);
        crate::says(
            &ensure("new").await.unwrap_err().to_string(),
            &["lacks the grant"],
        );
    });
}

#[test]
fn a_node_without_a_leader_calls_its_refusal_of_a_login_unconfirmed() {
    let mut secure = Secure::start("access-unconfirmed", 2);
    let token = secure.root("user add app admin --token");
    crate::support::wait_for("a confirmed refusal", || {
        let (status, body) = secure.http("narad~app~x", "GET /v1/topics", "");
        (status == 401 && !body.contains("detail")).then_some(())
    });

    secure.cluster.node("n2").kill();
    for wrong in [&format!("{token}x"), "narad~nobody~x"] {
        let (status, body) = secure.http(wrong, "GET /v1/topics", "");
        assert_eq!(status, 401);
        says(&body, &["wrongSecret", r#""detail":"unconfirmed""#]);
    }
}
