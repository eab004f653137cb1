//! Who may set a schedule and see its job, and in whose name it runs.

use super::{Secure, done, refused};
use crate::says;
use crate::support::wait_for;

/// A node with the topic `t`, which the user `app` has created; that user's token.
fn with_own_topic(name: &str, grants: &str) -> (Secure, String) {
    let secure = Secure::start(name, 1);
    let token = secure.root(&format!("user add app {grants} --token"));
    secure.root("topic delete t");
    done(&mut secure.user(&token, "topic create t"));
    (secure, token)
}

#[test]
fn setting_a_schedule_needs_the_grant_to_produce() {
    let (secure, token) = with_own_topic("schedule-grant", "create:t");

    refused(
        &mut secure.user(&token, "schedule set t s --every 1h"),
        "produce:t",
    );
}

#[test]
fn only_consumers_see_the_job_and_the_audit_log_does_not() {
    let (secure, token) = with_own_topic("schedule-private", "create:t produce:t");
    let set = "schedule set t s --every 1s --value secret1 --key secret2 --header a=secret3 --json";

    let answer = done(&mut secure.user(&token, set));
    let listed = secure.http(&token, "GET /v1/topics/t/schedules", "").1;
    refused(&mut secure.user(&token, "schedule run t s"), "consume:t");
    secure.root("consume t --follow --count 1");

    let log = secure.cluster.nodes[0].log();
    for text in [&answer, &listed, &log] {
        assert!(
            !text.contains("secret1") && !text.contains("secret2") && !text.contains("secret3")
        );
    }
    says(&secure.root("schedule list t"), &["secret1"]);
    assert!(log.contains("set_schedule") && !log.contains("claim_runs"));
}

#[test]
fn runs_end_with_the_grant_of_their_user_and_go_on_with_it() {
    let (secure, token) = with_own_topic("schedule-revoked", "create:t produce:t");
    done(&mut secure.user(&token, "schedule set t s --every 1s"));
    let is_refused = || {
        let listed = secure.root("schedule list t");
        listed.contains("may not produce") && !listed.contains("will be refused")
    };

    secure.root("user revoke app produce:t");
    wait_for("runs are refused", || is_refused().then_some(()));

    secure.root("user grant app produce:t");
    wait_for("a run is stored", || (!is_refused()).then_some(()));
}

#[test]
fn a_revoked_grant_shows_before_the_next_run() {
    let (secure, token) = with_own_topic("schedule-foreseen", "create:t produce:t");
    done(&mut secure.user(&token, "schedule set t s --every 365d"));

    secure.root("user revoke app produce:t");

    let listed = secure.root("schedule list t");
    says(&listed, &["next run will be refused", "may not produce"]);
}

#[test]
fn deleting_a_user_names_the_schedules_that_stop() {
    let (secure, token) = with_own_topic("schedule-user-deleted", "create:t produce:t");
    done(&mut secure.user(&token, "schedule set t theirs --every 365d"));
    secure.root("schedule set t other --every 365d");

    let said = secure.root("user delete app");

    assert!(
        said.contains("t/theirs") && !said.contains("t/other"),
        "{said}"
    );
}
