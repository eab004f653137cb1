//! Drains go around stuck moves, and drop no copy that may be needed.

use narad_sim::report;
use narad_sim::stalling::{Mutation, Upset, check, check_upset};

const SEEDS: u64 = 150;
const SEEDS_PER_UPSET: u64 = 40;

#[test]
fn a_drain_ends_beside_a_bad_target_and_each_rule_for_that_is_needed() {
    let mut delays = Vec::from_iter((0..SEEDS).filter_map(|seed| check(seed, None).unwrap()));
    delays.sort_unstable();
    let median = delays[delays.len() / 2];
    let longest = delays[delays.len() - 1];
    report::say(&format!(
        "stuck moves: drains end {median} s later, {longest} s at most"
    ));

    for (off, expected) in [
        (Mutation::StuckIsNotReported, "a drain waits"),
        (Mutation::LagIsIgnored, "a drain waits"),
        (Mutation::RouteIsNotAvoided, "a drain waits"),
        (Mutation::SlowIsStuck, "that gets on"),
        (Mutation::SilenceIsIgnored, "the best one left"),
        (Mutation::FailingDiskIsIgnored, "the best one left"),
        (Mutation::DamageIsIgnored, "the best one left"),
    ] {
        let found = (0..SEEDS).find_map(|seed| check(seed, Some(off)).err());
        assert!(
            found.as_ref().is_some_and(|found| found.contains(expected)),
            "{off:?}: {found:?}"
        );
    }
}

#[test]
fn the_copy_of_a_sick_source_outlasts_a_cancel_and_a_target_that_drops_out() {
    let find =
        |upset, off| (0..SEEDS_PER_UPSET).find_map(|seed| check_upset(seed, upset, off).err());

    for upset in [
        Upset::Cancel,
        Upset::TargetDrains,
        Upset::TargetDies,
        Upset::TargetHangs,
    ] {
        assert_eq!(find(upset, None), None);

        for off in [
            Mutation::OnlyStuckMovesTellDamage,
            Mutation::DoubtIsIgnoredIn(upset),
        ] {
            let found = find(upset, Some(off)).unwrap_or_default();
            assert!(
                found.contains("the best one left"),
                "{upset:?}, {off:?}: {found}"
            );
        }
    }
}
