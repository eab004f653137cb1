//! `narad cluster`: runs its subcommands. The larger ones are in files of their own.
//!
//! Invariants: a command that changes something prints what it has started and how to watch it.

mod args;
mod clock;
mod decommission;
mod even_out;
mod forget;
mod load;
mod members;
mod moves;
mod plan;
mod upgrades;

pub(crate) use args::ClusterCommand;
pub(crate) use upgrades::noting_finalization;

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::BufferedStdout;
use crate::terminal::screen;
use args::{PartitionName, ThrottleRate};
use narad_core::ids::PartitionIndex;
use narad_text::units;
use narad_wire::client::MemberView;
use plan::format_move_plan;
use serde_json::json;

/// Runs one of the cluster commands.
///
/// # Errors
/// [`crate::error::CliError`] of the call or of the output.
pub(crate) async fn run_cluster_command(
    session: &CliSession,
    command: ClusterCommand,
    interrupt: &mut Interrupt,
) -> CliResult {
    let mut out = BufferedStdout::new();
    match command {
        ClusterCommand::Members(args) => {
            let render_members = async || {
                let view = session.members_with_certificates().await?;
                Ok(if session.json {
                    serde_json::to_string(&view).expect("a view is JSON")
                } else {
                    members::format_members(&view)
                })
            };

            if args.watch {
                screen::poll_and_redraw(session.json, interrupt, &mut out, render_members).await?;
            } else {
                out.write_line(render_members().await?)?;
            }
        }
        ClusterCommand::Moves(args) => {
            moves::run_moves_command(session, args, interrupt, &mut out).await?
        }
        ClusterCommand::Plan => {
            let view = session.plan().await?;
            print(session, &mut out, &view, format_move_plan)?;
        }
        ClusterCommand::EvenOut { dry_run } => {
            even_out::run_even_out_command(session, dry_run, interrupt, &mut out).await?;
        }
        ClusterCommand::Move { partition, to } => {
            let id = session
                .move_to(&partition.topic, PartitionIndex(partition.index), &to)
                .await?;
            if session.json {
                out.write_json_line(&json!({"move_id": id}))?;
            } else {
                out.write_line(format_args!(
                    "move {id}: {}/{} goes to {to}; narad cluster moves --watch shows it",
                    partition.topic, partition.index
                ))?;
            }
        }
        ClusterCommand::CancelMove { partition } => {
            cancel_move(session, &partition, &mut out).await?;
        }
        ClusterCommand::Decommission(args) => {
            decommission::run_decommission_command(session, args, interrupt, &mut out).await?;
        }
        ClusterCommand::Forget {
            node,
            accept_loss,
            dry_run,
            deaths,
        } => {
            forget::run_forget_command(session, &node, accept_loss, deaths, &mut out).await?;
            // Only the loss was listed, which a script must not take for success.
            if !accept_loss && !dry_run {
                out.flush()?;
                return Err(forget::loss_not_accepted_error(&node));
            }
        }
        ClusterCommand::CanStop(args) => {
            upgrades::run_can_stop_command(session, &args, interrupt, &mut out).await?;
        }
        ClusterCommand::FinalizeUpgrade { yes } => {
            upgrades::run_finalize_command(session, yes, interrupt).await?;
        }
        ClusterCommand::ConfirmClock { node } => {
            clock::run_confirm_clock_command(session, &node, &mut out).await?
        }
        ClusterCommand::Pause | ClusterCommand::Resume => {
            let should_pause = matches!(command, ClusterCommand::Pause);
            let is_paused = session.pause_rebalance(Some(should_pause)).await?;
            if session.json {
                out.write_json_line(&json!({"paused": is_paused}))?;
            } else if is_paused {
                out.write_line("no more moves are started, even for drains, until narad cluster resume; running moves continue")?;
            } else {
                out.write_line("rebalancing has resumed; narad cluster plan shows the next moves")?;
            }
        }
        ClusterCommand::Throttle { rate } => {
            let new_limit = rate.map(|rate| match rate {
                ThrottleRate::Adaptive => (0, true),
                ThrottleRate::Fixed(rate) => (rate, false),
            });
            let (bytes_per_s, is_adaptive) = session.copy_limit(new_limit).await?;

            if rate == Some(ThrottleRate::Fixed(0)) && !session.json {
                stderr_line!(
                    "narad: 0 and unlimited let copies run at full speed; to stop new moves, use narad cluster pause"
                );
            }

            if session.json {
                out.write_json_line(&json!({"bytes_per_s": bytes_per_s, "adaptive": is_adaptive}))?;
            } else if is_adaptive {
                out.write_line(
                    "copies are adaptive: they slow down when producers' latency rises",
                )?;
            } else if bytes_per_s == 0 {
                out.write_line("copies are not limited")?;
            } else {
                out.write_line(format_args!(
                    "each node copies at {} at most, in and out",
                    units::format_rate(bytes_per_s)
                ))?;
            }
        }
    }
    out.flush()
}

async fn cancel_move(
    session: &CliSession,
    partition: &PartitionName,
    out: &mut BufferedStdout,
) -> CliResult {
    let PartitionName { topic, index } = partition;
    let name = format!("{topic}/{index}");
    session.cancel_move(topic, PartitionIndex(*index)).await?;
    // The move is cancelled. The pause state only refines the message, so failing to get it is not
    // an error.
    let paused = session.pause_rebalance(None).await.ok();
    if session.json {
        return out.write_json_line(&json!({"cancelled": name, "paused": paused}));
    }
    let drained = match paused {
        Some(true) => None,
        _ => drained_owner(session, topic, *index).await,
    };
    out.write_line(cancelled(&name, paused == Some(true), drained.as_deref()))
}

/// The owner of a partition, if it is being drained.
async fn drained_owner(session: &CliSession, topic: &str, index: u32) -> Option<String> {
    let topic = session.describe_topic(topic).await.ok()?;
    let partition = topic
        .partitions
        .into_iter()
        .find(|partition| partition.index == index)?;
    let members = session.members().await.ok()?.members;
    let drains = |member: &MemberView| member.id == partition.owner && member.draining;
    members.iter().any(drains).then_some(partition.owner)
}

/// The message for a cancelled move. Unless rebalancing is paused, the planner may start another.
fn cancelled(name: &str, paused: bool, drained: Option<&str>) -> String {
    if paused {
        return format!("{name} stays where it is until narad cluster resume");
    }
    let again = match drained {
        Some(owner) => format!(
            "{owner} is being drained, so a new move will start. To prevent that, use narad cluster \
             decommission {owner} --cancel, or narad cluster pause"
        ),
        None => "the planner may start a new move at once. To prevent that, run narad cluster \
                 pause first, and then cancel the move"
            .to_owned(),
    };
    format!("the move of {name} is cancelled; {again}")
}

fn print<V: serde::Serialize>(
    session: &CliSession,
    out: &mut BufferedStdout,
    view: &V,
    for_people: fn(&V) -> String,
) -> CliResult {
    if session.json {
        out.write_json_line(view)
    } else {
        out.write_line(for_people(view))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_move_is_said_to_stay_only_where_nothing_begins_anew() {
        assert!(cancelled("orders/3", true, None).contains("stays where it is until"));
        let balanced = cancelled("orders/3", false, None);
        assert!(balanced.contains("pause first"), "{balanced}");
        let drained = cancelled("orders/3", false, Some("n2"));
        assert!(drained.contains("decommission n2 --cancel"), "{drained}");
    }
}
