//! `narad recover-quorum` and `narad salvage`: disaster recovery from the data directory of a
//! stopped node.
//!
//! Invariants: recovery without `--accept-loss` only prints what would be done and lost; the
//! directory of a running node is refused, and so is a backup; the node's account can open all
//! files written there.

use crate::salvage::{self, Redirect, SalvageError, SalvageOptions, SalvageScope};
use clap::Args;
use narad_base::data_dir::{self, DataDir, DataDirError, restored};
use narad_cli::{BufferedStdout, CliError, CliResult, GlobalArgs};
use narad_control as control;
use narad_core::ids::NodeIncarnation;
use narad_core::plural::count_with_noun;
use narad_raft::rescue::{self, RescueError, Standing};
use narad_text::units;
use narad_text::user_input::tilde_path_parser;
use narad_wire::pool::PeerPool;
use serde_json::json;
use std::path::{Path, PathBuf};

/// Makes this thread and its children create files as the data directory's owner, since the node
/// could not open files left by root. Keeps root's identity if the owner cannot access the
/// directory, as in a copy of a disk.
fn write_as_owner_of(path: &Path) {
    use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
    use std::os::unix::fs::MetadataExt;
    let Ok(owner) = std::fs::metadata(path) else {
        return;
    };
    if !geteuid().is_root() || owner.uid() == 0 {
        return;
    }
    let group = setfsgid(Gid::from_raw(owner.gid()));
    let user = setfsuid(Uid::from_raw(owner.uid()));
    if std::fs::read_dir(path).is_err() {
        setfsuid(user);
        setfsgid(group);
    }
}

fn hold(path: &Path) -> CliResult<DataDir> {
    // The files are opened by their whole path, so that is what the owner must be able to reach.
    write_as_owner_of(&std::path::absolute(path)?);
    data_dir::private::set_restrictive_umask();
    data_dir::lock_existing(path).map_err(unusable)
}

fn unusable(error: DataDirError) -> CliError {
    let hint = match &error {
        DataDirError::InUse { .. } => "stop the node first",
        DataDirError::Backup { .. } => {
            "make a working copy with narad restore BACKUP --data-dir NEW, and name NEW instead"
        }
        _ => "name the directory that the node ran on (--data-dir)",
    };
    CliError::new("dataDir", error.to_string(), hint)
}

/// Refuses quorum recovery while any member in the Raft log is, or knows, a leader. A restored
/// backup's members are not probed; its node looks for a leader at startup, as every recovered node
/// does.
async fn refuse_beside_leader(
    dir: &DataDir,
    standing: &Standing,
    global: &GlobalArgs,
) -> CliResult {
    if restored::is_restored(dir.path()).map_err(unusable)? {
        return Ok(());
    }

    // The command needs no login, so invalid credentials must not stop it.
    let tls = narad_cli::resolve_servers_and_credentials(global)
        .ok()
        .and_then(|(_, credentials)| credentials.tls);
    let cluster = dir.cluster_id();
    let peers = PeerPool::new(dir.node_id().clone(), NodeIncarnation(rand::random()))
        .in_cluster(move || cluster)
        .with_tls(tls);

    let members = standing
        .members
        .voters
        .iter()
        .chain(&standing.members.learners);
    let others = members.filter(|(id, _)| *id != dir.node_id().as_str());
    let addrs: Vec<&str> = others.map(|(_, peer)| peer.addr.as_str()).collect();
    match control::other_leader::probe_for_leader(&peers, &addrs).await {
        None => Ok(()),
        Some(evidence) => Err(CliError::new(
            "refused",
            format!("the cluster is running, and nothing was changed: {evidence}"),
            "start this node as it is; to replace a running cluster, stop all its nodes first",
        )),
    }
}

