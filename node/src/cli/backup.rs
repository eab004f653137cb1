//! `narad backup` and `narad restore`.

use super::connect::Session;
use super::error::{CliError, CliResult};
use super::output::{Progress, answer, render, table};
use super::upkeep::at_node;
use crate::data_dir::copying::{Copying, walk};
use crate::typed::path_parser;
use crate::units;
use futures::future::join_all;
use narad_wire::client::Backup;
use narad_wire::client::MemberView;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// `narad backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// A new directory, as it is named on the nodes' machines
    #[arg(value_parser = path_parser())]
    dir: PathBuf,
    /// Only this node
    #[arg(long, value_name = "ID")]
    node: Option<String>,
    /// How long to wait for running moves to end
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = units::parse_seconds)]
    wait: Duration,
}

/// `narad restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// One node's backup, DIR/ID
    #[arg(value_parser = path_parser())]
    backup: PathBuf,
    /// Its new data directory: empty, or not there yet
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    data_dir: PathBuf,
    /// Every node is stopped and being restored, and this one starts first. Say it for exactly one node
    #[arg(long)]
    first: bool,
}

/// All nodes or none: a node that holds would keep the moves from ending that another waits for.
async fn begin(session: &Session, members: &[MemberView], dir: &str) -> CliResult<Vec<Backup>> {
    join_all(members.iter().map(async |member| {
        session
            .begin_backup(&member.addr, dir)
            .await
            .map_err(|error| at_node(&member.id, error))
    }))
    .await
    .into_iter()
    .collect()
}

pub(super) async fn run(session: &Session, args: BackupArgs) -> CliResult {
    let dir = std::path::absolute(&args.dir)?.display().to_string();
    let (began, progress) = (Instant::now(), Progress::new(session.json));
    let (members, backups) = loop {
        let mut members = session.members().await?.members;
        members.retain(|member| args.node.as_ref().is_none_or(|id| *id == member.id));
        if members.is_empty() {
            return Err(CliError::new(
                "notMember",
                "there is no such member",
                "see narad cluster members",
            ));
        }
        match begin(session, &members, &dir).await {
            Err(error)
                if ["busy", "unavailable"].contains(&error.code.as_str())
                    && began.elapsed() < args.wait =>
            {
                progress.say(format!("waiting: {error}"));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            backups => break (members, backups?),
        }
    };
    progress.say("copying and verifying");
    let finished = join_all(backups.iter().map(|backup| session.finish_backup(backup))).await;
    drop((progress, backups));
    let (mut rows, mut nodes) = (
        table(&["node", "directory", ">records", ">size"]),
        BTreeMap::new(),
    );
    for (member, view) in members.iter().zip(finished) {
        let view = view.map_err(|error| at_node(&member.id, error))?;
        rows.add_row([
            member.id.clone(),
            format!("{dir}/{}", member.id),
            units::count(view.records),
            units::size(view.bytes),
        ]);
        nodes.insert(&member.id, view);
    }
    answer(
        session.json,
        &json!({ "dir": dir, "nodes": nodes }),
        render(&rows),
    )?;
    match nodes
        .iter()
        .find_map(|(id, view)| Some(format!("{id}: {}", view.damaged.first()?)))
    {
        Some(damage) => Err(CliError::new(
            "corrupt",
            format!("the backup is made, and has damage: {damage}"),
            "narad verify lists it; the other records can be restored",
        )),
        None => Ok(()),
    }
}

/// Fills `to` from within, since it may be a mount point. `node.json` comes last: without it no node takes it for its own.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let owner = to.metadata().or_else(|_| from.metadata())?;
    let inside = to.join("restoring");
    if to
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .any(|entry| entry.file_name() != "lost+found")
    {
        return Err(io::Error::other(format!("{} is not empty", to.display())));
    }
    let (copying, paths) = (Copying::begin(from, &inside)?, walk(from)?);
    std::fs::set_permissions(to, owner.permissions())?;
    copying.check_room(
        paths
            .iter()
            .flat_map(|path| path.metadata())
            .map(|file| file.len())
            .sum(),
    )?;
    for path in &paths {
        if path.is_dir() {
            copying.directory(path)?;
        } else {
            copying.file(path, path.metadata()?.len(), &|| true)?;
        }
    }
    if nix::unistd::geteuid().is_root() {
        for path in walk(&copying.partial)?
            .iter()
            .map(PathBuf::as_path)
            .chain([to])
        {
            std::os::unix::fs::lchown(path, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    copying.finish()?;
    let mut names = inside
        .read_dir()?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == "node.json");
    for name in names {
        std::fs::rename(inside.join(&name), to.join(&name))?;
        std::fs::File::open(to)?.sync_all()?;
    }
    std::fs::remove_dir(inside)
}

pub(super) fn restore(args: &RestoreArgs, as_json: bool) -> CliResult {
    let (from, to) = (&args.backup, &std::path::absolute(&args.data_dir)?);
    if !from.join("node.json").is_file() || from.extension().is_some_and(|end| end == "partial") {
        return Err(CliError::usage(
            format!("{} is no finished backup of a node", from.display()),
            "name DIR/ID of narad backup DIR",
        ));
    }
    copy(from, to).map_err(|error| {
        CliError::new(
            "file",
            format!("nothing is restored: {error}"),
            "name an empty --data-dir with room, which you may write",
        )
    })?;
    if args.first {
        super::rescue::lead_restored(to)?;
    }
    let clean = narad_storage::offline::verify(to)
        .map_err(super::offline::storage)?
        .is_clean();
    let dir = to.display().to_string();
    answer(
        as_json,
        &json!({ "data_dir": dir, "first": args.first, "clean": clean }),
        format_args!(
            "{dir} is restored; start the node on it, and never again on its old directory"
        ),
    )?;
    if clean {
        Ok(())
    } else {
        Err(CliError::new(
            "corrupt",
            "the backup has damage",
            "narad verify lists it; the node serves the other records",
        ))
    }
}
