//! Moves that fall behind on one disk take turns, and all of them end.

use narad_sim::precedence::{Mutation, check};

const SEEDS: u64 = 150;

fn first_failure(off: Option<Mutation>) -> Option<String> {
    (0..SEEDS).find_map(|seed| check(seed, off).err())
}

#[test]
fn moves_that_share_a_disk_end_with_short_tails() {
    assert_eq!(first_failure(None), None);
}

#[test]
fn each_rule_of_precedence_is_needed() {
    for (off, expected) in [
        (Mutation::NoPrecedence, "a long tail"),
        (Mutation::FailureKeepsPrecedence, "never ends"),
        (Mutation::WaitingIsStuck, "counts as stuck"),
    ] {
        let found = first_failure(Some(off)).unwrap_or_default();
        assert!(found.contains(expected), "{off:?}: {found}");
    }
}
