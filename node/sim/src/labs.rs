//! Where each mutation is looked for: in a model of the move, in a model of a feature, or in the
//! scenarios.
//!
//! Invariants: the same place without the mutation breaks nothing.

use crate::check::Violation;
use crate::explore::{Limits, explore};
use crate::mutation::Mutation;
use crate::search::Suite;
use crate::{dedup, deleting, due, jobs, models, ordered, orders, scenarios};

/// The features that have models of their own.
pub const SUITES: &[Suite] = &[
    jobs::SUITE,
    due::SUITE,
    dedup::SUITE,
    crate::until_done::SUITE,
    crate::takeover::SUITE,
    crate::verdicts::SUITE,
    ordered::SUITE,
    orders::SUITE,
    deleting::SUITE,
    crate::compacting::SUITE,
    crate::retaining::SUITE,
    crate::waking::SUITE,
    crate::rate::SUITE,
];

/// The broken promise, where it was found, and the number of actions that lead there.
type Caught = (Violation, String, usize);

fn in_moves(mutation: Mutation) -> Option<Caught> {
    use Mutation::*;
    let (setup, states) = match mutation {
        FlipWithoutHandoffId | ResumeOnTtl | NoSettle | ReclaimOnLocalView | ForgetFreeze | R5 => {
            (models::complete(1, 1), 600_000)
        }
        CursorsStay | CursorsBeginAgain => (models::fed_complete(0, 1), 200_000),
        _ => return in_scenarios(mutation),
    };
    let setup = setup.without(mutation);
    let found = explore(&setup, Limits { states, sample: 16 });
    let (violation, actions) = found.failure?;
    let place = format!("model {}, {} states", setup.name, found.states);
    Some((violation, place, actions.len()))
}

fn in_scenarios(mutation: Mutation) -> Option<Caught> {
    let mut about = scenarios::ALL
        .iter()
        .filter(|scenario| scenario.about.contains(&mutation));
    about.find_map(|scenario| {
        let (violation, actions) = scenarios::play(scenario, Some(mutation));
        Some((violation?, format!("scenario: {}", scenario.name), actions))
    })
}

/// Every model of a feature that needs the rule has to break the promise that it names.
fn find(mutation: Mutation) -> Result<Caught, String> {
    let mut caught = None;
    for suite in SUITES {
        for (_, name, check, words) in suite.rules.iter().filter(|rule| rule.0 == mutation) {
            let model = suite.models.iter().find(|model| model.0 == *name);
            let (_, bounds, explore) = model.expect("a rule names a model of its suite");
            let place = format!("{}, {name}", suite.name);
            match explore(bounds, Some(mutation)) {
                Err((found, steps)) if found.check == *check && found.message.contains(words) => {
                    caught = Some((found, place, steps.len()));
                }
                other => return Err(format!("as {check:?} '{words}' in {place}: {other:?}")),
            }
        }
    }
    caught
        .or_else(|| in_moves(mutation))
        .ok_or_else(|| "by any check".into())
}

/// Switches a rule off. Returns whether that was noticed, and its line of the table.
pub fn catch(mutation: Mutation) -> (bool, String) {
    let rule = mutation.text();
    match find(mutation) {
        Ok((Violation { check, message }, place, actions)) => {
            let check = format!("{check:?}");
            let how = format!("{check:<9} {place:<60.60} {actions:>3} actions  {message:.90}");
            (true, format!("{rule:<66} {how}"))
        }
        Err(how) => (false, format!("{rule:<66} NOT CAUGHT {how}")),
    }
}
