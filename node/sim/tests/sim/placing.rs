//! No road takes a partition to a disk that cannot store it, and the planner comes to rest beside
//! such disks.

use narad_sim::placing::{Mutation, check};
use narad_sim::report;

#[test]
fn partitions_avoid_full_and_hung_disks_and_each_rule_for_that_is_needed() {
    report::say(&format!("placement: {} states", check(None).unwrap()));

    for (off, expected) in [
        (Mutation::PlannerIgnoresDisks, "never comes to rest"),
        (Mutation::OldPlanIsTrusted, "moves to a full disk"),
        (Mutation::ManualMoveIsTrusted, "moves to a full disk"),
        (Mutation::CreationIgnoresDisks, "begins on a full disk"),
        (Mutation::GrowthIgnoresDisks, "begins on a full disk"),
        (Mutation::ChildIgnoresDisks, "begins on a full disk"),
        (Mutation::HeirsIgnoreDisks, "begins on a full disk"),
        (Mutation::HangIsNotReported, "hangs gets a partition"),
    ] {
        let found = check(Some(off));
        assert!(
            found.as_ref().is_err_and(|found| found.contains(expected)),
            "{off:?}: {found:?}"
        );
    }
}
