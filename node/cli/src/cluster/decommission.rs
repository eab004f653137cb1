//! `narad cluster decommission`: starts, cancels, previews or waits for the drain and removal of a
//! node.
//!
//! Invariants: the planned moves, their estimated duration and any blockers are printed before the
//! drain starts.

mod departure;
mod draining;
mod precheck;
mod time_left;

use super::args::DecommissionArgs;
use super::plan::{format_move_plan, format_plan_with_totals, format_totals, totals};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use departure::{check_decommissioned, print_already_removed, print_node_removed};
use narad_text::units;
use narad_wire::client::{FullMovesView, MembersView, PlanView};
use narad_wire::error::WireError;
use std::time::Instant;

/// Runs `narad cluster decommission`.
///
/// # Errors
/// [`CliError`] of a call or of the output; with `--wait`, what blocks the removal.
pub(super) async fn run_decommission_command(
    session: &CliSession,
    args: DecommissionArgs,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let node = &args.node;
    let progress = ProgressDisplay::new(session.json);
    if !args.cancel {
        // A dry run comes first, so that blockers are reported before the drain starts.
        let dry_run = true;
        let preview = match session.decommission(node, args.cancel, dry_run).await {
            // A node that has left already counts as success, so the command can be repeated.
            Err(error) if !args.dry_run => {
                check_decommissioned(node, error)?;
                return print_already_removed(session, node, out).await;
            }
            preview => preview?,
        };

        let (limit, since_move_id) = session.copy_limit_since().await?;
        let moves = session.full_moves().await?;
        let (estimate, estimated_ms) = estimate(&preview, &moves, limit, since_move_id);

        if args.dry_run {
            if session.json {
                let mut plan = serde_json::json!(preview);
                plan["estimated_ms"] = estimated_ms.into();
                return out.write_json_line(&plan);
            }
            out.write_line(format_plan_with_totals(&preview, &estimate))?;
            for blocker in &preview.blocked {
                out.write_line(format_args!("will not end as things are: {blocker}"))?;
            }
            return Ok(());
        }

        for note in &preview.notes {
            progress.print_notice(note);
        }
        progress.print_notice(&estimate);
        precheck::confirm_drain_if_blocked(node, &preview.blocked, &args, &progress, interrupt)
            .await?;
    }

    let dry_run = false;
    let plan = match session.decommission(node, args.cancel, dry_run).await {
        Err(error) if error.outcome_unknown() => found_out(session, &args, error).await?,
        // An empty node may leave between two requests.
        Err(error) if !args.cancel => {
            check_decommissioned(node, error)?;
            return print_already_removed(session, node, out).await;
        }
        plan => plan?,
    };

    if args.wait {
        return wait(session, node, interrupt, out).await;
    }
    if session.json {
        return out.write_json_line(&plan);
    }
    if args.cancel {
        return out.write_line(format_args!("{node} stays: it is not draining any more"));
    }
    out.write_line(format_args!(
        "{node} is draining; narad cluster decommission {node} --wait shows how far it is"
    ))?;
    out.write_line(format_move_plan(&plan))
}

/// After a lost response, checks the cluster's state to see whether the command took effect. The
/// command is not retried, since another operator may have reversed it meanwhile.
async fn found_out(
    session: &CliSession,
    args: &DecommissionArgs,
    lost: WireError,
) -> Result<PlanView, CliError> {
    if !was_carried_out(&session.members().await?, args) {
        return Err(lost.into());
    }
    Ok(PlanView {
        notes: vec![format!("done, although its answer was lost: {lost}")],
        ..PlanView::default()
    })
}

/// Whether the member list shows that the command took effect.
fn was_carried_out(view: &MembersView, args: &DecommissionArgs) -> bool {
    let member = view.members.iter().find(|member| member.id == args.node);
    match member {
        Some(member) => !view.local && member.draining != args.cancel,
        // With --wait, the wait loop verifies that the node has left.
        None => args.wait,
    }
}

