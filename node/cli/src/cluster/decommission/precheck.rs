//! Asks for confirmation before starting a decommission that is currently blocked.
//!
//! Invariants: scripts are never prompted; any answer but yes changes nothing; all blockers are
//! printed before the drain starts.

use crate::cluster::args::DecommissionArgs;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::ProgressDisplay;
use crate::terminal::question::is_answered_yes;
use narad_wire::client::PlanView;
use std::io::IsTerminal;

/// How to proceed with the decommission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Start the drain.
    Start,
    /// Prompt the user.
    Ask,
    /// Refuse to start the drain.
    Refuse,
}

fn step(blocked: bool, if_possible: bool, yes: bool, person: bool) -> Step {
    match (blocked, if_possible) {
        (false, _) => Step::Start,
        (true, true) => Step::Refuse,
        (true, false) if person && !yes => Step::Ask,
        (true, false) => Step::Start,
    }
}

/// The notes of a plan, without those that repeat one of its blockers.
pub(super) fn notes_beside_blockers(plan: &PlanView) -> Vec<String> {
    // The planner's notes have words of their own for these blockers.
    const SYNONYMS: [(&str, &str); 3] = [
        ("rebalancing is paused", "rebalancing is paused"),
        ("no member is alive", "no other node can take"),
        ("no node has room", "no other node has disk room"),
    ];
    let repeats = |note: &str, blocker: &str| {
        let is_synonym = |(in_note, in_blocker): (&str, &str)| {
            note.contains(in_note) && blocker.contains(in_blocker)
        };
        note == blocker || SYNONYMS.into_iter().any(is_synonym)
    };

    let mut notes = plan.notes.clone();
    notes.retain(|note| !plan.blocked.iter().any(|blocker| repeats(note, blocker)));
    notes
}

/// Prints what blocks the drain. Fails if it should therefore not start.
pub(super) async fn confirm_drain_if_blocked(
    session: &CliSession,
    blocked: &[String],
    args: &DecommissionArgs,
    progress: &ProgressDisplay,
    interrupt: &mut Interrupt,
) -> CliResult {
    let nodes = &args.nodes.join(", ");
    let is_interactive = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    let next = step(
        !blocked.is_empty(),
        args.if_possible,
        args.yes,
        is_interactive,
    );
    if next == Step::Refuse {
        let otherwise = "without --if-possible, the drain starts and waits";
        return Err(not_started(nodes, &blocked.join("; "), otherwise));
    }

    for blocker in blocked {
        progress.print_notice(&format!("the drain is blocked: {blocker}"));
    }
    if next == Step::Start {
        return Ok(());
    }

    progress.print_notice(&format!(
        "drain {nodes}{} anyway? The drain waits while it is blocked [y/N]",
        session.in_context
    ));
    match is_answered_yes(interrupt).await {
        true => Ok(()),
        false => Err(not_started(
            nodes,
            "it was not confirmed",
            "--yes starts it without asking",
        )),
    }
}

fn not_started(nodes: &str, why: &str, otherwise: &str) -> CliError {
    CliError::new(
        "blocked",
        format!("the drain of {nodes} is not started: {why}"),
        format!("first remove what blocks it; {otherwise}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::NodeId;
    use narad_core::planner::{NodeRemovalObstacle as Obstacle, PlanNote};

    #[test]
    fn only_a_person_is_asked_and_only_about_what_cannot_end() {
        for (if_possible, yes, person) in [(false, false, true), (true, false, false)] {
            assert_eq!(step(false, if_possible, yes, person), Step::Start);
        }
        assert_eq!(step(true, false, false, true), Step::Ask);
        assert_eq!(step(true, false, true, true), Step::Start);
        // A script goes on as ever, unless it says that it does not want to.
        assert_eq!(step(true, false, false, false), Step::Start);
        assert_eq!(step(true, true, false, false), Step::Refuse);
        assert_eq!(step(true, true, false, true), Step::Refuse);
    }

    #[test]
    fn what_is_not_started_says_why_and_how_else() {
        let why = "n1 is dead: start it again";
        let error = not_started("n1", why, "--yes starts it without asking");
        assert!(error.message.contains("not started"), "{error}");
        assert!(error.message.contains("start it again"), "{error}");
        assert!(error.hint.contains("--yes"), "{}", error.hint);
    }

    #[test]
    fn a_note_is_left_out_only_if_a_blocker_says_the_same() {
        let node = NodeId("n1".into());
        let no_room = (
            PlanNote::NoRoom {
                node: node.clone(),
                partitions: 1,
                largest: 9,
                roomiest: None,
            },
            Obstacle::NoRoom {
                partitions: 1,
                largest: 9,
                roomiest: None,
            },
        );

        for (note, obstacle) in [
            (PlanNote::Paused, Obstacle::Paused),
            (PlanNote::NoReceiver, Obstacle::NoReceiver),
            no_room,
        ] {
            let blocker = obstacle.sentence_about(&node);
            let mut plan = PlanView {
                notes: vec![note.to_string(), blocker.clone(), "other".into()],
                ..PlanView::default()
            };
            assert_eq!(notes_beside_blockers(&plan), plan.notes);

            plan.blocked.push(blocker);
            assert_eq!(notes_beside_blockers(&plan), ["other"]);
        }
    }

    #[test]
    fn blockers_are_sentences_that_begin_with_their_node() {
        let waiting = Obstacle::WaitingFor {
            node: NodeId("n2".into()),
            records: 854,
        };
        let quorum = Obstacle::Quorum {
            alive: 1,
            needed: 2,
        };

        for (obstacle, start) in [
            (Obstacle::Dead, "n1 is dead"),
            (Obstacle::NoReceiver, "n1 cannot leave while no other node"),
            (
                waiting,
                "n1 cannot leave while 854 accepted records wait for n2",
            ),
            (
                quorum,
                "n1 cannot leave, because 1 living voter would be left",
            ),
        ] {
            let sentence = obstacle.sentence_about(&NodeId("n1".into()));
            assert!(sentence.starts_with(start), "{sentence}");
        }
    }
}
