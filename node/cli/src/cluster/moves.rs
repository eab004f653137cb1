//! `narad cluster moves`: the running and the latest finished moves, once, again and again
//! (`--watch`), or until the cluster has come to rest (`--wait`).
//!
//! Invariants: the cluster is at rest only if no move is running or planned in two consecutive
//! polls, so that a pause between two waves of moves does not count.

pub(super) mod format;

use super::args::MovesArgs;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::terminal::screen::{self, REFRESH_INTERVAL};
use format::{history, overview, summarize_running_moves};
use narad_core::moves::bottleneck::Bottleneck;
use narad_text::units;
use narad_wire::client::{FactKind, MoveView, MovesView};
use std::time::{Duration, Instant};

/// Consecutive polls without moves after which the cluster counts as at rest.
const QUIET_LOOKS: u32 = 2;

/// Runs `narad cluster moves`.
///
/// # Errors
/// [`CliError`] of a call or of the output; with `--wait`, when the time is over.
pub(super) async fn run_moves_command(
    session: &CliSession,
    args: MovesArgs,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    if args.wait {
        return wait(session, args.for_seconds, interrupt, out).await;
    }

    let render_moves = async || {
        let view = session.moves().await?;
        Ok(if session.json {
            serde_json::to_string(&view).expect("a view is JSON")
        } else if args.history {
            history(&view)
        } else {
            overview(&view) + &throttle_note(session, &view).await
        })
    };

    if !args.watch {
        return out.write_line(render_moves().await?);
    }
    screen::poll_and_redraw(session.json, interrupt, out, render_moves).await
}

/// Names the throttle if it holds a running move back. The moves are shown even if it cannot be
/// read.
async fn throttle_note(session: &CliSession, view: &MovesView) -> String {
    let is_throttled = |move_view: &MoveView| move_view.bottleneck == Some(Bottleneck::Throttle);
    if !view.moves.iter().any(is_throttled) {
        return String::new();
    }
    let limit = match session.copy_limit(None).await {
        Ok((_, true)) => "is adaptive: copies slow down when producers' latency rises".into(),
        Ok((rate @ 1.., _)) => format!("is {} a node", units::format_rate(rate)),
        _ => return String::new(),
    };
    format!("\n\nthe throttle {limit}; narad cluster throttle changes it")
}

/// Waits until no move runs or is planned, for at most `patience`.
async fn wait(
    session: &CliSession,
    patience: Option<Duration>,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let began = Instant::now();
    let progress = ProgressDisplay::new(session.json);
    let mut quiet_polls = 0;

    let (last_view, last_plan) = loop {
        let view = session.moves().await?;
        let plan = session.plan().await?;
        // Moves that wait for the leader to receive disk reports appear only in the total.
        let planned_moves = plan.steps.len().max(plan.total_steps as usize);
        if view.moves.is_empty() && planned_moves == 0 {
            quiet_polls += 1;
            if quiet_polls >= QUIET_LOOKS {
                break (view, plan);
            }
        } else {
            quiet_polls = 0;
        }

        progress.set_message(summarize_running_moves(&view, planned_moves));
        if patience.is_some_and(|patience| began.elapsed() >= patience) {
            return Err(CliError::new(
                "still_moving",
                format!(
                    "not at rest yet: {}",
                    summarize_running_moves(&view, planned_moves)
                ),
                "narad cluster moves shows what each move waits for",
            ));
        }
        if interrupt.interruptible_sleep(REFRESH_INTERVAL).await {
            return Err(wait_interrupted_error());
        }
    };

    if session.json {
        return out.write_json_line(&last_view);
    }

    out.write_line("nothing moves and nothing is planned")?;
    match last_plan.find(FactKind::Paused) {
        Some(pause) => out.write_line(format_args!("note: {}", pause.text)),
        None => Ok(()),
    }
}

/// The failure of a command whose work goes on in the cluster after ctrl-c.
pub(super) fn wait_interrupted_error() -> CliError {
    CliError::new(
        "interrupted",
        "interrupted; the cluster goes on by itself",
        "narad cluster moves --watch shows the progress",
    )
}
