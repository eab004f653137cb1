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
    use narad_core::planner::NodeRemovalObstacle as Obstacle;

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
