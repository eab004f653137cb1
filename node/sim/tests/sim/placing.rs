//! No road takes a partition to a disk that cannot store it, and the planner comes to rest beside
//! such disks.

use crate::search::holds_only_with_each_rule;
use narad_sim::placing::{Mutation, check};

#[test]
fn partitions_avoid_full_and_hung_disks_and_each_rule_for_that_is_needed() {
    let mutations = [
        (Mutation::PlannerIgnoresDisks, "never comes to rest"),
        (Mutation::OldPlanIsTrusted, "moves to a full disk"),
        (Mutation::ManualMoveIsTrusted, "moves to a full disk"),
        (Mutation::CreationIgnoresDisks, "begins on a full disk"),
        (Mutation::GrowthIgnoresDisks, "begins on a full disk"),
        (Mutation::ChildIgnoresDisks, "begins on a full disk"),
        (Mutation::HeirsIgnoreDisks, "begins on a full disk"),
        (Mutation::HangIsNotReported, "hangs gets a partition"),
    ];
    holds_only_with_each_rule("placement", check, &mutations);
}
