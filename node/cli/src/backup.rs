//! `narad backup`: has the nodes of a running cluster back up their data.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult, prefix_error_with_node};
use crate::terminal::output::{ProgressDisplay, print_result, render_table, table_with_headers};
use futures::future::join_all;
use narad_text::units;
use narad_text::user_input::tilde_path_parser;
use narad_wire::client::{Backup, BackupView, MemberView};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::limits::TCP_USER_TIMEOUT_MS;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// `narad backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// A new directory, as it is named on the nodes' machines
    #[arg(value_parser = tilde_path_parser())]
    dir: PathBuf,
    /// Only this node
    #[arg(long, value_name = "ID")]
    node: Option<String>,
    /// How long to wait for running moves to end
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = units::parse_seconds)]
    wait: Duration,
}

fn failed_at(member: &MemberView, error: WireError) -> CliError {
    let id = &member.id;
    let down = error.fault().is_none();
    let mut error = prefix_error_with_node(id, error);
    if down {
        error.set_hint(format!(
            "{id} does not answer, and a backup of the cluster needs every node: start it, or back up each of the \
             others with --node ID"
        ));
    }
    error
}

/// Begins the backup on all nodes or on none: a node that has begun blocks the moves that another
/// node waits for.
async fn begin<'a>(
    session: &CliSession,
    members: &'a [MemberView],
    dir: &str,
) -> Result<Vec<Backup>, (&'a MemberView, WireError)> {
    join_all(members.iter().map(async |member| {
        let begun = async {
            session
                .begin_backup(session.address_of(member).await?, dir)
                .await
        };
        begun.await.map_err(|error| (member, error))
    }))
    .await
    .into_iter()
    .collect()
}

/// A node cannot begin while it is busy, as with a move, so all are asked again for up to `--wait`.
async fn begin_when_ready(
    session: &CliSession,
    args: &BackupArgs,
    dir: &str,
    progress: &ProgressDisplay,
) -> Result<(Vec<MemberView>, Vec<Backup>), CliError> {
    let began = Instant::now();
    loop {
        let mut members = session.members().await?.members;
        members.retain(|member| args.node.as_ref().is_none_or(|id| *id == member.id));
        if members.is_empty() {
            return Err(CliError::new(
                "notMember",
                "there is no such member",
                "see narad cluster members",
            ));
        }

        match begin(session, &members, dir).await {
            Err((member, error))
                if matches!(
                    error.code(),
                    Some(ErrorCode::Busy | ErrorCode::Unavailable | ErrorCode::NotLeader)
                ) && began.elapsed() < args.wait =>
            {
                progress.set_message(format!(
                    "waiting: {}",
                    prefix_error_with_node(&member.id, error)
                ));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err((member, error)) => return Err(failed_at(member, error)),
            // A node that has joined meanwhile may have got a partition before moves were blocked.
            Ok(_) if args.node.is_none() && has_new_member(session, &members).await? => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Ok(backups) => return Ok((members, backups)),
        }
    }
}

async fn has_new_member(session: &CliSession, known: &[MemberView]) -> Result<bool, WireError> {
    let members = session.members().await?.members;
    Ok(members
        .iter()
        .any(|member| known.iter().all(|other| other.id != member.id)))
}

/// The second step on all nodes.
async fn cut_logs<'a>(
    session: &CliSession,
    members: &'a [MemberView],
    backups: &[Backup],
    is_whole_cluster: bool,
) -> Result<(), (&'a MemberView, WireError)> {
    let cuts = members.iter().zip(backups).map(async |(member, backup)| {
        let cut = session.cut_backup_logs(backup, is_whole_cluster).await;
        cut.map_err(|error| (member, error))
    });
    join_all(cuts).await.into_iter().collect()
}

/// The third step on all nodes.
async fn finish(
    session: &CliSession,
    members: &[MemberView],
    backups: Vec<Backup>,
) -> Result<Vec<BackupView>, CliError> {
    let copies = members.iter().zip(&backups).map(async |(member, backup)| {
        let finished = session.finish_backup(backup).await;
        finished.map_err(|error| failed_at(member, error))
    });
    join_all(copies).await.into_iter().collect()
}

pub(super) async fn run_backup_command(session: &CliSession, args: BackupArgs) -> CliResult {
    let dir = std::path::absolute(&args.dir)?.display().to_string();
    let progress = ProgressDisplay::new(session.json);

    // No record is copied before the third step, so a second attempt costs little.
    let mut may_begin_again = true;
    let (members, backups) = loop {
        let (members, backups) = begin_when_ready(session, &args, &dir, &progress).await?;
        match cut_logs(session, &members, &backups, args.node.is_none()).await {
            Ok(()) => break (members, backups),
            Err((member, error)) if error.connection_lost() && may_begin_again => {
                let id = &member.id;
                progress.print_notice(&format!("the connection to {id} was lost; beginning again"));
            }
            Err((member, error)) => return Err(failed_at(member, error)),
        }

        // That node gives up its first attempt once it has noticed the loss too.
        drop(backups);
        may_begin_again = false;
        tokio::time::sleep(Duration::from_millis(TCP_USER_TIMEOUT_MS.into())).await;
    };

    progress.set_message("copying and verifying");
    let views = finish(session, &members, backups).await?;
    drop(progress);

    let mut rows = table_with_headers(&["node", "directory", ">records", ">size"]);
    let mut nodes = BTreeMap::new();
    for (member, view) in members.iter().zip(views) {
        if !view.warning.is_empty() {
            stderr_line!("narad: warning: {}: {}", member.id, view.warning);
        }
        rows.add_row([
            member.id.clone(),
            format!("{dir}/{}", member.id),
            units::format_count(view.records),
            units::format_size(view.bytes),
        ]);
        nodes.insert(&member.id, view);
    }

    print_result(
        session.json,
        &json!({ "dir": dir, "nodes": nodes }),
        render_table(&rows),
    )?;

    // Damage fails the command only now, after the backups have been listed.
    let first_damage = nodes
        .iter()
        .find_map(|(id, view)| Some(format!("{id}: {}", view.damaged.first()?)));
    match first_damage {
        Some(damage) => Err(CliError::new(
            "corrupt",
            format!("the backup is made, and has damage: {damage}"),
            "narad verify lists it; the other records can be restored",
        )),
        None => Ok(()),
    }
}
