//! `narad cluster decommission`: starts, cancels, previews or waits for the drain and removal of
//! nodes.
//!
//! Invariants: the planned moves, their estimated duration and any blockers are printed before the
//! drain starts.

mod departure;
mod draining;
mod estimate;
mod precheck;
mod time_left;
mod waiting;

use super::args::DecommissionArgs;
use super::plan::{format_plan_with_totals, format_steps};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use departure::{
    check_decommissioned, confirm_node_removed, describe_already_removed, is_former_member,
    print_already_removed,
};
use narad_wire::client::{Fact, FactKind, MembersView, PlanView};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use std::collections::BTreeSet;

/// Runs `narad cluster decommission`.
///
/// # Errors
/// [`CliError`] of a call or of the output; with `--wait`, what blocks the removal.
pub(super) async fn run_decommission_command(
    session: &CliSession,
    mut args: DecommissionArgs,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let mut named = BTreeSet::new();
    args.nodes.retain(|node| named.insert(node.clone()));

    let mut announced_notes = Vec::new();
    if !args.cancel {
        // A dry run comes first, so that blockers are reported before the drain starts.
        let dry_run = true;
        let mut preview = match request(session, &mut args, dry_run, out).await? {
            Some(preview) => preview,
            None if args.dry_run => PlanView::default(),
            None => return Ok(()),
        };

        let (limit, since_move_id) = session.copy_limit_since().await?;
        let moves = session.moves().await?;
        let members = session.members().await?.members;
        let (estimate, estimated_ms) = estimate::estimate(
            &args.nodes,
            &preview,
            &moves,
            &members,
            limit,
            since_move_id,
        );
        if args.dry_run {
            let gone = named.iter().filter(|node| !args.nodes.contains(node));
            for node in gone {
                let mut note = Fact::new(FactKind::NotMember, describe_already_removed(node));
                note.node.clone_from(node);
                preview.add(note);
            }
            return print_dry_run(session, &preview, &estimate, estimated_ms, out);
        }

        let progress = ProgressDisplay::new(session.json);
        for note in preview.remarks() {
            progress.print_notice(&note.text);
        }
        progress.print_notice(&estimate);
        let blockers = preview.distinct_blockers();
        precheck::confirm_drain_if_blocked(session, &blockers, &args, &progress, interrupt).await?;
        announced_notes = preview.notes;
    }

    let dry_run = false;
    let Some(plan) = request(session, &mut args, dry_run, out).await? else {
        return Ok(());
    };

    if args.wait {
        return waiting::wait_until_removed(session, &args.nodes, interrupt, out).await;
    }
    if args.cancel {
        named.retain(|node| !args.nodes.contains(node));
        return print_cancelled(session, &args.nodes, named, &plan, out).await;
    }
    if session.json {
        return out.write_json_line(&plan);
    }
    print_started(&args.nodes, &plan, &announced_notes, out)
}

/// Prints the moves of a drain that has begun. Its totals and most notes were announced before.
fn print_started(
    nodes: &[String],
    plan: &PlanView,
    announced_notes: &[String],
    out: &mut BufferedStdout,
) -> CliResult {
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    out.write_line(format_args!(
        "{} {verb} draining; narad cluster decommission {} --wait shows the progress",
        nodes.join(", "),
        nodes.join(" ")
    ))?;

    if !plan.steps.is_empty() || !plan.later.is_empty() {
        out.write_line(format_steps(plan))?;
    }
    for note in plan
        .notes
        .iter()
        .filter(|note| !announced_notes.contains(note))
    {
        out.write_line(format_args!("note: {note}"))?;
    }
    Ok(())
}

