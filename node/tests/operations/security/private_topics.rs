//! Private topics.

use super::{Secure, done};
use crate::says;
use crate::support::wait_for;

#[test]
fn a_private_topic_is_named_only_to_those_with_a_grant_on_it() {
    let secure = Secure::start_with("access-private", 2, &[("NARAD_PRIVATE_TOPICS", "true")]);
    for line in [
        "topic create mine --partitions 1",
        "topic create merger --partitions 2 --max-deliveries 1 --dead-letter mine",
        "topic create merger.copy --parent mine",
        "topic create late --parent merger --delay 1h",
        "produce mine --count 1 --size 9",
        "produce merger --count 9 --size 9",
        "schedule set merger s --every 365d",
    ] {
        secure.root(line);
    }
    let ann = secure.root("user add ann admin:mine admin:late --token");
    let root = secure.root("user add root admin --token");

    for to in ["n1", "n2"] {
        Secure::move_topic("merger", to, |line| secure.user(&root, line));
    }
    wait_for("a finished move", || {
        secure
            .http(&root, "GET /v1/cluster/moves", "")
            .1
            .contains("merger")
            .then_some(())
    });
    wait_for("a child's series", || {
        secure
            .http(&root, "GET /metrics", "")
            .1
            .contains("narad_fanout_lag_records{")
            .then_some(())
    });

    for path in [
        "/v1/topics",
        "/go/v1/topics",
        "/v1/topics/mine",
        "/v1/topics/mine/children",
        "/v1/cluster/moves",
        "/v1/cluster/members/n2/forget",
    ] {
        let way = format!("GET {path}");
        says(&secure.http(&root, &way, "").1, &["merger"]);
        let (status, shown) = secure.http(&ann, &way, "");
        assert!(
            status == 200 && !shown.contains("merger"),
            "{path}: {shown}"
        );
    }
    assert!(!secure.http(&ann, "GET /metrics", "").1.contains("merger"));

    for line in [
        "topic list",
        "schedule list",
        "topic describe mine",
        "topic delete mine --dry-run",
        "topic describe merge",
        "produce late --count 1 --size 9",
        "topic attach late --to mine",
        "topic attach mine --to late",
        "topic redrive mine",
        "cluster moves --history",
    ] {
        let shown = crate::text(&secure.user(&ann, line).output().unwrap());
        assert!(!shown.contains("merger"), "{line}: {shown}");
    }

    let redrive = secure.user(&ann, "topic redrive mine").output().unwrap();
    says(&crate::text(&redrive), &["ask for that grant"]);

    let ask = |name| {
        let (status, body) = secure.http(&ann, &format!("GET /v1/topics/{name}"), "");
        (status, body.replace(name, ""))
    };
    assert_eq!(ask("merger"), ask("absent"));

    secure.root("user grant ann produce:merger");
    says(
        &done(&mut secure.user(&ann, "topic list")),
        &["merger", "mine"],
    );
}

#[test]
fn a_warning_about_a_copy_names_no_private_topic() {
    let secure = Secure::start_with(
        "access-private-copy",
        2,
        &[("NARAD_PRIVATE_TOPICS", "true")],
    );
    secure.root("topic create merger --partitions 1");
    secure.root("topic create vault --parent merger");
    let root = secure.root("user add root admin --token");
    for topic in ["merger", "vault"] {
        Secure::move_topic(topic, "n1", |line| secure.user(&root, line));
    }

    for (own, hidden) in [("merger", "vault"), ("vault", "merger")] {
        let token = secure.root(&format!("user add {own}-owner admin:{own} --token"));
        for way in ["GET /v1/topics".to_owned(), format!("GET /v1/topics/{own}")] {
            wait_for("an administrator is warned", || {
                secure
                    .http(&root, &way, "")
                    .1
                    .contains("shares a node")
                    .then_some(())
            });

            let (status, shown) = secure.http(&token, &way, "");
            assert!(status == 200 && !shown.contains(hidden), "{way}: {shown}");
        }
    }
}
