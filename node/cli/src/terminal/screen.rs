//! Redraws the terminal in place for `--watch`.
//!
//! Invariants: only changed lines are sent, which keeps slow links usable. Output is clipped to the
//! terminal's size, or lines would overwrite each other. Without a terminal, every poll is printed
//! in full. A poll without a response does not end the watch, since nodes restart and leaders
//! change.

use super::interrupt::Interrupt;
use super::output::{BufferedStdout, TerminalSize};
use crate::error::{CliError, CliResult};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// Refresh interval of `--watch`.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(1_000);

/// The lines currently on the terminal, kept so that only changed lines are redrawn.
#[derive(Debug, Default)]
pub(crate) struct TerminalScreen {
    lines: Vec<String>,
    size: TerminalSize,
}

impl TerminalScreen {
    /// Returns the text and escape sequences that update the terminal to show `text`, clipped to
    /// its size.
    #[must_use]
    pub(crate) fn redraw_sequence(&mut self, text: &str, size: TerminalSize) -> String {
        let lines = size.clip_lines(text);
        let mut sent = String::new();
        // Redraw everything after a resize, since the terminal has reflowed its lines.
        if self.size != size {
            sent.push_str("\x1b[2J");
            self.size = size;
            self.lines.clear();
        }
        for (row, line) in lines.iter().enumerate() {
            if self.lines.get(row) != Some(line) {
                sent.push_str(&format!("\x1b[{};1H\x1b[K{line}", row + 1));
            }
        }
        if self.lines.len() > lines.len() {
            sent.push_str(&format!("\x1b[{};1H\x1b[J", lines.len() + 1));
        }
        if !sent.is_empty() {
            sent.push_str(&format!("\x1b[{};1H", lines.len() + 1));
        }
        self.lines = lines;
        sent
    }
}

/// The last successful poll, shown with the error when a later poll fails.
struct Seen {
    text: String,
    at: Instant,
}

impl Seen {
    fn since(&self, error: &CliError) -> String {
        let ago = self.at.elapsed().as_secs();
        format!(
            "no answer: {}\ntrying again; this was seen {ago} s ago:\n\n{}",
            error.message, self.text
        )
    }
}

/// Polls `look` and displays its result until the user interrupts.
///
/// # Errors
/// If output fails, the first poll fails, or a later poll fails permanently.
pub(crate) async fn poll_and_redraw(
    json: bool,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
    mut look: impl AsyncFnMut() -> CliResult<String>,
) -> CliResult {
    let is_live = !json && std::io::stdout().is_terminal();
    let mut screen = TerminalScreen::default();
    let mut last_success: Option<Seen> = None;

    while let Some(response) = interrupt.unless_interrupted(look()).await {
        // After a first success, a transient error is shown and the watch goes on.
        let (is_fresh, text) = match (response, &last_success) {
            (Ok(text), _) => (true, text),
            (Err(error), Some(last_success)) if error.transient && is_live => {
                (false, last_success.since(&error))
            }
            (Err(error), Some(_)) if error.transient => {
                error.print_to_stderr(json);
                (false, String::new())
            }
            (Err(error), _) => return Err(error),
        };

        if is_live {
            let sequence = screen.redraw_sequence(&text, TerminalSize::of_stdout());
            out.write_unescaped(sequence.as_bytes())?;
        } else if is_fresh {
            out.write_line(&text)?;
        }
        if is_fresh {
            let at = Instant::now();
            last_success = Some(Seen { text, at });
        }

        out.flush()?;
        if interrupt.interruptible_sleep(REFRESH_INTERVAL).await {
            break;
        }
    }

    if !json {
        out.write_line("watching ends here; the cluster goes on by itself")?;
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: TerminalSize = TerminalSize {
        columns: 80,
        rows: 24,
    };

    #[test]
    fn only_what_changed_is_sent() {
        let mut screen = TerminalScreen::default();
        let first = screen.redraw_sequence("one\ntwo\nthree", WINDOW);
        assert!(
            first.contains("one") && first.contains("three"),
            "{first:?}"
        );
        assert_eq!(
            screen.redraw_sequence("one\ntwo\nthree", WINDOW),
            "",
            "nothing changed"
        );
        let second = screen.redraw_sequence("one\n2\nthree", WINDOW);
        assert!(second.contains('2') && !second.contains("one") && !second.contains("three"));
        let shorter = screen.redraw_sequence("one", WINDOW);
        assert!(shorter.contains("\x1b[2;1H\x1b[J"), "{shorter:?}");
        let resized = TerminalSize { rows: 30, ..WINDOW };
        assert!(
            screen.redraw_sequence("one", resized).contains("one"),
            "drawn anew"
        );
    }

    #[test]
    fn what_is_shown_fits_the_window() {
        let text: String = (0..40)
            .map(|n| format!("{n} {}\n", "x".repeat(90)))
            .collect();
        for rows in 1..50 {
            for columns in [1, 40, 80, 200] {
                let lines = TerminalSize { columns, rows }.clip_lines(&text);
                assert!(lines.len() < rows.max(2), "{} of {rows}", lines.len());
                assert!(lines.iter().all(|line| line.chars().count() <= columns));
            }
        }
        let lines = WINDOW.clip_lines(&text);
        assert!(lines[21].starts_with("21 x"), "{lines:?}");
        assert!(lines[22].starts_with("18 more rows"), "{lines:?}");
        let high = TerminalSize { rows: 41, ..WINDOW };
        assert!(high.clip_lines(&text)[39].starts_with("39 x"), "all of it");
        assert_eq!(WINDOW.clip_lines("").len(), 0);
    }
}