/// Sends the command or its dry run. A node that has left already counts as a success, so that the
/// command can be repeated, and is taken out of `args`. Returns `None` once no node is left.
async fn request(
    session: &CliSession,
    args: &mut DecommissionArgs,
    dry_run: bool,
    out: &mut BufferedStdout,
) -> CliResult<Option<PlanView>> {
    while !args.nodes.is_empty() {
        let error = match session
            .decommission_nodes(&args.nodes, args.cancel, dry_run)
            .await
        {
            Ok(plan) => return Ok(Some(plan)),
            Err(error) if error.outcome_unknown() && !dry_run => {
                return found_out(session, args, error).await.map(Some);
            }
            Err(error) if args.cancel && args.nodes.len() == 1 => return Err(error.into()),
            Err(error) => error,
        };

        let (index, refusal) = find_former_member(session, &args.nodes, error).await?;
        let node = args.nodes.remove(index);
        // A cancel is too late for that node, however it went, but the others can still stay.
        if args.cancel {
            continue;
        }

        check_decommissioned(&node, refusal)?;
        if !args.dry_run {
            print_already_removed(session, &node, out).await?;
        }
    }
    Ok(None)
}

/// The index of a removed or forgotten node that has caused `error`, and the refusal of that node.
async fn find_former_member(
    session: &CliSession,
    nodes: &[String],
    error: WireError,
) -> Result<(usize, WireError), WireError> {
    if !is_former_member(&error) {
        return Err(error);
    }
    if nodes.len() == 1 {
        return Ok((0, error));
    }

    for (index, node) in nodes.iter().enumerate() {
        match session.decommission(node, false, true).await {
            Ok(_) => {}
            Err(refusal) if is_former_member(&refusal) => return Ok((index, refusal)),
            Err(other) => return Err(other),
        }
    }
    Err(error)
}

async fn print_cancelled(
    session: &CliSession,
    staying: &[String],
    gone: BTreeSet<String>,
    plan: &PlanView,
    out: &mut BufferedStdout,
) -> CliResult {
    if session.json {
        out.write_json_line(plan)?;
    } else {
        for node in staying {
            out.write_line(format_args!("{node} stays: it is not draining any more"))?;
        }
    }
    if gone.is_empty() {
        return Ok(());
    }

    // A forgotten node has its own error, since its disk must be kept.
    out.flush()?;
    for node in &gone {
        confirm_node_removed(session, node).await?;
    }

    let message = format!(
        "{} had left the cluster already",
        Vec::from_iter(gone).join(", ")
    );
    let fault =
        WireFault::new(ErrorCode::NotMember, message).hint("the other drains are cancelled");
    Err(WireError::from(fault).into())
}

fn print_dry_run(
    session: &CliSession,
    preview: &PlanView,
    estimate: &str,
    estimated_ms: Option<u64>,
    out: &mut BufferedStdout,
) -> CliResult {
    if session.json {
        let mut plan = serde_json::json!(preview);
        plan["estimated_ms"] = estimated_ms.into();
        return out.write_json_line(&plan);
    }

    out.write_line(format_plan_with_totals(preview, estimate))?;
    for blocker in preview.distinct_blockers() {
        out.write_line(format_args!("the drain is blocked: {blocker}"))?;
    }
    Ok(())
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
    let remark = format!("done, although its answer was lost: {lost}");
    Ok(PlanView::of_remark(remark))
}

/// Whether the member list shows that the command took effect.
fn was_carried_out(view: &MembersView, args: &DecommissionArgs) -> bool {
    args.nodes.iter().all(|node| {
        match view.members.iter().find(|member| member.id == *node) {
            Some(member) => !view.local && member.draining != args.cancel,
            // With --wait, the wait loop verifies that the node has left.
            None => args.wait,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;

    #[test]
    fn an_order_whose_answer_was_lost_shows_in_the_members() {
        let args = |cancel, wait| DecommissionArgs {
            nodes: vec!["n1".into()],
            cancel,
            wait,
            dry_run: false,
            if_possible: false,
            yes: false,
        };
        let view = |draining, local| {
            build_view!(MembersView {
                members: vec![build_view!(narad_wire::client::MemberView {
                    id: "n1".into(),
                    draining,
                })],
                local,
            })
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
}
