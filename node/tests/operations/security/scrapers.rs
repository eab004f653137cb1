//! Which topics `/metrics` names to whom.

use super::Secure;
use crate::says;
use crate::support::wait_for;

/// A node with three jobs in `merger`, which has the child `vault`; an administrator's token.
fn with_backlog(name: &str, variables: &[(&str, &str)]) -> (Secure, String) {
    let secure = Secure::start_with(name, 1, variables);
    secure.root("topic create merger --partitions 1");
    secure.root("topic create vault --parent merger --delay 1h");
    secure.root("produce merger --count 3 --size 9");
    let root = secure.root("user add root admin --token");

    let lag = r#"narad_fanout_lag_records{parent="merger",child="vault"} 3"#;
    wait_for("the child's series", || {
        scrape(&secure, &root).contains(lag).then_some(())
    });
    (secure, root)
}

fn scrape(secure: &Secure, token: &str) -> String {
    let (status, body) = secure.http(token, "GET /metrics", "");
    assert_eq!(status, 200, "{body}");
    body
}

#[track_caller]
fn assert_names_neither(metrics: &str) {
    assert!(
        !metrics.contains("merger") && !metrics.contains("vault"),
        "{metrics}"
    );
}

#[test]
fn without_a_valid_login_all_topics_are_combined_and_the_scrape_says_so() {
    let (secure, root) = with_backlog("scrape-anonymous", &[]);
    let (_, anonymous) = secure.cluster.nodes[0].http("GET", "/metrics").unwrap();
    let mistaken = scrape(&secure, &format!("{root}x"));

    for metrics in [anonymous, mistaken] {
        assert_names_neither(&metrics);
        says(
            &metrics,
            &[
                "narad_topic_waiting_records{topic=\"(other)\"} 3\n",
                "narad_topic_appended_records_total{topic=\"(other)\"} 3\n",
                "narad_fanout_lag_records{parent=\"(other)\",child=\"(other)\"} 3\n",
                "narad_withheld_topics 3\n",
            ],
        );
    }
}

#[test]
fn a_login_without_grants_gets_every_topic() {
    let (secure, _) = with_backlog("scrape-login", &[]);
    let token = secure.root("user add prometheus --token");

    let waiting = "narad_topic_waiting_records{topic=\"merger\"} 3\n";
    says(
        &scrape(&secure, &token),
        &[waiting, "narad_withheld_topics 0\n"],
    );
}

#[test]
fn of_private_topics_a_login_gets_those_on_which_it_has_a_grant() {
    let variables = [
        ("NARAD_PRIVATE_TOPICS", "true"),
        ("NARAD_METRICS_TOPICS", "100"),
    ];
    let (secure, _) = with_backlog("scrape-private", &variables);
    let token = secure.root("user add ann produce:t --token");

    let metrics = scrape(&secure, &token);

    assert_names_neither(&metrics);
    let waiting = "narad_topic_waiting_records{topic=\"t\"} 0\n";
    says(&metrics, &[waiting, "narad_withheld_topics 2\n"]);
}
