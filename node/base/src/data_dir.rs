//! Opens and locks a node's data directory, checks its identity, and checks that the node's ports
//! are free.
//!
//! Invariants: a start that is refused here leaves nothing behind; two processes never share a
//! directory; once a cluster may count on a directory ([`claim`]), it keeps its node id and its
//! disk identity for ever, so a wiped disk under an old id is recognised; once it is known which
//! cluster it belongs to, that stays as well.

pub mod claim;
pub mod contents;
pub mod copying;
mod error;
mod persistence;
mod power;
pub mod private;
pub mod restored;
pub mod second_cluster;

pub use error::DataDirError;
pub use persistence::VolatileStorageKind;
use persistence::warn_unless_persistent;
pub use persistence::{check_jobs_can_last, disk_warning};
use power::sync_file_system;

use crate::clock::wall_ms;
use crate::config::{BootstrapMode, Config, NODE_FILE, has_node};
use crate::limits;
use crate::process::ports;
use narad_core::ids::{ClusterId, NodeId, WallMs};
use narad_core::release::Release;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The newest format version of data directories. One gets it when its cluster's upgrade is
/// finalised, because releases before 0.20.0 refuse it, and know no `oldest_release`.
pub const FORMAT_VERSION: u32 = 2;
/// The format version of new data directories, which every release opens.
const FIRST_FORMAT_VERSION: u32 = 1;
pub(crate) const LOCK: &str = "LOCK";
/// An empty file: the node's id and address are those of a member of another cluster.
const SECOND_CLUSTER: &str = "second-cluster";

/// Held while a running node changes `node.json`, so that two threads lose none of their changes.
static CHANGING_NODE_FILE: Mutex<()> = Mutex::new(());

/// The contents of `node.json`, which identifies the node and cluster that own a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentityFile {
    /// The data directory's format version.
    pub format: u32,
    /// The id of the node that owns the data directory.
    pub node_id: NodeId,
    /// Identity of this directory, drawn at random when it was made.
    pub disk: u64,
    /// When the directory was created.
    pub created_ms: WallMs,
    /// The id of the cluster that the data directory belongs to, once the node has learnt it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// The cluster name that was given to `restore --new-cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// The oldest release that may open the directory, once an upgrade has been finalised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_release: Option<Release>,
    /// The release that has made the directory, from 0.21.0 on. It is only shown, and earlier
    /// releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_release: Option<Release>,
    /// In an unmodified backup: its original file totals, for detecting an incomplete copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<contents::BackupFileTotals>,
}

/// A data directory held by this process until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    node: NodeIdentityFile,
    fresh: bool,
    restored: bool,
    // The lock lives as long as this handle.
    _lock: File,
}

/// Listeners that were bound while the ports were probed.
#[derive(Debug)]
pub struct BoundTcpListeners {
    /// The listener for partition copies.
    pub bulk: TcpListener,
    /// The listeners of the HTTP port, one for each shard; empty without that port.
    pub http: Vec<TcpListener>,
}

impl DataDir {
    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id of the node that owns the directory.
    pub fn node_id(&self) -> &NodeId {
        &self.node.node_id
    }

    /// The random id that the data directory got when it was created.
    pub fn disk_id(&self) -> u64 {
        self.node.disk
    }

    /// The release that has made the data directory.
    pub fn first_release(&self) -> Release {
        self.node.first_release.unwrap_or(Release::UNKNOWN)
    }

    /// The id of the cluster that the data directory belongs to, if the node has learnt it.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.node.cluster
    }

    /// Whether the directory is a restored copy.
    pub fn is_restored_copy(&self) -> bool {
        self.restored
    }

    /// Whether this process created the directory.
    pub fn is_newly_created(&self) -> bool {
        self.fresh
    }
}