/// How much has to move, and how long that takes, as text and in ms. The pace is that of the moves
/// after `since_move_id`, which ran under the present `limit` of a node (0: none).
fn estimate(
    plan: &PlanView,
    moves: &FullMovesView,
    limit: u64,
    since_move_id: u64,
) -> (String, Option<u64>) {
    let text = format_totals(plan);
    let (_, bytes, is_whole) = totals(plan);

    let all_moves = moves.moves.iter().chain(&moves.finished);
    let comparable_moves =
        all_moves.filter(|view| view.move_id > since_move_id && view.bytes_per_s > 0);
    let mut paces: Vec<u64> = comparable_moves.map(|view| view.bytes_per_s).collect();
    paces.sort_unstable();
    // The median pace counts unless the limit is lower. Without all sizes there is no estimate.
    let (pace, pace_source) = match paces.get(paces.len() / 2) {
        _ if bytes == 0 && is_whole => return (text, Some(0)),
        Some(&median_pace) if is_whole && (limit == 0 || median_pace <= limit) => {
            (median_pace, "of the latest moves")
        }
        _ if is_whole && limit > 0 => (limit, "that copies are limited to"),
        _ => return (text + "; the time that this takes is not known yet", None),
    };

    let ms = u128::from(bytes) * 1_000 / u128::from(pace);
    let ms = u64::try_from(ms.max(1)).unwrap_or(u64::MAX);
    let text = format!(
        "{text}; about {} one after the other, at the {} {pace_source}",
        units::format_millis(ms),
        units::format_rate(pace)
    );
    (text, Some(ms))
}

async fn wait(
    session: &CliSession,
    node: &str,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let progress = ProgressDisplay::new(session.json);
    let began = Instant::now();
    let damaged = draining::wait_until_node_removed(session, node, interrupt, &progress).await?;
    let took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    print_node_removed(session, node, took, &damaged, out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_whose_answer_was_lost_shows_in_the_members() {
        let args = |cancel, wait| DecommissionArgs {
            node: "n1".into(),
            cancel,
            wait,
            dry_run: false,
            if_possible: false,
            yes: false,
        };
        let view = |draining, local| MembersView {
            members: vec![narad_wire::client::MemberView {
                id: "n1".into(),
                draining,
                ..Default::default()
            }],
            local,
            ..MembersView::default()
        };

        for draining in [false, true] {
            let order = args(false, false);
            let cancel = args(true, false);
            assert_eq!(was_carried_out(&view(draining, false), &order), draining);
            assert_eq!(was_carried_out(&view(draining, false), &cancel), !draining);
            // What a node without a leader shows may be older than the order.
            assert!(!was_carried_out(&view(draining, true), &order));
            assert!(!was_carried_out(&view(draining, true), &cancel));
        }

        // It may have left already, or never have been there: who waits asks on.
        let gone = MembersView::default();
        assert!(was_carried_out(&gone, &args(false, true)));
        assert!(!was_carried_out(&gone, &args(false, false)));
    }

    #[test]
    fn the_estimate_goes_by_the_median_pace_and_says_what_it_does_not_know() {
        use narad_wire::client::{MoveView, PlanStepView};
        const UNKNOWN: &str = "the time that this takes is not known yet";
        let plan = PlanView {
            total_steps: 5_000,
            total_bytes: 1_000 << 20,
            ..PlanView::default()
        };
        let of = |(move_id, mib): (u64, u64)| MoveView {
            move_id,
            bytes_per_s: mib << 20,
            ..MoveView::default()
        };
        let finished = (1..).zip([0, 10, 100, 900]).map(of);
        let moves = FullMovesView::new(Vec::new(), finished.map(Into::into).collect());

        let says = |plan: &PlanView, limit, since_move_id, words: &str| {
            let (text, ms) = estimate(plan, &moves, limit, since_move_id);
            assert_eq!(ms.is_some(), text.contains("about"), "{text}");
            assert!(text.contains(words), "{text}");
        };

        says(&plan, 0, 0, "5000 partitions to move, 1000 MiB; about 10");
        says(&plan, 10 << 20, 0, "10.0 MiB/s that copies are limited to");
        // The limit has changed after the third move, or after the last.
        says(&plan, 0, 3, "900 MiB/s of the latest moves");
        says(&plan, 0, 4, UNKNOWN);

        let unreported = |total_bytes| PlanView {
            total_bytes,
            notes: vec![format!("wait {}", narad_core::planner::AWAITS_REPORTS)],
            ..plan.clone()
        };
        says(
            &unreported(0),
            1,
            0,
            &format!("move, size not known yet; {UNKNOWN}"),
        );
        says(&unreported(2), 0, 0, &format!("at least 2 B; {UNKNOWN}"));

        let step = |bytes| PlanStepView {
            bytes,
            ..PlanStepView::default()
        };
        let of_old_node = PlanView {
            steps: vec![step(2), step(0)],
            ..PlanView::default()
        };
        says(&of_old_node, 0, 0, "2 partitions to move, at least 2 B");
    }
}
