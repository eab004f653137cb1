//! Reads the user's answer to a question.

use super::interrupt::Interrupt;
use crate::error::{CliError, CliResult};

/// Fails unless the user answers yes. `refusal` says what was therefore not done.
pub(crate) async fn require_yes(interrupt: &mut Interrupt, refusal: &str) -> CliResult {
    match is_answered_yes(interrupt).await {
        true => Ok(()),
        false => Err(CliError::new("declined", refusal, "answer y, or use --yes")),
    }
}

/// Whether the user answers yes. The end of the input and a signal count as no.
pub(crate) async fn is_answered_yes(interrupt: &mut Interrupt) -> bool {
    // The read blocks, and on this thread it would delay signals.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(read_yes()));

    interrupt.unless_interrupted(answer).await == Some(Ok(true))
}

/// Blocks until standard input has a line, and returns whether that is a yes.
pub fn read_yes() -> bool {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).is_ok() && is_yes(&line)
}

fn is_yes(line: &str) -> bool {
    matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_yes_counts() {
        assert!(["y\n", " YES "].into_iter().all(is_yes));
        assert!(!["", "\n", "n", "yes?"].into_iter().any(is_yes));
    }
}
