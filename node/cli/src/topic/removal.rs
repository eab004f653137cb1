//! `narad topic delete` and `narad topic detach`: each first prints the affected topics.
//!
//! A dry run and a real run request the same preview and print the same notes.

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::schedule;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{ProgressDisplay, print_result};
use crate::terminal::question::require_yes;
use narad_core::plural::count_with_noun;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::view::TouchView;
use serde_json::json;
use std::io::{IsTerminal, Write};
use std::time::Duration;

/// Timeout for the preview before a real run. A node waits one second for an unresponsive owner.
const PREVIEW_PATIENCE: Duration = Duration::from_secs(5);
/// Most notes printed about affected topics. That covers all children of a topic, but perhaps not
/// all sources of a dead-letter topic.
const NOTES_MAX: usize = 128;

/// The arguments of `narad topic delete` and `narad topic detach`.
#[derive(Debug, clap::Args)]
pub struct TopicRemovalArgs {
    /// The topic
    name: String,
    /// Only say what would be affected. With --json, the affected topics are in touches
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The arguments of `narad topic delete`.
#[derive(Debug, clap::Args)]
pub struct TopicDeleteArgs {
    #[command(flatten)]
    pub(super) removal: TopicRemovalArgs,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
}

/// Fails unless the user agrees to lose the unfinished jobs that the preview has just named.
async fn confirm_delete(session: &CliSession, name: &str, interrupt: &mut Interrupt) -> CliResult {
    let _ = write!(
        std::io::stderr(),
        "narad: delete {name}{}, and lose the jobs that are unfinished? [y/N] ",
        session.in_context
    );

    require_yes(interrupt, "nothing was deleted").await
}

pub(super) async fn run_topic_delete_command(
    session: &CliSession,
    args: &TopicDeleteArgs,
    interrupt: &mut Interrupt,
) -> CliResult {
    let TopicRemovalArgs { name, dry_run } = &args.removal;
    let touches = announce(session, &args.removal, session.preview_delete(name)).await?;
    let schedules = schedule::names_in_topic(session, name).await;

    let may_lose_jobs = touches
        .as_ref()
        .is_none_or(|touches| touches.iter().any(TouchView::may_lose_jobs));
    // A script that captures the notes would wait for the answer to a question that nobody sees.
    let is_at_terminal = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    if !dry_run {
        if may_lose_jobs && is_at_terminal && !args.yes {
            confirm_delete(session, name, interrupt).await?;
        }
        session.delete_topic(name).await?;
    }

    let is = if *dry_run { "would be" } else { "is" };
    let with_schedules = match schedules.is_empty() {
        true => String::new(),
        false => format!(", with its schedules: {}", schedules.join(", ")),
    };
    print_result(
        session.json,
        &json!({"deleted": name, "dry_run": dry_run, "touches": touches, "schedules": schedules}),
        format_args!("topic {name} {is} deleted{with_schedules}"),
    )
}

pub(super) async fn run_topic_detach_command(
    session: &CliSession,
    args: &TopicRemovalArgs,
) -> CliResult {
    let TopicRemovalArgs { name, dry_run } = args;
    let touches = announce(session, args, session.preview_detach(name)).await?;
    if !dry_run {
        session.detach_child(name).await?;
    }
    let is = if *dry_run { "would be" } else { "is" };
    print_result(
        session.json,
        &json!({"detached": name, "dry_run": dry_run, "touches": touches}),
        format_args!("topic {name} {is} detached and keeps what it has received"),
    )
}

/// Prints the affected topics. If the preview is unavailable, a real run continues with `None`.
async fn announce(
    session: &CliSession,
    args: &TopicRemovalArgs,
    preview: impl Future<Output = Result<Vec<TouchView>, WireError>>,
) -> CliResult<Option<Vec<TouchView>>> {
    let response = if args.dry_run {
        preview.await
    } else {
        let response = tokio::time::timeout(PREVIEW_PATIENCE, preview).await;
        response.unwrap_or_else(|_| Err(WireError::timeout(PREVIEW_PATIENCE)))
    };

    match response {
        Ok(touches) => {
            print_side_effects(session, &touches);
            Ok(Some(touches))
        }
        Err(error) if args.dry_run || is_refusal(&error) => Err(error.into()),
        Err(error) => {
            if !session.json {
                stderr_line!("narad: what else this touches is not known: {error}");
            }
            Ok(None)
        }
    }
}

/// Whether an error of the preview would also fail the real delete or detach.
fn is_refusal(error: &WireError) -> bool {
    use ErrorCode::{Invalid, Refused, UnknownTopic};
    matches!(error.code(), Some(Invalid | Refused | UnknownTopic))
}

/// Prints the notes on standard error. With `--json` they are a part of the result instead.
pub(super) fn print_side_effects(session: &CliSession, touches: &[TouchView]) {
    if session.json {
        return;
    }
    let progress = ProgressDisplay::new(false);
    for touch in touches.iter().take(NOTES_MAX) {
        progress.print_notice(&touch.note);
    }
    if let more @ 1.. = touches.len().saturating_sub(NOTES_MAX) {
        progress.print_notice(&format!(
            "and {}; --json lists all",
            count_with_noun(more, "more topic", "more topics")
        ));
    }
}
