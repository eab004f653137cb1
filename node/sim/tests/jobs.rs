//! J1 to J4 in the models of delivery state and of due times, and with more waiting records than a partition has leases.

use narad_core::defaults::LEASES_MAX;
use narad_core::leases::Settle;
use narad_sim::check::Check;
use narad_sim::jobs::{MODELS, Model, Step, Way, explore};
use narad_sim::mutation::Mutation;
use narad_sim::{due, labs, report};

#[test]
fn delivery_state_keeps_its_promises_in_every_order() {
    for bounds in MODELS {
        match explore(*bounds, None) {
            Ok(states) => report::say(&format!("jobs, {}: {states} states", bounds.0)),
            Err((violation, steps)) => panic!("{}: {violation} after {steps:?}", bounds.0),
        }
    }
}

#[test]
fn more_waiting_records_than_leases_hold_nothing_back_through_a_stop_and_two_moves() {
    let waiting = LEASES_MAX + 1;
    let mut model = Model::new(waiting as u32 + 1, &[], None);
    let nack = Step::Settle(0, 0, Settle::Nack { delay_ms: 60_000 });
    let a_move = [vec![Step::Flip], vec![Step::Ask(Way::Ok); waiting]].concat();
    let delays = [Step::Deliver(0), nack].repeat(waiting);
    for steps in [
        delays,
        vec![Step::Stop],
        a_move.clone(),
        a_move,
        vec![Step::Deliver(0)],
    ] {
        steps.into_iter().for_each(|step| model.take(step).unwrap());
        model.audit().unwrap();
    }
}

fn explore_due_times(setups: &[due::Setup]) {
    let mut broken = Vec::new();
    for setup in setups {
        match due::explore(*setup, None) {
            Ok(states) => report::say(&format!("due times, {}: {states} states", setup.0)),
            Err((found, steps)) => broken.push(format!("{}: {found} after {steps:?}", setup.0)),
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn due_times_keep_their_promises_in_every_order() {
    explore_due_times(due::MODELS);
}

#[test]
fn a_clock_that_was_far_off_leaves_no_record_late() {
    use due::Bound::*;
    explore_due_times(&[
        (
            "a leap",
            &[(Leaps, 1), (Consumes, 1), (Restarts, 1)],
            due::TICK_MS,
        ),
        (
            "a setback",
            &[(Setbacks, 1), (Appends, 1), (Flips, 1)],
            due::TICK_MS,
        ),
    ]);
}

#[test]
fn each_rule_of_due_times_that_is_switched_off_breaks_its_promise() {
    for (off, check) in [
        (Mutation::DueOnlyInTable, Check::J4),
        (Mutation::DoubtedClockReleases, Check::J4),
        (Mutation::SalvageLosesDueTime, Check::J4),
        (Mutation::ChildLosesDueTime, Check::J4),
        (Mutation::ScheduledIsDone, Check::J1),
        (Mutation::NotDueWaitsAsRetry, Check::J3),
        (Mutation::TableIgnoresClock, Check::J3),
    ] {
        let caught = labs::catch(off);
        report::say(&labs::line(off, caught.as_ref()));
        assert_eq!(caught.map(|caught| caught.check), Some(check), "{off}");
    }
}
