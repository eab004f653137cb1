//! Asks for confirmation before starting a decommission that is currently blocked.
//!
//! Invariants: scripts are never prompted; any answer but yes changes nothing; all blockers are
//! printed before the drain starts.

use crate::cluster::args::DecommissionArgs;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::ProgressDisplay;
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
    blocked: &[String],
    args: &DecommissionArgs,
    progress: &ProgressDisplay,
    interrupt: &mut Interrupt,
) -> CliResult {
    for blocker in blocked {
        progress.print_notice(&format!("will not end as things are: {blocker}"));
    }

    let node = &args.nodes.join(", ");
    let stays = if args.nodes.len() == 1 {
        "stays"
    } else {
        "may stay"
    };
    let is_interactive = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    match step(
        !blocked.is_empty(),
        args.if_possible,
        args.yes,
        is_interactive,
    ) {
        Step::Start => Ok(()),
        Step::Refuse => Err(not_started(
            node,
            blocked,
            "without --if-possible it is started and waits",
        )),
        Step::Ask => {
            progress.print_notice(&format!(
                "start it all the same? {node} {stays} until that is over [y/N]"
            ));
            match interrupt.unless_interrupted(answer()).await {
                Some(line) if is_yes(&line) => Ok(()),
                _ => Err(not_started(node, blocked, "--yes starts it without asking")),
            }
        }
    }
}

fn not_started(node: &str, blocked: &[String], otherwise: &str) -> CliError {
    CliError::new(
        "blocked",
        format!(
            "the decommission of {node} is not started, because it would not end: {}",
            blocked.join("; ")
        ),
        format!("do something about that first; {otherwise}"),
    )
}

/// Reads the user's reply on another thread, so that the blocking read does not delay signals.
async fn answer() -> String {
    let (tell, told) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut line = String::new();
        // End of input counts as "no".
        let _ = std::io::stdin().read_line(&mut line);
        let _ = tell.send(line);
    });
    told.await.unwrap_or_default()
}

fn is_yes(line: &str) -> bool {
    matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn only_yes_is_yes() {
        assert!(is_yes("y\n") && is_yes(" YES "));
        for no in ["", "\n", "n", "yess", "no"] {
            assert!(!is_yes(no), "{no:?}");
        }
    }

    #[test]
    fn what_is_not_started_says_why_and_how_else() {
        let why = ["n1 dead: start it again".to_owned()];
        let error = not_started("n1", &why, "--yes starts it without asking");
        assert!(error.message.contains("not started"), "{error}");
        assert!(error.message.contains("start it again"), "{error}");
        assert!(error.hint.contains("--yes"), "{}", error.hint);
    }
}