async fn make_only_voter(dir: &DataDir) -> CliResult {
    let root = dir.path();
    let id = dir.node_id().as_str();
    // Write the marker file first: it has no effect until the node is the only voter.
    restored::set_quorum_recovered(root, true).map_err(unusable)?;
    let note = |standing: &Standing| {
        control::encode_raft_command(&control::restore::quorum_recovery_raft_command(standing))
    };
    rescue::make_only_voter(&root.join("raft"), id, note)
        .await
        .map_err(quorum_recovery_cli_error)?;
    restored::delete_old_raft_dir(root).map_err(|error| {
        CliError::new(
            "dataDir",
            error.to_string(),
            "remove that directory before the node starts",
        )
    })
}

/// Runs `narad recover-quorum`.
///
/// # Errors
/// [`CliError`]; then nothing was changed.
pub fn run_recover_quorum_command(args: &RecoverQuorumArgs, global: &GlobalArgs) -> CliResult {
    let dir = hold(&args.dir)?;
    let id = dir.node_id().as_str();
    let accepts_loss = args.accept_loss;
    let as_json = global.json;

    let standing = super::executor("recover")?.run(async {
        narad_storage::prepare_executor(dir.path())
            .await
            .map_err(|error| CliError::new("storage", error.to_string(), "look at the disk"))?;
        let standing = rescue::look(&dir.path().join("raft"), id).await;
        let standing = standing.map_err(quorum_recovery_cli_error)?;

        // Without `--accept-loss`, the command only shows what it has found.
        if accepts_loss {
            if standing.members.voters.keys().eq([id]) {
                return Err(quorum_recovery_cli_error(RescueError::Alone));
            }
            refuse_beside_leader(&dir, &standing, global).await?;
            make_only_voter(&dir).await?;
        }
        CliResult::Ok(standing)
    })?;

    let mut out = BufferedStdout::new();
    if as_json {
        out.write_json_line(&json!({
            "node": id,
            "last_term": standing.last_term,
            "last_index": standing.last_index,
            "voters": standing.members.voters.keys().collect::<Vec<_>>(),
            "learners": standing.members.learners.keys().collect::<Vec<_>>(),
            "done": accepts_loss,
        }))?;
    } else {
        out.write_line(text(id, &standing, accepts_loss))?;
    }
    out.flush()
}

pub(super) fn quorum_recovery_cli_error(error: RescueError) -> CliError {
    let hint = match &error {
        RescueError::Store(_) | RescueError::Io(_) => {
            "narad verify checks the directory; where permission was denied, give every file in it to the directory's \
             owner first (chown -R)"
        }
        RescueError::Empty | RescueError::NotMember(_) => "use a surviving voter's directory",
        RescueError::Alone => "a single voter needs nobody else",
        RescueError::Unreadable(_) => "use the release that wrote the directory, or a newer one",
    };
    CliError::new("refused", error.to_string(), hint)
}

fn text(id: &str, standing: &Standing, done: bool) -> String {
    let voters: Vec<&str> = standing.members.voters.keys().map(String::as_str).collect();
    let facts = format!(
        "{id}: log ends at term {}, index {}; voters {}",
        standing.last_term,
        standing.last_index,
        voters.join(", ")
    );

    let needed = voters.len() / 2 + 1;
    if done {
        return format!(
            "{facts}\n{id} is the only voter now: start it, then the other survivors, then give the lost \
             nodes up with narad cluster forget. A survivor that had more than {id} ends when it finds out, and \
             keeps what it has. Never do this on a second node of the cluster"
        );
    }
    format!(
        "{facts}\nnothing was changed. A quorum needs {needed} of the {}: if so many can be started, \
         start them instead (a restored copy does not count).\nOtherwise look at every survivor like this, take the one with the highest term, \
         then index, and on it alone\nadd --accept-loss: changes of the metadata that only the lost voters had \
         are lost",
        count_with_noun(voters.len(), "voter", "voters")
    )
}

