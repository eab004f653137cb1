//! The search of the small models, and how tests judge its result.

use narad_sim::report;
use narad_sim::search::{Order, explore_in};

/// Reports the number of a model's states, or fails with the path to its violation.
#[track_caller]
pub(crate) fn assert_holds(name: &str, found: Result<usize, String>) {
    match found {
        Ok(states) => report::say(&format!("{name}: {states} states")),
        Err(violation) => panic!("{name}: {violation}"),
    }
}

/// Checks a small model, and that each mutation breaks it in the named way.
pub(crate) fn holds_only_with_each_rule<M: Copy + std::fmt::Debug>(
    name: &str,
    check: fn(Option<M>) -> Result<usize, String>,
    mutations: &[(M, &str)],
) {
    assert_holds(name, check(None));

    for (off, expected) in mutations {
        let Err(found) = check(Some(*off)) else {
            panic!("nothing notices {off:?}");
        };

        // The states of the path could contain the words by chance.
        let verdict = found.lines().next().unwrap();
        assert!(verdict.contains(expected), "{off:?}: {found}");
    }
}

/// Goes around a circle of six numbers, in steps of two or one.
fn circle(order: Order, forbidden: u8) -> Result<usize, String> {
    explore_in(order, u8::clone, 0, |&number| match number == forbidden {
        true => Err("forbidden"),
        false => Ok(vec![(number + 2) % 6, (number + 1) % 6]),
    })
}

#[test]
fn every_state_counts_once_and_the_first_is_checked_too() {
    for order in [Order::BreadthFirst, Order::DepthFirst] {
        assert_eq!(circle(order, 6), Ok(6));
        assert_eq!(circle(order, 0).unwrap_err(), "forbidden: 0\n  from 0");
    }
}

#[test]
fn a_violation_comes_with_the_path_to_it() {
    let shortest = circle(Order::BreadthFirst, 4).unwrap_err();
    assert_eq!(shortest, "forbidden: 4\n  from 0\n  to 2\n  to 4");

    let longer = circle(Order::DepthFirst, 4).unwrap_err();
    assert_eq!(longer, "forbidden: 4\n  from 0\n  to 1\n  to 3\n  to 4");
}
