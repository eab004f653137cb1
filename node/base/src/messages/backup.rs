//! What a backup asks of a shard.

use super::ReplySender;
use narad_storage::backup::BackupFile;
use narad_wire::error::WireFault;
use std::path::PathBuf;
use tokio::sync::mpsc;

/// Takes the outcome of a [`BackupRequest`].
pub type BackupAnswer<T> = ReplySender<Result<T, WireFault>>;

/// A shard's part in a backup. Dropping it releases the shard's logs, and allows moves again.
pub struct PinnedShard {
    /// The directories of the shard's logs and WALs.
    pub dirs: Vec<PathBuf>,
    pub requests: mpsc::Sender<BackupRequest>,
}

/// The steps of a backup, in their order.
pub enum BackupRequest {
    /// Name the files that say what is done in one log or WAL.
    Positions {
        dir: PathBuf,
        answer: BackupAnswer<Vec<BackupFile>>,
    },
    CutLogs {
        answer: BackupAnswer<Vec<LogCut>>,
    },
    CutWals {
        answer: BackupAnswer<WalCuts>,
    },
    /// A log or WAL is copied. This fails if it has lost its pin.
    Release {
        dir: PathBuf,
        answer: BackupAnswer<()>,
    },
}

/// The records of one log or WAL that a backup takes.
pub struct LogCut {
    pub dir: PathBuf,
    pub files: Vec<BackupFile>,
    /// It deletes records by itself, and so grows for as long as it is pinned.
    pub is_deleting: bool,
}

#[derive(Default)]
pub struct WalCuts {
    pub wals: Vec<LogCut>,
    /// Files that replace those of [`BackupRequest::Positions`].
    pub corrected: Vec<BackupFile>,
}