/// Runs `narad salvage`.
///
/// # Errors
/// [`CliError`]; what was not handed over is still on the disk.
pub fn run_salvage_command(args: &SalvageArgs, global: &GlobalArgs) -> CliResult {
    let as_json = global.json;
    narad_cli::announce_default_context(global);
    let (servers, credentials) = narad_cli::resolve_servers_and_credentials(global)?;
    super::uring()?;

    // A salvage finishes the jobs that it sends, and a plain copy is a valid backup too.
    if restored::is_unused_copy(&args.dir) {
        let path = args.dir.clone();
        return Err(unusable(DataDirError::Backup { path }));
    }
    let dir = hold(&args.dir)?;

    let options = SalvageOptions {
        includes_carried: args.all,
        redirects: args.into.clone(),
    };
    let scope = SalvageScope::Everything;
    let report = salvage::resend_removed_node_records(&dir, servers, credentials, scope, options)
        .map_err(salvage_cli_error)?;

    let mut out = BufferedStdout::new();
    if as_json {
        out.write_json_line(&json!({
            "records": report.records,
            "unwanted": report.unwanted,
            "damaged": report.damaged,
            "carried": report.carried,
            "partial_copies": report.partial_copies,
            "lost_topics": report.lost_topics,
        }))?;
    } else {
        out.write_line(format_args!(
            "{} handed to the cluster, {} of deleted topics left, {} lost to damage",
            count_with_noun(units::format_count(report.records), "record", "records"),
            units::format_count(report.unwanted),
            units::format_count(report.damaged)
        ))?;
        if let Some(skipped) = report.describe_skipped() {
            out.write_line(skipped)?;
        }
    }
    out.flush()?;

    report.check_complete().map_err(salvage_cli_error)
}

fn salvage_cli_error(error: SalvageError) -> CliError {
    let hint = match &error {
        SalvageError::Storage(_) | SalvageError::Staging(_) | SalvageError::Damaged(_) => {
            "narad verify shows what is damaged"
        }
        SalvageError::Cluster(_) => "name living nodes with --server",
        SalvageError::NotRemoved { .. } | SalvageError::OtherCluster { .. } => {
            "name nodes of the cluster that it was a member of. If it is a member still, start it, or give it up \
             with narad cluster forget; if it runs on a restored copy, decommission it, and then salvage this disk"
        }
        SalvageError::LostTopics(_) => {
            "create the topic first; one that has the same name now may be another user's"
        }
        SalvageError::BadRedirect(_) => {
            "without --into, the salvage names the lost topics; narad topic list shows the cluster's"
        }
        SalvageError::Refused { .. } => {
            "raise the topic's limit, or give --into a topic that takes such records; then run it again"
        }
        SalvageError::System(_) => "see the log",
    };
    CliError::new("salvage", error.to_string(), hint)
}

fn parse_redirect(text: &str) -> Result<Redirect, &'static str> {
    let (lost, topic) = text
        .split_once('=')
        .ok_or("write LOST=TOPIC, as in invoices=invoices")?;
    Ok(Redirect {
        lost: lost.into(),
        topic: topic.into(),
    })
}

/// The arguments of `narad recover-quorum`.
#[derive(Debug, Args)]
pub struct RecoverQuorumArgs {
    /// The survivor's data directory
    #[arg(value_parser = tilde_path_parser())]
    pub dir: PathBuf,
    /// Rebuild it, and lose the metadata changes that only the lost voters had
    #[arg(long)]
    pub accept_loss: bool,
}

/// The arguments of `narad salvage`.
#[derive(Debug, Args)]
pub struct SalvageArgs {
    /// The data directory of the forgotten node; for a backup or a copy, run narad restore first
    #[arg(value_parser = tilde_path_parser())]
    pub dir: PathBuf,
    /// Send the jobs of a topic that a recovery has lost to an existing topic; may be repeated
    #[arg(long, value_name = "LOST=TOPIC", value_parser = parse_redirect)]
    pub into: Vec<Redirect>,
    /// Also hand over the jobs that a move had given to another owner, in case that has lost them
    #[arg(long)]
    pub all: bool,
}
