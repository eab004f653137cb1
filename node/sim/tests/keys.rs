//! J5 and J6 in the models of dedup ids and of an ordered topic.

use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::{Clock, LeaseTable, Policy, Run};
use narad_sim::check::Check;
use narad_sim::delivery::both_clocks;
use narad_sim::mutation::Mutation;
use narad_sim::search::Found;
use narad_sim::{dedup, labs, ordered, report};
use std::fmt::Debug;

fn assert_kept<Step: Debug>(kind: &str, all: impl Iterator<Item = (&'static str, Found<Step>)>) {
    let mut broken = Vec::new();
    for (name, found) in all {
        match found {
            Ok(states) => report::say(&format!("{kind}, {name}: {states} states")),
            Err((found, steps)) => broken.push(format!("{name}: {found} after {steps:?}")),
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn a_record_with_a_dedup_id_is_stored_once_in_every_order() {
    let explore = |setup: &dedup::Setup| (setup.0, dedup::explore(*setup, None));
    assert_kept("dedup ids", dedup::MODELS.iter().map(explore));
}

#[test]
fn keys_keep_their_order_in_every_order_of_steps() {
    let explore = |setup: &ordered::Setup| (setup.0, ordered::explore(*setup, None));
    assert_kept("ordered keys", ordered::MODELS.iter().map(explore));
}

#[test]
fn each_rule_of_ids_and_keys_that_is_switched_off_breaks_its_promise() {
    for (off, check, what) in [
        (Mutation::RepeatAnsweredEarly, Check::J5, "zero times"),
        (Mutation::FailedIdStays, Check::J5, "is answered with"),
        (Mutation::HiddenIdsCount, Check::J5, "is answered with"),
        (Mutation::IdTakesSibling, Check::J5, "twice"),
        (Mutation::WindowEndsAtArrival, Check::J5, "is stored"),
        (Mutation::IdsNotReadAgain, Check::J5, "twice"),
        (Mutation::IdsNotKept, Check::J5, "twice"),
        (Mutation::OrderedTakesWal, Check::J6, "comes before"),
        (Mutation::OrderedTakesSibling, Check::J6, "comes before"),
        (Mutation::FreshBeforeHandover, Check::J6, "comes before"),
        (Mutation::RestoredJobGoesFirst, Check::J6, "comes before"),
        (Mutation::DeadLetterKeepsKey, Check::J6, "never comes"),
        (Mutation::IndexStopsAtWaitingKey, Check::J3, "held back"),
        (Mutation::RunIsSplit, Check::J6, "is done"),
        (Mutation::FollowersStartAnew, Check::J2, "in flight"),
    ] {
        let caught = labs::catch(off);
        report::say(&labs::line(off, caught.as_ref()));
        let is_right = |caught: labs::Caught| caught.check == check && caught.what.contains(what);
        assert!(caught.is_some_and(is_right), "{off}");
    }
}

/// The models are too small to see this: a record that is scheduled forces the keys of all before it into memory.
#[test]
fn a_delayed_record_behind_a_backlog_does_not_make_the_owner_read_it_all() {
    let (mono, wall) = both_clocks(MonoMs(1));
    let clock = Clock {
        mono,
        wall,
        is_trusted: true,
    };
    let hwm = Offset(10_000);
    let indexed_for_a_retry = |has_delayed: bool| {
        let mut table = LeaseTable::new(Offset(0), Nonce(1));
        table.set_policy(Policy {
            ordered: true,
            ..Policy::default()
        });
        table.index(Offset(0), Some(0));
        assert_eq!(table.take(mono, hwm, 1, true), [Run::of(Offset(0))]);
        table.give_back(Offset(0), mono);
        if has_delayed {
            table.schedule(Offset(hwm.0 - 1), WallMs(60_000), clock);
        }
        table.set_crowded(true);
        let mut indexed = 0;
        while table.take(mono, hwm, 1, true).is_empty() {
            let next = table.next_to_index(hwm, 1).expect("the retry comes");
            table.index(next, Some(0));
            indexed += 1;
        }
        indexed
    };
    assert_eq!(indexed_for_a_retry(true), indexed_for_a_retry(false));
}
