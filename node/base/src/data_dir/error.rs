//! Why a data directory or a port cannot be used, and what to do about it.

use super::{FORMAT_VERSION, SECOND_CLUSTER};
use narad_core::ids::NodeId;
use narad_core::release::Release;
use std::net::SocketAddr;
use std::path::PathBuf;

/// A startup error that concerns the node's data directory or its ports.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process has locked the directory.
    #[error(
        "{path} is in use by another narad process{}: stop it first, or give this node its own --data-dir",
        .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    InUse {
        /// The path of the locked data directory.
        path: PathBuf,
        /// The process id found in the lock file.
        pid: Option<u32>,
    },
    /// The directory belongs to another node.
    #[error(
        "{path} belongs to node {found}, not to {asked}: give --node-id {found}, or another --data-dir. To reuse \
         the disk, first decommission {found}, or forget and salvage it, and only then empty the directory"
    )]
    OtherNode {
        /// The data directory's path.
        path: PathBuf,
        /// The node id stored in the directory.
        found: NodeId,
        /// The configured node id.
        asked: NodeId,
    },
    /// Another cluster has called the node as its member, before the node had founded one.
    #[error(
        "{node} founds no cluster, because a running one has called it as its member, and {path} is empty: mount \
         its disk, or replace `peers` by `join` and see \"Replacing a dead disk\" in the handbook. If the other \
         cluster is out of use, stop its nodes, and delete {path}/{SECOND_CLUSTER}"
    )]
    MemberOnEmptyDisk {
        /// The data directory's path.
        path: PathBuf,
        /// The node's id.
        node: NodeId,
    },
    /// Another cluster has called the node as its member, after the node had founded one.
    #[error(
        "{node} stays stopped: it has founded a second cluster on an empty disk, and the first has called it as \
         its member. To save the jobs that it has confirmed, delete {path}/{SECOND_CLUSTER}, and as the owner of \
         that directory run `narad serve --node-id {node} --data-dir {path} --listen 127.0.0.1:7520`. For each \
         topic, run `narad replay TOPIC --json --server 127.0.0.1:7520 | narad produce TOPIC --from-json --server \
         MEMBER`. Then see \"A second cluster\" in the handbook. If the first cluster is out of use, stop its nodes, \
         and only delete that file"
    )]
    SecondCluster {
        /// The data directory's path.
        path: PathBuf,
        /// The node's id.
        node: NodeId,
    },
    /// A newer release wrote the directory.
    #[error(
        "{path} has format {found}, and this program knows {FORMAT_VERSION} at most: start the newer narad that wrote it"
    )]
    NewerFormat {
        /// The data directory's path.
        path: PathBuf,
        /// The directory's format version.
        found: u64,
    },
    /// The cluster's upgrade to a newer release is finalised.
    #[error(
        "{path} needs release {oldest} or later, because that upgrade is finalised: start the newer narad"
    )]
    Finalized {
        /// The data directory's path.
        path: PathBuf,
        /// The oldest release that may open it.
        oldest: Release,
    },
    /// The directory's node.json cannot be read.
    #[error(
        "{path} cannot be understood ({reason}), and nothing was changed: copy that file from a backup of this \
         node, or move the directory's contents aside and run narad restore"
    )]
    Damaged {
        /// The path of the unreadable `node.json`.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// The directory contains files that are not Narad's.
    #[error("{path} is not empty and not a narad data directory: name an empty or a new one")]
    Foreign {
        /// The path of the directory with foreign files.
        path: PathBuf,
    },
    /// The target of a restore holds a node's data, or other files.
    #[error("{path} is not empty")]
    NotEmpty {
        /// The path of the directory.
        path: PathBuf,
    },
    /// The path is not a node's data directory.
    #[error("{path} is not the data directory of a node: name the --data-dir that the node ran on")]
    NoNode {
        /// The path that was given as the data directory.
        path: PathBuf,
    },
    /// The directory is new, and neither `--peers` nor `--join` is given.
    #[error(
        "{path} is new, so this node is not a member yet: say --peers ID=HOST:PORT,… to found a cluster \
         (this node included), or --join HOST:PORT to join one. If it was a member, mount its disk, or see \
         \"Replacing a dead disk\" in the handbook"
    )]
    NoCluster {
        /// The path of the new data directory.
        path: PathBuf,
    },
    /// The directory is new, and lies where jobs cannot last.
    #[error(
        "jobs cannot last in {path}, which is {reason}. If they may be lost, as in a trial, add \
         --allow-volatile-disk or set NARAD_ALLOW_VOLATILE_DISK=true"
    )]
    Volatile {
        /// The path of the new data directory.
        path: PathBuf,
        /// What kind of place that is, and what to do.
        reason: String,
    },
    /// A command that writes was given a backup.
    #[error("{path} is a backup or a copy of a data directory, and this command would change it")]
    Backup {
        /// The path of the backup.
        path: PathBuf,
    },
    /// `--restored=false` was given for a directory made by `restore --new-cluster`.
    #[error("{path} was restored with --new-cluster, so it is a copy: leave out --restored=false")]
    NotOriginal {
        /// The path of the restored data directory.
        path: PathBuf,
    },
    /// A port is taken, or its address is not one of this machine.
    #[error(
        "{flag} {addr} cannot be bound ({source}): {}",
        match .source.kind() {
            std::io::ErrorKind::AddrNotAvailable => "bring up the interface that has this address, or choose another",
            _ => "stop what uses it, which may be a node that runs already, or choose another address",
        }
    )]
    Port {
        /// The flag that set the address.
        flag: &'static str,
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The bind error.
        source: std::io::Error,
    },
    /// A file operation failed.
    #[error("cannot {action} {path}: {source}{}", narad_storage::access::explain(.path, .source))]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The path of the operation.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
}
