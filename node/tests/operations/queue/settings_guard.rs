//! No change of a topic loses unfinished jobs unasked, and no creation passes over another order.

use crate::client::with_client;
use crate::moves::drain_confirmation::at_a_terminal;
use crate::support::{founders, wait_settled};
use crate::{fails, json, run, says, text, wait_appended, with_topic, words};
use narad_core::meta::Setting;
use narad_wire::error::Subcode;
use narad_wire::view::Settings;

fn refusal(server: &str, settings: &str) -> String {
    fails(server, &words(&format!("topic alter t {settings}")))
}

#[test]
fn a_client_changes_nothing_until_it_accepts_the_loss_at_another_node() {
    let mut cluster = founders("guard-rpc", 2, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 1 --size 1 --delay 1h");
    wait_settled(&server);
    let mut settings = Settings::default();
    settings.feed_only = true;
    let change = [Setting::FeedOnly];

    with_client(vec![cluster.nodes[1].addr()], async move |client| {
        let refused = client
            .alter_and_grow_topic("t", &settings, &change, 2)
            .await;
        assert_eq!(refused.unwrap_err().subcode(), Some(Subcode::WouldDelete));
        let kept = client.describe_topic("t").await.unwrap();
        assert!(!kept.settings.feed_only && kept.partitions.len() == 1);

        let accepting = client.alter_topic_accepting_loss("t", &settings, &change, Some(2));
        let altered = accepting.await.unwrap();
        assert!(altered.settings.feed_only && altered.partitions.len() == 2);
    });
}

#[test]
fn a_size_limit_counts_the_jobs_that_only_their_segment_spares() {
    let mut cluster = founders("guard-segment", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 10 --size 100KiB");
    wait_appended(&server, 10);

    says(&refusal(&server, "--retention-bytes 250KiB"), &["7 stored"]);

    run(&server, "consume t --follow --count 7");
    run(&server, "topic alter t --retention-bytes 250KiB");
}

#[test]
fn the_command_also_keeps_acked_records_until_their_loss_is_accepted() {
    let mut cluster = founders("guard-history", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 10 --size 1");
    run(&server, "consume t --follow --count 10");

    let retention = "--retention-ms 1ms";
    says(&refusal(&server, retention), &["10 acked records"]);
    run(&server, &format!("topic alter t {retention} --accept-loss"));
}

#[test]
fn acked_jobs_count_while_a_child_lacks_them() {
    let mut cluster = founders("guard-child", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic create late --parent t --delay 1d");
    run(&server, "produce t --count 10 --size 100KiB");
    run(&server, "consume t --follow --count 10");

    says(&refusal(&server, "--retention-bytes 250KiB"), &["7 stored"]);
}

#[test]
fn beside_a_lost_owner_only_a_harmless_change_goes_through() {
    let mut cluster = founders("guard-owner", 3, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --retention-ms 7d");
    run(&server, "produce t --count 1 --size 1");
    wait_settled(&server);
    cluster.nodes[0].stop();
    let other = cluster.nodes[1].addr();

    run(&other, "topic alter t --retention-ms 8d --max-leases 5");
    says(
        &refusal(&other, "--retention-ms 6d"),
        &["any in 1 partition"],
    );

    run(&other, "produce t --count 2 --size 1 --partition 0");
    says(
        &refusal(&other, "--feed-only"),
        &["2 in ingress WALs", "any at 1 node"],
    );
    run(&other, "topic alter t --retention-ms 6d --accept-loss");
}

#[test]
fn a_delete_asks_at_a_terminal_while_jobs_are_unfinished() {
    let mut cluster = founders("guard-delete", 1, &[]);
    let server = with_topic(&mut cluster);
    for topic in ["agreed", "forced", "empty"] {
        run(&server, &format!("topic create {topic} --partitions 1"));
    }
    for topic in ["t", "agreed", "forced"] {
        run(&server, &format!("produce {topic} --count 2 --size 1"));
    }
    wait_settled(&server);

    let declined = at_a_terminal(&server, "topic delete t", "n\n");
    says(
        &text(&declined),
        &["loses 2 unacked records", "[y/N]", "nothing was deleted"],
    );
    assert_eq!(declined.status.code(), Some(1));

    at_a_terminal(&server, "topic delete agreed", "y\n");
    at_a_terminal(&server, "topic delete forced --yes", "n\n");
    at_a_terminal(&server, "topic delete empty", "n\n");
    let topics = json(&server, &["topic", "list"])["topics"].take();
    let names = topics
        .as_array()
        .unwrap()
        .iter()
        .map(|topic| &topic["name"]);
    assert_eq!(Vec::from_iter(names), ["t"]);
}

#[test]
fn a_delete_asks_while_a_node_that_may_hold_jobs_is_down() {
    let mut cluster = founders("guard-delete-wal", 3, &[]);
    let server = with_topic(&mut cluster);
    cluster.nodes[2].stop();

    let declined = at_a_terminal(&server, "topic delete t", "n\n");

    says(&text(&declined), &["1 node that cannot be asked", "[y/N]"]);
}

#[test]
fn if_not_exists_fails_for_a_topic_of_another_order() {
    let mut cluster = founders("guard-create", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic create latest --replace-waiting");

    for (wanted, setting) in [
        ("t --ordered", "ordered"),
        ("t --replace-waiting", "replace_waiting"),
        ("latest --ordered=false", "ordered"),
    ] {
        let line = format!("topic create {wanted} --if-not-exists");
        let told = fails(&server, &words(&line));
        says(&told, &[&format!("only a creation can set: {setting}")]);
    }
    run(&server, "topic create latest --if-not-exists");
    run(&server, "topic create latest --ordered --if-not-exists");
}
