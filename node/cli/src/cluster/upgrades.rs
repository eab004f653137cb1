//! `narad cluster can-stop` and `narad cluster finalize-upgrade`.

use super::args::CanStopArgs;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay, print_result};
use crate::terminal::question::require_yes;
use crate::terminal::screen::REFRESH_INTERVAL;
use narad_core::release::Release;
use narad_wire::client::{CanStopView, MembersView};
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
        require_yes(interrupt, "the upgrade is not finalised").await?;
    }

    let release = session.finalize_upgrade().await?;
    print_result(
        session.json,
        &json!({ "oldest_release": release }),
        format_args!("the upgrade is finalised: nodes need release {release} or later"),
    )
}

/// Runs a request that needs the release `needed`, and says so if it has finalised the upgrade.
pub(crate) async fn noting_finalization<T>(
    session: &CliSession,
    needed: Option<Release>,
    request: impl Future<Output = T>,
) -> T {
    let Some(needed) = needed.filter(|needed| *needed > Release::BEFORE_FINALIZATION) else {
        return request.await;
    };
    let is_open = |view: &MembersView| Release::of_version(&view.oldest_release) < needed;

    let was_open = session.members().await.as_ref().is_ok_and(is_open);
    let outcome = request.await;
    if was_open
        && let Ok(view) = session.members().await
        && !is_open(&view)
    {
        ProgressDisplay::new(session.json).print_notice(&describe_finalization(&view));
    }
    outcome
}

/// A cluster that never ran an earlier release has had no upgrade to speak of.
fn describe_finalization(view: &MembersView) -> String {
    let oldest = Release::of_version(&view.oldest_release);
    let first = newest_release(view).map_or(Release::UNKNOWN, |newest| first_release(view, newest));

    match first < oldest {
        true => {
            format!("this has finalised the upgrade to {oldest}: nodes need that release or later")
        }
        false => format!("this has finalised the formats: nodes need release {oldest} or later"),
    }
}

fn newest_release(view: &MembersView) -> Option<Release> {
    let versions = view.members.iter().map(|member| &member.version);
    versions.map(|version| Release::of_version(version)).max()
}

/// The oldest release that has run on any member's data directory, as far as they have reported it.
fn first_release(view: &MembersView, newest: Release) -> Release {
    let firsts = view.members.iter().filter_map(|member| {
        let is_current = Release::of_version(&member.version) == newest;
        match member.first_release.as_str() {
            "" if is_current => None,
            "" => Some(Release::UNKNOWN),
            reported => Some(Release::of_version(reported)),
        }
    });
    firsts.min().unwrap_or(Release::UNKNOWN)
}

/// The line of `narad cluster members` that says how far nodes can go back.
pub(super) fn describe_way_back(view: &MembersView) -> Option<String> {
    let oldest = Release::of_version(&view.oldest_release);
    // If no new node has registered, the old ones know best how far they can go back.
    let newest = newest_release(view).filter(|newest| !newest.is_too_old())?;
    if newest <= oldest {
        return Some(format!("finalised: nodes need release {oldest} or later"));
    }

    let way_back = oldest
        .max(first_release(view, newest))
        .max(Release::OLDEST_PEER);
    let waiting = view.awaits_finalization.join(", ");
    if way_back >= newest {
        // There is nothing to go back to, so this matters only if a request would be refused.
        let is_manual = view.members.iter().any(|member| member.finalizes_manually);
        return (is_manual && !waiting.is_empty())
            .then(|| format!("these features wait for narad cluster finalize-upgrade: {waiting}"));
    }

    let mut line = format!(
        "not finalised: nodes can go back to release {way_back} until narad cluster finalize-upgrade"
    );
    if !waiting.is_empty() {
        line += &format!("; these features wait for that: {waiting}");
    }
    Some(line)
}

/// The line of `narad cluster members` that names the nodes at which no request finalises.
pub(super) fn describe_manual_nodes(view: &MembersView) -> Option<String> {
    let manual = view
        .members
        .iter()
        .filter(|member| member.finalizes_manually);
    let ids = Vec::from_iter(manual.map(|member| member.id.as_str()));

    match ids.len() {
        0 => None,
        count if count == view.members.len() => {
            Some("NARAD_FINALIZE is manual on all nodes".into())
        }
        _ => Some(format!(
            "NARAD_FINALIZE is known to be manual only on {}; a request to another node may finalise",
            ids.join(", ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::view::MemberView;

    /// Each member is its version and its first release.
    fn view(oldest_release: &str, members: &[(&str, &str)]) -> MembersView {
        let mut view = MembersView::default();
        view.oldest_release = oldest_release.into();
        for (version, first_release) in members {
            let mut member = MemberView::default();
            member.version = (*version).into();
            member.first_release = (*first_release).into();
            view.members.push(member);
        }
        view
    }

    fn way_back(members: &[(&str, &str)]) -> Option<String> {
        describe_way_back(&view("0.19.0", members))
    }

    #[test]
    fn only_a_cluster_that_ran_an_earlier_release_is_told_of_an_upgrade() {
        for (first_release, is_upgrade) in [("0.0.0", true), ("0.21.0", false)] {
            let notice = describe_finalization(&view("0.20.0", &[("0.21.0", first_release)]));
            assert_eq!(notice.contains("upgrade"), is_upgrade, "{notice}");
        }
    }

    #[test]
    fn a_new_cluster_offers_no_way_back_even_if_a_member_is_silent() {
        assert_eq!(way_back(&[("0.21.0", "0.21.0"), ("0.21.0", "")]), None);
    }

    #[test]
    fn the_way_back_leads_as_far_as_any_member_has_come_from() {
        for (other, release) in [
            (("0.22.0", "0.0.0"), "0.21.0"),
            (("0.21.0", ""), "0.21.0"),
            (("0.22.0", "0.21.0"), "0.21.0"),
            (("0.21.0", "0.21.0"), "0.21.0"),
        ] {
            let line = way_back(&[("0.22.0", "0.22.0"), other]).unwrap();
            assert!(
                line.contains(&format!("back to release {release}")),
                "{line}"
            );
        }
    }
}