/// Binds the ports for partition copies and HTTP, and checks that the RPC port is free. The shards
/// bind that port later with SO_REUSEPORT, which would succeed even if another process used it.
///
/// # Errors
/// [`DataDirError::Port`] for the first that is taken.
pub fn bind_ports(config: &Config) -> Result<BoundTcpListeners, DataDirError> {
    let bind = |flag: &'static str, addr: SocketAddr| {
        TcpListener::bind(addr).map_err(|source| DataDirError::Port { flag, addr, source })
    };
    ports::check_port_free(config.listen).map_err(|source| DataDirError::Port {
        flag: "--listen",
        addr: config.listen,
        source,
    })?;
    Ok(BoundTcpListeners {
        bulk: bind("--bulk", config.bulk)?,
        http: match config.http {
            Some(addr) => {
                ports::bind_reuseport(addr, config.shards).map_err(|source| DataDirError::Port {
                    flag: "--http",
                    addr,
                    source,
                })?
            }
            None => Vec::new(),
        },
    })
}

/// Locks the directory for this process. Creates it if it is new and the configuration names a
/// cluster to found or join, unless jobs cannot last there.
///
/// # Errors
/// [`DataDirError`]; a refused directory is left as it was.
pub fn open_and_lock(config: &Config) -> Result<DataDir, DataDirError> {
    let path = config.data_dir.as_path();
    if inspect(path, config)?.is_none() {
        private::create_dirs_durably(path).map_err(io("create", path))?;
    }
    let lock = lock(path)?;
    warn_unless_persistent(path);

    // Another process may have initialised the directory between the first check and the lock.
    let (node, fresh) = match inspect(path, config)? {
        Some(node) => (node, false),
        None => {
            claim::clear_if_free(path)?;
            (write_node(path, config)?, true)
        }
    };

    if !fresh {
        sync_file_system(&lock).map_err(io("sync", path))?;
    }
    remove_leftovers(path);
    contents::clear_backup_totals(path)?;
    private::restrict_to_owner(path);

    Ok(DataDir {
        path: path.to_path_buf(),
        node,
        fresh,
        restored: restored::detect_copy(path, config.restored.filter(|_| !fresh))?,
        _lock: lock,
    })
}

/// Checks that [`open_and_lock`] would accept the data directory once it is unlocked. Changes
/// nothing. Returns the oldest release that may open it.
pub fn check_can_open(config: &Config) -> Result<Release, DataDirError> {
    let path = config.data_dir.as_path();
    let node = inspect(path, config)?;
    warn_unless_persistent(path);

    // A link that leads nowhere counts as well, because a start cannot make a directory there.
    let is_present = |at: &&Path| at.symlink_metadata().is_ok();
    let nearest = path.ancestors().find(is_present).unwrap_or(path);
    narad_storage::access::check(nearest).map_err(io("write to", path))?;

    let finalized = node.and_then(|node| node.oldest_release);
    Ok(finalized
        .unwrap_or(Release::UNKNOWN)
        .max(Release::OLDEST_PEER))
}

/// Locks the existing directory of a stopped node, whatever its id, for a command that writes to
/// it. What `narad backup` has made is refused.
///
/// # Errors
/// [`DataDirError`]; the directory is left as it was.
pub fn lock_existing(path: &Path) -> Result<DataDir, DataDirError> {
    if !has_node(path) {
        return Err(DataDirError::NoNode {
            path: path.to_path_buf(),
        });
    }

    // This comes first, because taking the lock writes a file.
    if read_node_file(path)?.backup.is_some() {
        return Err(DataDirError::Backup {
            path: path.to_path_buf(),
        });
    }

    let lock = lock(path)?;
    sync_file_system(&lock).map_err(io("sync", path))?;
    Ok(DataDir {
        // The runtime opens no directory by a relative path.
        path: std::path::absolute(path).map_err(io("find", path))?,
        node: read_node_file(path)?,
        fresh: false,
        restored: false,
        _lock: lock,
    })
}

