//! `narad cluster can-stop` and `narad cluster finalize-upgrade`.

use super::args::CanStopArgs;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay, print_result};
use crate::terminal::question::is_answered_yes;
use crate::terminal::screen::REFRESH_INTERVAL;
use narad_core::release::Release;
use narad_wire::client::{CanStopView, FullMembersView};
use serde_json::json;
use std::io::IsTerminal;
use std::time::Instant;

pub(super) async fn run_can_stop_command(
    session: &CliSession,
    args: &CanStopArgs,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let view = ask_until_settled(session, args, interrupt).await?;

    if session.json {
        out.write_json_line(&view)?;
    } else if view.can_stop {
        if let Some(warning) = &view.warning {
            stderr_line!("narad: warning: {warning}");
        }
        out.write_line(format_args!("{} may be stopped", view.id))?;
    }
    out.flush()?;

    if view.can_stop {
        return Ok(());
    }
    let hint = match args.wait {
        true => "narad cluster members and narad cluster moves show more",
        false => "--wait waits until it may; narad cluster members shows more",
    };
    Err(CliError::new("cannotStop", view.describe_refusal(), hint))
}

/// Asks once, or with `--wait` until the answer is yes or the time is over.
async fn ask_until_settled(
    session: &CliSession,
    args: &CanStopArgs,
    interrupt: &mut Interrupt,
) -> CliResult<CanStopView> {
    let began = Instant::now();
    let progress = ProgressDisplay::new(session.json);
    let mut last_notice = String::new();

    loop {
        let outcome = session.can_stop(&args.node).await;
        let is_time_over = args.for_seconds.is_some_and(|time| began.elapsed() >= time);
        let may_wait = args.wait && !is_time_over;

        // The node that is asked may be the one that restarts.
        let notice = match outcome {
            Ok(view) if may_wait && !view.can_stop => view.describe_refusal(),
            Err(error) if may_wait && error.is_transient() => error.to_string(),
            outcome => return Ok(outcome?),
        };
        if notice != last_notice {
            progress.print_notice(&format!("waiting: {notice}"));
            last_notice = notice;
        }

        if interrupt.interruptible_sleep(REFRESH_INTERVAL).await {
            return Err(CliError::interrupted(&last_notice, "run it again"));
        }
    }
}

pub(super) async fn run_finalize_command(
    session: &CliSession,
    is_confirmed: bool,
    interrupt: &mut Interrupt,
) -> CliResult {
    if !is_confirmed && std::io::stdin().is_terminal() {
        ProgressDisplay::new(session.json).print_notice(&format!(
            "finalise the upgrade{}? No node can go back to an earlier release afterwards [y/N]",
            session.in_context
        ));
        if !is_answered_yes(interrupt).await {
            let message = "the upgrade is not finalised";
            return Err(CliError::new("declined", message, "answer y, or use --yes"));
        }
    }

    let release = session.finalize_upgrade().await?;
    print_result(
        session.json,
        &json!({ "oldest_release": release }),
        format_args!("the upgrade is finalised: nodes need release {release} or later"),
    )
}

/// The line of `narad cluster members` that says how far nodes can go back.
pub(super) fn describe_way_back(view: &FullMembersView) -> Option<String> {
    // An older node does not report it.
    if view.oldest_release.is_empty() {
        return None;
    }

    let oldest = Release::of_version(&view.oldest_release);
    let versions = view.members.iter().map(|member| &member.version);
    let newest = versions.map(|version| Release::of_version(version)).max()?;
    if newest <= oldest {
        return Some(format!("finalised: nodes need release {oldest} or later"));
    }

    let mut line = format!(
        "not finalised: nodes can go back to release {oldest} until narad cluster finalize-upgrade"
    );
    if !view.awaits_finalization.is_empty() {
        line += "; these features wait for that: ";
        line += &view.awaits_finalization.join(", ");
    }
    Some(line)
}
