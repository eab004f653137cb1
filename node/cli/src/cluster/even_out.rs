//! `narad cluster even-out`: starts the first moves of the leader's plan, waits until the cluster
//! is at rest, and asks for the next plan.
//!
//! Invariants: the cluster keeps no state of a run, so a run can end at any point; a run orders no
//! partition more than [`ORDERS_MAX`] times, so it ends even under a load that keeps shifting.

use super::load::format_outlooks;
use super::plan::format_move_plan;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use narad_core::ids::PartitionIndex;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::{EvenOutView, PlanStepView, PlanView};
use narad_wire::error::Subcode;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often one run tries to move one partition.
const ORDERS_MAX: u32 = 3;

/// Runs `narad cluster even-out`.
///
/// # Errors
/// [`CliError`] of a call or of the output, or if the run ends before the load is even.
pub(super) async fn run_even_out_command(
    session: &CliSession,
    is_dry_run: bool,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    if is_dry_run {
        return print_dry_run(session, &session.plan_even_out(false).await?, out);
    }

    let mut plan = await_plan(session, false, interrupt).await?;
    let mut started = Vec::new();
    let mut orders = BTreeMap::<(String, u32), u32>::new();
    while !plan.steps.is_empty() {
        for step in plan.steps {
            let count = orders
                .entry((step.topic.clone(), step.partition))
                .or_default();
            *count += 1;
            if *count > ORDERS_MAX {
                return Err(unsettled_error(&step));
            }

            if start_move(session, &step, *count < ORDERS_MAX).await? {
                started.push(step);
            }
        }

        pause(interrupt).await?;
        plan = await_plan(session, true, interrupt).await?;
    }

    if session.json {
        return out.write_json_line(
            &json!({"started": started, "nodes": plan.nodes, "notes": plan.notes}),
        );
    }
    let summary = match started.len() {
        0 => "nothing to move".to_owned(),
        count => format!(
            "done after starting {} with {}, besides those that kept the counts equal",
            count_with_noun(count, "move", "moves"),
            units::format_size(total_bytes(&started))
        ),
    };
    print_outcome(&summary, &plan, out)
}

/// Waits until the cluster is at rest, and returns the plan.
async fn await_plan(
    session: &CliSession,
    has_begun: bool,
    interrupt: &mut Interrupt,
) -> Result<EvenOutView, CliError> {
    let progress = ProgressDisplay::new(session.json);

    loop {
        let plan = session.plan_even_out(has_begun).await?;
        if plan.waits_for.is_empty() {
            return Ok(plan);
        }

        progress.set_message(format!("waiting, because {}", plan.waits_for));
        pause(interrupt).await?;
    }
}

async fn pause(interrupt: &mut Interrupt) -> CliResult {
    match interrupt.interruptible_sleep(POLL_INTERVAL).await {
        false => Ok(()),
        true => Err(CliError::new(
            "interrupted",
            "interrupted; the moves that have begun go on, and the counts end equal",
            "narad cluster even-out continues from there",
        )),
    }
}

/// Starts a move, and returns whether it has begun for certain. The cluster may have changed since
/// the plan, or the answer may be lost. If `may_retry`, the next plan settles that.
async fn start_move(
    session: &CliSession,
    step: &PlanStepView,
    may_retry: bool,
) -> Result<bool, CliError> {
    let PlanStepView {
        topic,
        partition,
        from,
        to,
        ..
    } = step;

    if let Err(error) = session.move_to(topic, PartitionIndex(*partition), to).await {
        let is_denied = error.subcode() == Some(Subcode::MissingGrant);
        return match may_retry && !is_denied {
            true => Ok(false),
            false => Err(error.into()),
        };
    }

    if !session.json {
        let size = units::format_size(step.bytes);
        stderr_line!("narad: {topic}/{partition} ({size}) goes from {from} to {to}");
    }
    Ok(true)
}

fn unsettled_error(step: &PlanStepView) -> CliError {
    CliError::new(
        "still_moving",
        format!(
            "{}/{} should move again after {ORDERS_MAX} tries: its moves fail or are cancelled, or the load keeps shifting",
            step.topic, step.partition
        ),
        "narad cluster moves --history shows how its moves ended",
    )
}

fn total_bytes<'a>(steps: impl IntoIterator<Item = &'a PlanStepView>) -> u64 {
    steps
        .into_iter()
        .map(|step| step.bytes)
        .fold(0, u64::saturating_add)
}

fn print_dry_run(session: &CliSession, plan: &EvenOutView, out: &mut BufferedStdout) -> CliResult {
    if !plan.waits_for.is_empty() {
        let message = format!("there is no plan yet, because {}", plan.waits_for);
        let hint = "try again after narad cluster moves --wait";
        return Err(CliError::new("still_moving", message, hint));
    }

    let total_bytes = total_bytes(plan.steps.iter().chain(&plan.later));
    if session.json {
        let mut json = json!(plan);
        json["total_bytes"] = total_bytes.into();
        return out.write_json_line(&json);
    }

    let more = "these are only the first moves; a run plans further ones as it goes";
    let mut moves = match plan.partial {
        true => PlanView::of_remark(more.into()),
        false => PlanView::default(),
    };
    moves.steps.clone_from(&plan.steps);
    moves.later.clone_from(&plan.later);
    moves.total_steps = (plan.steps.len() + plan.later.len()) as u64;
    moves.total_bytes = total_bytes;

    print_outcome(&format_move_plan(&moves), plan, out)
}

fn print_outcome(summary: &str, plan: &EvenOutView, out: &mut BufferedStdout) -> CliResult {
    out.write_line(format_args!(
        "{summary}\n\n{}",
        format_outlooks(&plan.nodes)
    ))?;

    let mut notes = plan.notes.iter();
    notes.try_for_each(|note| out.write_line(format_args!("note: {note}")))
}
