//! Purge, pause and the deletion of acked records, in their models.

use narad_sim::check::Check;
use narad_sim::mutation::Mutation;
use narad_sim::search::Found;
use narad_sim::{deleting, labs, orders, report};
use std::fmt::Debug;

fn assert_kept<Step: Debug>(name: &str, found: Found<Step>) {
    match found {
        Ok(states) => report::say(&format!("{name}: {states} states")),
        Err((violation, steps)) => panic!("{name}: {violation} after {steps:?}"),
    }
}

#[test]
fn purge_and_pause_keep_their_promises_in_every_order() {
    for setup in orders::MODELS {
        assert_kept(setup.0, orders::explore(*setup, None));
    }
}

#[test]
fn only_what_is_acked_and_fed_is_deleted_in_every_order() {
    for setup in deleting::MODELS {
        assert_kept(setup.0, deleting::explore(*setup, None));
    }
}

#[test]
fn an_attach_and_each_setting_need_the_barrier_and_the_end_before_it() {
    for off in [
        Mutation::DeletionWithoutBarrier,
        Mutation::EndReadAfterBarrier,
    ] {
        for (name, what) in [
            ("children", "a child lacks"),
            ("delete_acked", "keeps its records"),
            ("feed_only", "without an ack"),
        ] {
            let setup = deleting::MODELS.iter().find(|setup| setup.0 == name);
            let (found, steps) = deleting::explore(*setup.unwrap(), Some(off)).expect_err(name);
            assert!(found.what.contains(what), "{off}: {found} after {steps:?}");
        }
    }
}

#[test]
fn each_rule_of_orders_and_deletion_that_is_switched_off_breaks_its_promise() {
    use Mutation::*;
    for (off, check, what) in [
        (PurgeSkipsWals, Check::Purge, "outlives"),
        (PurgeMissesReroute, Check::Purge, "outlives"),
        (PurgeKeepsOwners, Check::Purge, "outlives"),
        (PurgeToPresentEnd, Check::Purge, "came later"),
        (PurgeInAnyEpoch, Check::Purge, "came later"),
        (PurgeBeforeHandover, Check::Purge, "outlives"),
        (PurgeAfterHandover, Check::Purge, "outlives"),
        (PurgeNotSaved, Check::Purge, "outlives"),
        (PurgeBeforeSalvage, Check::Purge, "outlives"),
        (PurgeWithoutCheckpoint, Check::Purge, "outlives"),
        (PauseBeforeHandover, Check::Pause, "is delivered"),
        (PauseSkipsReads, Check::Pause, "is delivered"),
        (DeletionWithoutBarrier, Check::Deletion, "keeps its records"),
        (EndReadAfterBarrier, Check::Deletion, "a child lacks"),
        (DeletionIgnoresChildren, Check::Deletion, "a child lacks"),
        (DeletionIgnoresAcks, Check::Deletion, "without an ack"),
    ] {
        let caught = labs::catch(off);
        report::say(&labs::line(off, caught.as_ref()));
        let is_right = |caught: labs::Caught| caught.check == check && caught.what.contains(what);
        assert!(caught.is_some_and(is_right), "{off}");
    }
}
