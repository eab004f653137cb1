//! Each rule that is switched off is noticed by a check.

use narad_sim::labs::catch;
use narad_sim::mutation::Mutation;
use narad_sim::report;

#[test]
fn every_rule_that_is_switched_off_is_noticed() {
    let mut missed = Vec::new();
    for mutation in Mutation::ALL {
        let (is_caught, line) = catch(*mutation);
        report::say(&line);
        if !is_caught {
            missed.push(mutation);
        }
    }
    assert!(missed.is_empty(), "nothing notices {missed:?}");
}

#[test]
fn votes_and_sequences_survive_a_restore_and_each_of_their_rules_is_needed() {
    use narad_sim::forgetting::{Mutation, check};
    report::say(&format!(
        "votes and sequences: {} states",
        check(None).unwrap()
    ));
    for (off, what) in [
        (Mutation::VoteOvertakesEntry, "lacks a committed entry"),
        (Mutation::CopyVotesAtOnce, "leader"),
        (Mutation::LearnerVotes, "lacks a committed entry"),
        (Mutation::WalKeepsItsId, "dispatched record"),
    ] {
        assert!(
            check(Some(off)).is_err_and(|found| found.contains(what)),
            "{off:?}"
        );
    }
}

#[test]
fn a_copy_never_touches_its_original_and_each_of_its_rules_is_needed() {
    use narad_sim::drill::{Mutation, check};
    report::say(&format!("restore drills: {} states", check(None).unwrap()));
    for (off, what) in [
        (Mutation::KeepsAddresses, "address of a running original"),
        (Mutation::IgnoresLeader, "leads beside a leader"),
        (Mutation::AsksSavedAddresses, "settings do not name"),
        (Mutation::KeepsIdentity, "accepts a node of a new cluster"),
    ] {
        let found = check(Some(off));
        assert!(
            found.as_ref().is_err_and(|found| found.contains(what)),
            "{off:?}: {found:?}"
        );
    }
}