/// Whether a node runs on the directory. Changes nothing.
pub fn is_in_use(path: &Path) -> bool {
    File::open(path.join(LOCK))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DataDirError {
    let path = path.to_path_buf();
    move |source| DataDirError::Io {
        action,
        path,
        source,
    }
}

/// Reads `node.json` without changing anything. `None` for an unused directory that may be
/// initialised.
fn inspect(path: &Path, config: &Config) -> Result<Option<NodeIdentityFile>, DataDirError> {
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return allowed_to_make(path, config).map(|()| None);
        }
        Err(error) => return Err(io("read", path)(error)),
    };
    let mut foreign = false;
    for entry in entries {
        let name = entry.map_err(io("read", path))?.file_name();
        if name == NODE_FILE {
            return read_node(path, config);
        }
        foreign |= !claim::counts_as_empty(&name.to_string_lossy());
    }
    if foreign {
        return Err(DataDirError::Foreign {
            path: path.to_path_buf(),
        });
    }
    allowed_to_make(path, config).map(|()| None)
}

fn allowed_to_make(path: &Path, config: &Config) -> Result<(), DataDirError> {
    if config.start == BootstrapMode::Restart {
        return Err(DataDirError::NoCluster {
            path: path.to_path_buf(),
        });
    }
    if config.allows_volatile_disk {
        return Ok(());
    }
    check_jobs_can_last(path)
}

fn read_node(path: &Path, config: &Config) -> Result<Option<NodeIdentityFile>, DataDirError> {
    let node = read_node_file(path)?;
    if second_cluster::is_marked(config) {
        second_cluster::check_may_begin_anew(config)?;
    } else if node.node_id == config.node_id {
        return Ok(Some(node));
    }
    if claim::is_free(path) {
        return allowed_to_make(path, config).map(|()| None);
    }

    Err(DataDirError::OtherNode {
        path: path.to_path_buf(),
        found: node.node_id,
        asked: config.node_id.clone(),
    })
}

fn read_node_file(path: &Path) -> Result<NodeIdentityFile, DataDirError> {
    let file_path = path.join(NODE_FILE);
    let damaged = |reason: String| DataDirError::Damaged {
        path: file_path.clone(),
        reason,
    };

    let mut text = String::new();
    File::open(&file_path)
        .and_then(|file| {
            file.take(limits::IDENTITY_FILE_MAX_BYTES)
                .read_to_string(&mut text)
        })
        .map_err(io("read", &file_path))?;

    let value: serde_json::Value =
        serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;

    // Check the format version first: a newer release's file may have other fields.
    let format = value
        .get("format")
        .and_then(serde_json::Value::as_u64)
        .ok_or_else(|| damaged("it names no format".into()))?;
    if format > u64::from(FORMAT_VERSION) {
        return Err(DataDirError::NewerFormat {
            path: path.to_path_buf(),
            found: format,
        });
    }

    let node: NodeIdentityFile =
        serde_json::from_value(value).map_err(|error| damaged(error.to_string()))?;
    match node.oldest_release {
        Some(oldest) if oldest > Release::current() => Err(DataDirError::Finalized {
            path: path.to_path_buf(),
            oldest,
        }),
        _ => Ok(node),
    }
}

/// Takes the directory's lock, which lasts as long as the returned file is open.
fn lock(path: &Path) -> Result<File, DataDirError> {
    let lock_path = path.join(LOCK);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&lock_path)
        .map_err(io("open", &lock_path))?;

    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut text = String::new();
            let pid = (&file)
                .take(32)
                .read_to_string(&mut text)
                .ok()
                .and_then(|_| text.trim().parse().ok());
            return Err(DataDirError::InUse {
                path: path.to_path_buf(),
                pid,
            });
        }
        Err(TryLockError::Error(source)) => return Err(io("lock", &lock_path)(source)),
    }

    // The pid is only for a second process's error message. The kernel's lock works even if this
    // write fails on a full disk.
    let _ = file
        .set_len(0)
        .and_then(|()| write!(file, "{}", std::process::id()));
    Ok(file)
}

