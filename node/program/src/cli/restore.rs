//! `narad restore`: creates a node's data directory from a backup.
//!
//! Invariants: no node starts on the directory before it is whole and has its final identity.

use clap::builder::BoolishValueParser;
use narad_base::data_dir::copying::{DirectoryCopy, list_recursively};
use narad_base::data_dir::{self, DataDirError, claim, private, restored};
use narad_cli::{CliError, CliResult, print_result};
use narad_core::ids::NodeId;
use narad_text::user_input::tilde_path_parser;
use serde_json::json;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The directory inside the new data directory in which the copy is made; the data directory may be
/// a mount point.
const STAGE: &str = "restoring";

/// The arguments of `narad restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// One node's backup, DIR/ID
    #[arg(value_parser = tilde_path_parser())]
    backup: PathBuf,
    /// The new data directory: empty, or not there yet
    #[arg(long, value_name = "DIR", value_parser = tilde_path_parser())]
    data_dir: PathBuf,
    /// The whole cluster is being restored, and this node starts first. Use it for exactly one node
    #[arg(long)]
    first: bool,
    /// Make a separate cluster, which the original's nodes reject. Give every node the same name
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    new_cluster: Option<String>,
    /// Restore even where jobs cannot last: in memory, on an overlay, or on a disk that is mounted
    /// without barriers
    #[arg(long, value_parser = BoolishValueParser::new(), env = "NARAD_ALLOW_VOLATILE_DISK")]
    allow_volatile_disk: bool,
}

fn parse_name(name: &str) -> Result<String, String> {
    NodeId::parse(name)
        .map(|name| name.0)
        .map_err(|error| format!("the name {error}"))
}

fn not_restored(error: impl std::fmt::Display) -> CliError {
    CliError::new(
        "file",
        format!("nothing is restored: {error}"),
        "name an empty --data-dir with room, which you may write",
    )
}

fn not_vacant(error: DataDirError) -> CliError {
    match error {
        DataDirError::InUse { .. } | DataDirError::NotEmpty { .. } => CliError {
            hint:
                "stop the node and move the directory's contents aside, or name an empty --data-dir"
                    .into(),
            ..not_restored(error)
        },
        _ => not_restored(error),
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<DirectoryCopy> {
    let copying = DirectoryCopy::begin(from, &to.join(STAGE))?;
    let paths = list_recursively(from)?;
    private::restrict_to_owner(to);
    let files = paths.iter().flat_map(|path| path.metadata());
    copying.check_free_space(files.map(|file| file.len()))?;
    for path in &paths {
        if path.is_dir() {
            copying.create_directory(path)?;
        } else {
            copying.copy_file(path)?;
        }
    }
    Ok(copying)
}

fn mark_as_copy(dir: &Path, args: &RestoreArgs) -> Result<(), DataDirError> {
    data_dir::contents::clear_backup_totals(dir)?;
    restored::set_restored(dir, true)?;
    restored::set_quorum_recovered(dir, args.first)?;
    match &args.new_cluster {
        Some(name) => restored::assign_new_cluster_identity(dir, name),
        None => Ok(()),
    }
}

/// Makes the node the only voter, so that the other restored nodes can join it.
fn make_first(dir: &Path) -> CliResult {
    let dir = data_dir::lock_existing(dir).map_err(not_restored)?;
    super::executor("restore")?.run(async {
        narad_storage::prepare_executor(dir.path())
            .await
            .map_err(super::offline::storage_to_cli_error)?;
        narad_control::restore::make_sole_voter(dir.path(), dir.node_id(), dir.cluster_id())
            .await
            .map_err(super::rescue::quorum_recovery_cli_error)
    })
}

/// Moves the restored files into the data directory. `node.json` goes last, so that no node starts
/// on a partial restore.
fn install(copying: &DirectoryCopy, to: &Path, owner: &std::fs::Metadata) -> io::Result<()> {
    if nix::unistd::geteuid().is_root() {
        let paths = list_recursively(&copying.partial)?;
        for path in paths.iter().map(PathBuf::as_path).chain([to]) {
            std::os::unix::fs::lchown(path, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    copying.sync_and_rename()?;
    let stage = to.join(STAGE);
    let mut names = stage
        .read_dir()?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort_by_key(|name| name == "node.json");
    for name in names {
        std::fs::rename(stage.join(&name), to.join(&name))?;
        std::fs::File::open(to)?.sync_all()?;
    }
    std::fs::remove_dir(stage)
}

/// Runs `narad restore`: copies a backup into a data directory, and verifies the result.
pub(super) fn run_restore_command(args: &RestoreArgs, as_json: bool) -> CliResult {
    let from = &args.backup;
    let to = &std::path::absolute(&args.data_dir)?;
    if !from.join("node.json").is_file() || from.extension().is_some_and(|end| end == "partial") {
        return Err(CliError::usage(
            format!("{} is not a finished backup of a node", from.display()),
            "name DIR/ID of narad backup DIR",
        ));
    }
    if data_dir::is_in_use(from) {
        return Err(CliError::new(
            "file",
            format!("nothing is restored: a node runs on {}", from.display()),
            "copy a running node with narad backup",
        ));
    }

    if !args.allow_volatile_disk {
        data_dir::check_jobs_can_last(to).map_err(|error| CliError {
            hint: "name a --data-dir on a disk that keeps its data".into(),
            ..not_restored(error)
        })?;
    }

    private::set_restrictive_umask();
    // Root gives the files to the data directory's owner or, if there is none yet, to the backup's.
    let owner = to.metadata().or_else(|_| from.metadata());
    let owner = owner.map_err(not_restored)?;
    let lock = claim::vacate_for_restore(to).map_err(not_vacant)?;

    let partial_copy = copy(from, to).map_err(not_restored)?;
    mark_as_copy(&partial_copy.partial, args).map_err(not_restored)?;
    if args.first {
        make_first(&partial_copy.partial)?;
    }
    install(&partial_copy, to, &owner).map_err(not_restored)?;
    drop(lock);

    // An incomplete or damaged backup is still restored. That is reported first, and the error
    // after it.
    let completeness = super::offline::check_backup_complete(from);
    let is_clean = completeness.is_ok()
        && narad_storage::offline::verify(to)
            .map_err(super::offline::storage_to_cli_error)?
            .is_clean();

    let dir = to.display().to_string();
    let text = match &args.new_cluster {
        Some(name) => format!(
            "{dir} is restored into the new cluster {name}; start the node on it, with the new addresses in --peers or --join"
        ),
        None => {
            format!("{dir} is restored; start the node on it, and never again on its old directory")
        }
    };
    let fields = json!({ "data_dir": dir, "first": args.first, "new_cluster": args.new_cluster, "clean": is_clean });
    print_result(as_json, &fields, text)?;

    completeness?;
    if is_clean {
        Ok(())
    } else {
        Err(CliError::new(
            "corrupt",
            "the backup has damage",
            "narad verify lists it; the node serves the other records",
        ))
    }
}
