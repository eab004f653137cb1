//! Delete and redrive by users whose grants do not cover the topics that depend on theirs.

use super::{Secure, done, refused};
use crate::says;

#[test]
fn a_dry_run_needs_the_grants_of_the_real_run_and_no_others() {
    let secure = Secure::start("access-dependents", 1);
    for line in [
        "topic create dead --partitions 1",
        "topic create late --parent t --delay 1d --max-deliveries 1 --dead-letter dead",
        "produce dead --count 2 --size 9 --key other",
        "produce dead --count 1 --size 9 --key mine",
    ] {
        secure.root(line);
    }

    let token = secure.root("user add ann consume:dead produce:late --token");
    let ann = |line: &str| {
        let mut command = secure.narad(line);
        command.env("NARAD_TOKEN", &token);
        command
    };

    for (line, grant) in [
        ("topic delete dead --dry-run", "admin:dead"),
        ("topic detach late --dry-run", "admin:late"),
    ] {
        refused(&mut ann(line), &format!("lacks the grant {grant}"));
    }

    for (line, why) in [
        ("topic redrive dead --to t", "lacks the grant produce:t"),
        ("topic redrive dead", "delay child"),
    ] {
        let dry = done(ann(line).args(["--dry-run", "--json"]));
        says(&dry, &[why, r#""records":0"#]);
        refused(&mut ann(line), why);
    }

    secure.root("user grant ann admin:late");
    // She cannot produce to dead, so the other records are held.
    says(
        &done(&mut ann("topic redrive dead --key mine")),
        &["1 of 3 records went to late"],
    );

    secure.root("user revoke ann admin:late produce:late consume:dead");
    secure.root("user grant ann admin:dead");
    let told = done(&mut ann("topic delete dead --json"));
    says(&told, &["late loses its dead-letter topic"]);
    // That is no more than any user sees.
    says(&done(&mut ann("topic describe late")), &["dead (missing)"]);
}

#[test]
fn one_dead_job_goes_back_only_with_the_grants_of_a_redrive_and_is_audited() {
    let secure = Secure::start("access-redrive-one", 1);
    for line in [
        "topic create dead --partitions 1",
        "topic alter t --max-deliveries 1 --dead-letter dead",
        "topic create billing --parent t",
        "produce dead --count 1 --size 9",
    ] {
        secure.root(line);
    }
    let token = secure.root("user add ann produce:other --token");
    let line = "topic redrive-one dead --partition 0 --offset 0";
    for grant in ["consume:dead", "produce:t"] {
        refused(
            &mut secure.user(&token, line),
            &format!("lacks the grant {grant}"),
        );
        assert_eq!(secure.root("peek t"), "");
        secure.root(&format!("user grant ann {grant}"));
    }
    says(&done(&mut secure.user(&token, line)), &["went to t"]);
    assert_eq!(secure.root("peek dead"), "");
    let log = secure.cluster.nodes[0].log();
    let audited = Vec::from_iter(log.lines().filter(|line| line.contains(r#""redrive_job""#)));
    assert_eq!(audited.len(), 1, "{audited:?}");
    says(audited[0], &["user:ann", r#""name":"dead""#, r#""to":"t""#]);
}
