//! A deleted user stays deleted, and a revoked user reads nothing more.

use super::{Secure, cert, done, refused};
use crate::says;

#[track_caller]
fn refused_to_root(secure: &Secure, line: &str, why: &str) {
    refused(secure.narad(line).args(["--as-node", "n1"]), why);
}

/// A node on which the user ann has attached `ann.copy` to `t`; her token.
fn with_child(name: &str) -> (Secure, String) {
    let secure = Secure::start(name, 1);
    let ann = secure.root("user add ann admin:t admin:ann.* --token");
    done(&mut secure.user(&ann, "topic create ann.copy --parent t"));
    (secure, ann)
}

#[test]
fn a_deleted_users_certificate_never_logs_in_again() {
    let secure = Secure::start("revoked-certificate", 1);
    secure.root("user add ann consume:t --no-password");
    cert(&secure.certs, "user ann");
    done(&mut secure.narad("peek t --user ann"));
    secure.root("user delete ann");

    let why = "certificate would log in again";
    refused_to_root(&secure, "user add ann consume:t --no-password", why);
    let token = secure.root("user add ann consume:t --token");
    refused_to_root(&secure, "user passwd ann --no-password", why);
    refused(
        &mut secure.user(&token, "user passwd ann --no-password"),
        why,
    );

    refused(&mut secure.narad("peek t --user ann"), "user:ann");
    done(&mut secure.user(&token, "peek t"));
}

#[test]
fn a_deleted_users_schedule_keeps_the_name_taken_until_somebody_else_sets_it() {
    let secure = Secure::start("revoked-schedule", 1);
    let ann = secure.root("user add ann admin:t --token");
    done(&mut secure.user(&ann, "schedule set t tick --every 365d"));
    secure.root("user delete ann");

    for login in ["--token", "--access-key"] {
        let line = format!("user add ann produce:t {login}");
        refused_to_root(&secure, &line, "would run again: t/tick");
    }

    secure.root("schedule set t tick --every 365d");
    secure.root("user add ann produce:t --token");
}

#[test]
fn a_revocation_is_refused_and_audited_until_the_child_is_detached() {
    let (secure, ann) = with_child("revoked-child");
    let revoke = "user revoke ann admin:t";

    refused_to_root(&secure, revoke, "t through ann.copy (a child of t)");
    refused_to_root(&secure, revoke, "narad topic detach ann.copy");
    let log = secure.cluster.nodes[0].log();
    let is_audited = |line: &str| line.contains("change_access") && line.contains("\"refused\"");
    assert!(log.lines().any(is_audited), "{log}");

    secure.root("topic detach ann.copy");
    secure.root(revoke);
    refused(&mut secure.user(&ann, "consume t"), "lacks the grant");
}

#[test]
fn grants_are_replaced_over_http_only_if_the_child_goes_too() {
    let (secure, ann) = with_child("revoked-http");
    let root = secure.root("user add root admin --token");
    let keep_only = |action: &str| {
        let body = format!(r#"{{"grants":[{{"action":"{action}","patterns":["ann.*"]}}]}}"#);
        secure.http(&root, "PUT /v1/users/ann/grants", &body)
    };

    let (status, body) = keep_only("consume");
    assert_eq!(status, 409, "{body}");
    says(&body, &["ann.copy"]);

    assert_eq!(keep_only("produce").0, 200);
    refused(
        &mut secure.user(&ann, "consume ann.copy"),
        "lacks the grant",
    );
}

#[test]
fn no_child_stands_in_the_way_of_a_deletion_which_ends_all_reading() {
    let (secure, ann) = with_child("revoked-deleted");

    secure.root("user delete ann");

    refused(&mut secure.user(&ann, "consume ann.copy"), "wrong token");
}

#[test]
fn a_revocation_is_refused_while_the_dead_letters_stay_readable() {
    let secure = Secure::start("revoked-dead-letters", 1);
    let ann = secure.root("user add ann admin:t admin:ann.* --token");
    for line in [
        "topic create ann.dead --partitions 1",
        "topic alter t --max-deliveries 1 --dead-letter ann.dead",
    ] {
        done(&mut secure.user(&ann, line));
    }

    let why = "t through ann.dead (the dead-letter topic of t)";
    refused_to_root(&secure, "user revoke ann admin:t", why);

    secure.root("user revoke ann admin:t admin:ann.*");
}