/// Deletes the disk probe files and temporary files that a killed process left behind.
fn remove_leftovers(path: &Path) {
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        if is_leftover(&entry.file_name().to_string_lossy()) {
            // A file that cannot be deleted only wastes a few blocks until the next start.
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

fn is_leftover(name: &str) -> bool {
    name.starts_with(".probe-")
        || name.starts_with(".bulk-probe-")
        || name.ends_with(&temporary(".json"))
}

fn temporary(name: &str) -> String {
    format!("{name}.new")
}

fn write_node(path: &Path, config: &Config) -> Result<NodeIdentityFile, DataDirError> {
    let node = NodeIdentityFile {
        format: FIRST_FORMAT_VERSION,
        node_id: config.node_id.clone(),
        // A disk id is never zero, so that a missing field is recognised.
        disk: rand::random::<u64>().max(1),
        created_ms: wall_ms(),
        cluster: None,
        cluster_name: None,
        oldest_release: None,
        first_release: Some(Release::current()),
        backup: None,
    };
    claim::set_unclaimed(path, true)?;
    save_node(path, &node)?;
    // Sync the parent too, so that a newly created data directory survives a power cut.
    if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
        sync_dir(parent)?;
    }
    Ok(node)
}

/// Durably stores the cluster id in a directory that this process has locked. An existing id is
/// never overwritten.
///
/// # Errors
/// [`DataDirError`]; then nothing is noted.
pub fn save_cluster_id(path: &Path, cluster: ClusterId) -> Result<(), DataDirError> {
    let _changing = CHANGING_NODE_FILE
        .lock()
        .unwrap_or_else(PoisonError::into_inner);

    let mut node = read_node_file(path)?;
    if node.cluster.is_some() {
        return Ok(());
    }
    node.cluster = Some(cluster);
    claim::set_unclaimed(path, false)?;
    save_node(path, &node)
}

/// Durably closes a directory that this process has locked to the releases before `oldest`.
///
/// # Errors
/// [`DataDirError`]; then nothing is noted.
pub fn save_oldest_release(path: &Path, oldest: Release) -> Result<(), DataDirError> {
    let _changing = CHANGING_NODE_FILE
        .lock()
        .unwrap_or_else(PoisonError::into_inner);

    let mut node = read_node_file(path)?;
    if node.oldest_release >= Some(oldest) {
        return Ok(());
    }

    node.format = FORMAT_VERSION;
    node.oldest_release = Some(oldest);
    save_node(path, &node)?;
    tracing::info!(%oldest, "the upgrade is finalised: earlier releases cannot run on this data directory");
    Ok(())
}

/// Replaces `node.json` as a whole.
fn save_node(path: &Path, node: &NodeIdentityFile) -> Result<(), DataDirError> {
    replace_json_file(path, NODE_FILE, |_| Ok(node))
}

/// Atomically and durably replaces a small JSON file in the data directory. The `content` callback
/// gets the new file.
pub fn replace_json_file<T: Serialize>(
    path: &Path,
    name: &str,
    content: impl FnOnce(&File) -> std::io::Result<T>,
) -> Result<(), DataDirError> {
    let new = path.join(temporary(name));
    let file_path = path.join(name);
    let mut file = File::create(&new).map_err(io("create", &new))?;
    content(&file)
        .and_then(|value| file.write_all(&serde_json::to_vec_pretty(&value)?))
        .and_then(|()| file.sync_all())
        .map_err(io("write", &new))?;
    std::fs::rename(&new, &file_path).map_err(io("rename", &new))?;
    sync_dir(path)
}

fn sync_dir(path: &Path) -> Result<(), DataDirError> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(io("sync", path))
}

#[cfg(test)]
mod tests;
