//! `narad cluster`: members, plan, move, cancel-move, throttle; moves and decommission are in files
//! of their own.
//!
//! Invariants: a command that changes something prints what it has started and how to watch it.

mod args;
mod clock;
mod decommission;
mod even_out;
mod forget;
mod load;
mod moves;
mod plan;

pub(crate) use args::ClusterCommand;

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{
    BufferedStdout, escape_bytes, render_table, table_with_headers, wrap_text,
};
use crate::terminal::screen;
use args::{PartitionName, ThrottleRate};
use narad_core::ids::PartitionIndex;
use narad_text::units;
use narad_wire::client::{FullMemberView, FullMembersView, MemberView};
use plan::format_move_plan;
use serde_json::json;
use std::collections::BTreeMap;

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
                let view = session.full_members().await?;
                Ok(if session.json {
                    serde_json::to_string(&view).expect("a view is JSON")
                } else {
                    members(&view)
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
        ClusterCommand::ConfirmClock { node } => {
            clock::run_confirm_clock_command(session, &node, &mut out).await?
        }
        ClusterCommand::Pause | ClusterCommand::Resume => {
            let should_pause = matches!(command, ClusterCommand::Pause);
            let is_paused = session.pause_rebalance(Some(should_pause)).await?;
            if session.json {
                out.write_json_line(&json!({"paused": is_paused}))?;
            } else if is_paused {
                out.write_line("no more moves are started, drains included; running ones go on. narad cluster resume ends this")?;
            } else {
                out.write_line("moves are started again; narad cluster plan shows which")?;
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
                    "narad: 0 and unlimited let copies run at full speed; narad cluster pause holds moves back"
                );
            }

            if session.json {
                out.write_json_line(&json!({"bytes_per_s": bytes_per_s, "adaptive": is_adaptive}))?;
            } else if is_adaptive {
                out.write_line(
                    "copies are adaptive: they yield while produce suffers and take the rest",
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
            "{owner} is being drained, so another one begins; narad cluster decommission {owner} \
             --cancel ends that, narad cluster pause holds it up"
        ),
        None => "if the planner wants it, another one begins at once; to keep it where it is, \
                 narad cluster pause first and cancel then"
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

/// Formats a value that nodes report only to the leader; `-` if it has not been reported yet.
fn format_reported(value: Option<u64>, format: fn(u64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

/// Formats the table of members, with the notes about them and the leader below it.
fn members(view: &FullMembersView) -> String {
    let heads = [
        "node", "status", "role", ">owned", ">in/out", ">WAL", ">used", ">free", ">sh", "version",
        "address",
    ];
    let mut rows = table_with_headers(&heads);

    for member in &view.members {
        let status = match (member.status.as_str(), member.draining) {
            (_, false) if member.disk_hung => "alive, hung".to_owned(),
            (_, true) if member.disk_hung => "draining, hung".to_owned(),
            (_, false) if member.is_disk_full() => "alive, full".to_owned(),
            (status, false) => status.to_owned(),
            ("alive", true) => "draining".to_owned(),
            (status, true) => format!("{status}, draining"),
        };
        // A node that could not query its disk reports 0 for both.
        let (used_bytes, free_bytes) = match (member.disk_used_bytes, member.disk_free_bytes) {
            (Some(0), Some(0)) => (None, None),
            reported => reported,
        };
        rows.add_row(vec![
            member.id.clone(),
            status,
            member.role.clone(),
            member.owned.to_string(),
            format!("{}/{}", member.inbound, member.outbound),
            format_reported(member.undispatched, units::format_count),
            format_reported(used_bytes, units::format_size),
            format_reported(free_bytes, units::format_size),
            member.shards.to_string(),
            member.version.clone(),
            member.addr.clone(),
        ]);
    }

    let held_members = view.members.iter().filter(|member| !member.held.is_empty());
    let hold_notes: String = held_members
        .map(|member| {
            format!(
                "\n{}",
                wrap_text(&format!("{} is held by: {}", member.id, member.held))
            )
        })
        .collect();
    let notes: String = view
        .members
        .iter()
        .map(notes)
        .chain(disk_warnings(view))
        .collect();

    let stale_warning = if view.local {
        "\nnot confirmed: the leader could not be asked. This is what the node that answered knows; it may be old"
    } else {
        ""
    };
    let leader = if view.leader.is_empty() {
        "no leader: nothing can be moved, created or deleted until a majority of the voters is back"
            .to_owned()
    } else {
        format!(
            "leader {}, term {}, applied {}",
            view.leader, view.term, view.applied
        )
    };

    format!(
        "{}\n{}{hold_notes}{notes}\n{leader}{stale_warning}",
        render_table(&rows),
        load::format_member_loads(&view.members)
    )
}

/// A note for each warning about disks, with the members that it is about.
fn disk_warnings(view: &FullMembersView) -> impl Iterator<Item = String> {
    let mut warned = BTreeMap::<&str, Vec<&str>>::new();
    for member in &view.members {
        if let Some(warning) = &member.disk_warning {
            warned.entry(warning).or_default().push(&member.id);
        }
    }
    warned.into_iter().map(|(warning, ids)| {
        let note = format!(
            "warning for {}: {}",
            ids.join(", "),
            escape_bytes(warning.as_bytes())
        );
        format!("\n{}", wrap_text(&note))
    })
}

/// The notes about a member that are printed below the table.
fn notes(member: &FullMemberView) -> String {
    let id = &member.id;
    let count = member.failed_partitions;
    let features = member.features_awaiting_upgrade().join(", ");
    let failed = (count > 0).then(|| format!("{id} cannot serve {count} of its partitions (failed): its /readyz and its log name them"));
    let older =
        (!features.is_empty()).then(|| format!("{id} holds back until it is upgraded: {features}"));
    let full = member.is_disk_full().then(|| {
        format!("{id} refuses records that need new space, because its disk is full: free space there, as with narad topic alter TOPIC --delete-acked")
    });
    let hung = member.disk_hung.then(|| {
        format!("{id} refuses produce and gets no partitions, because its disk hangs: it goes on by itself when the disk does")
    });
    let suspects = member.suspects.iter().map(|peer| {
        let reason = escape_bytes(peer.reason.as_bytes());
        format!("{id} routes around {}: {reason}", peer.node)
    });

    hung.into_iter()
        .chain(suspects)
        .chain(full)
        .chain(failed)
        .chain(older)
        .map(|note| format!("\n{}", wrap_text(&note)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::client::MembersView;

    fn members(view: &MembersView) -> String {
        super::members(&view.clone().into())
    }

    #[test]
    fn members_show_drain_and_what_holds() {
        let view = MembersView {
            members: vec![MemberView {
                id: "n1".into(),
                status: "alive".into(),
                draining: true,
                role: "voter".into(),
                held: format!("is needed as a voter{}", ", and so on".repeat(20)),
                addr: "127.0.0.1:7420".into(),
                ..MemberView::default()
            }],
            ..MembersView::default()
        };

        let text = members(&view);
        assert!(
            text.contains("draining") && text.contains("as a voter"),
            "{text}"
        );
        assert!(text.contains("no leader"), "{text}");
        assert!(!text.contains("not confirmed"), "{text}");

        let local = members(&MembersView {
            local: true,
            ..view.clone()
        });
        assert!(local.contains("not confirmed"), "{local}");
        assert!(
            text.lines().all(|line| line.chars().count() <= 100),
            "{text}"
        );
    }

    #[test]
    fn what_nobody_has_told_is_no_number() {
        let mut view = MembersView {
            members: vec![MemberView {
                id: "n1".into(),
                status: "dead".into(),
                ..MemberView::default()
            }],
            ..MembersView::default()
        };
        let text = members(&view);
        assert!(!text.contains("0 B"), "{text}");
        let json = serde_json::to_value(&view).expect("a view is JSON");
        assert!(json["members"][0]["disk_free_bytes"].is_null(), "{json}");
        view.members[0].disk_free_bytes = Some(0);
        assert!(members(&view).contains("0 B"));
    }

    #[test]
    fn a_member_fits_one_line_of_100_columns() {
        let view = MembersView {
            members: vec![MemberView {
                id: "n12".into(),
                status: "alive".into(),
                draining: true,
                role: "learner".into(),
                owned: 1_234,
                inbound: 4,
                outbound: 12,
                undispatched: Some(12_345),
                disk_used_bytes: Some(900 << 30),
                disk_free_bytes: Some(123 << 30),
                shards: 15,
                version: "0.10.12".into(),
                addr: "192.168.17.12:7420".into(),
                ..MemberView::default()
            }],
            leader: "n1".into(),
            ..MembersView::default()
        };

        let text = members(&view);
        let row = text.lines().nth(1).expect("a row");
        for part in [
            "n12",
            "4/12",
            "900 GiB",
            "123 GiB",
            "0.10.12",
            "192.168.17.12:7420",
        ] {
            assert!(row.contains(part), "{part} is not in one line:\n{text}");
        }
        assert!(
            text.lines().all(|line| line.chars().count() <= 100),
            "{text}"
        );
    }

    #[test]
    fn a_cancelled_move_is_said_to_stay_only_where_nothing_begins_anew() {
        assert!(cancelled("orders/3", true, None).contains("stays where it is until"));
        let balanced = cancelled("orders/3", false, None);
        assert!(balanced.contains("pause first"), "{balanced}");
        let drained = cancelled("orders/3", false, Some("n2"));
        assert!(drained.contains("decommission n2 --cancel"), "{drained}");
    }
}
