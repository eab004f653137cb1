//! J1 to J3 in the models of delivery state, and with more waiting records than a partition has leases.

use narad_core::defaults::LEASES_MAX;
use narad_core::leases::Settle;
use narad_sim::jobs::{MODELS, Model, Step, Way, explore};
use narad_sim::report;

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
