//! The errors of storage; each says where it happened and what to do next.
//!
//! Invariants: an error names its file or directory, distinguishes "nothing was changed" from "the
//! log has stopped", and keeps the operating system's error.

use narad_core::ids::{CopyId, Offset, PartitionKey};
use std::io;
use std::path::{Path, PathBuf};

/// A failure of a storage operation outside the append path.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system refused an operation.
    #[error("{op} {}: {source}{}", path.display(), hint(path, source))]
    Io {
        /// The operation.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// A file was written by a newer version of this program.
    #[error(
        "{}: format version {found} is newer than {supported}, which this program knows; \
         start the version that wrote it, nothing was changed",
        path.display()
    )]
    NewerVersion {
        /// The file.
        path: PathBuf,
        /// Version in the file.
        found: u32,
        /// Newest version that this build reads.
        supported: u32,
    },
    /// A file belongs to something else: another topic incarnation, partition or kind.
    #[error(
        "{}: belongs to {found}, expected {expected}; move the file out of this directory",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The owner that the file names.
        found: String,
        /// The owner that the directory names.
        expected: String,
    },
    /// Damage that does not allow the operation; reads of undamaged parts still work.
    #[error("{}: {what}; `narad verify` on the data directory lists all damage", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// A read neither advanced nor found a reason to try again, so it was ended.
    #[error(
        "{}: a read makes no progress at offset {offset}; nothing was changed; this is a bug, \
         please report it, and restart the node if the error repeats",
        path.display()
    )]
    Stalled {
        /// The directory of the partition's copy, or of the WAL.
        path: PathBuf,
        /// The offset that the read could not pass.
        offset: Offset,
    },
    /// The copy does not exist.
    #[error("{}: there is no copy {copy} here", path.display())]
    NoSuchCopy {
        /// The copy asked for.
        copy: CopyId,
        /// The directory that is missing.
        path: PathBuf,
    },
    /// The copy (or WAL) exists already.
    #[error("{}: exists already", path.display())]
    Exists {
        /// The existing directory.
        path: PathBuf,
    },
    /// The log has stopped or was closed.
    #[error("{}: stopped: {reason}; reopen it to recover", path.display())]
    Closed {
        /// Directory of the log.
        path: PathBuf,
        /// The failure that stopped the log, or "closed".
        reason: String,
    },
}

fn hint(path: &Path, error: &io::Error) -> String {
    let hint = match error.raw_os_error() {
        Some(code) if code == nix::libc::ENOSPC => " (free space on this disk; no data was lost)",
        Some(code) if code == nix::libc::EINVAL => {
            " (does the file system support O_DIRECT? tmpfs does not)"
        }
        Some(code) if code == nix::libc::EIO => " (the disk reports a fault: check its health)",
        _ => return crate::access::explain(path, error),
    };
    hint.to_owned()
}

impl StorageError {
    pub(crate) fn io(op: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            op,
            path: path.to_path_buf(),
            source,
        }
    }

    pub(crate) fn damaged(path: &Path, what: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_path_buf(),
            what: what.into(),
        }
    }

    /// The operating system's error, if it caused this one.
    pub fn os_error(&self) -> Option<&io::Error> {
        match self {
            Self::Io { source, .. } => Some(source),
            _ => None,
        }
    }

    /// Whether the disk or the quota is full.
    pub fn is_full(&self) -> bool {
        self.os_error().is_some_and(is_full)
    }

    /// Whether the file system is read-only, or the file is immutable.
    pub(crate) fn is_read_only(&self) -> bool {
        let code = self.os_error().and_then(io::Error::raw_os_error);
        matches!(code, Some(nix::libc::EROFS | nix::libc::EPERM))
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    error.raw_os_error() == Some(nix::libc::ENOSPC)
        || error.raw_os_error() == Some(nix::libc::EDQUOT)
        || error.kind() == io::ErrorKind::StorageFull
}

/// Why an append was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The log was closed, or a write or sync failed. The outcome of this append is unknown: its
    /// records may reappear after recovery.
    #[error("the log takes no appends: {reason}; reopen it to recover")]
    Closed {
        /// The failure that stopped the log, or "closed".
        reason: String,
    },
    /// There is no room: the disk is (nearly) full or the WAL's cap is reached. Nothing was
    /// written.
    #[error("no room for {needed} bytes ({available} available); free space or raise the cap")]
    Full {
        /// Bytes wanted.
        needed: u64,
        /// Bytes that may still be used.
        available: u64,
    },
    /// Too many bytes wait to be written. Nothing was written; try again later.
    #[error("{queued} bytes wait to be written (at most {limit}); try again")]
    Busy {
        /// Bytes in the queue.
        queued: usize,
        /// The bound.
        limit: usize,
    },
    /// A record or the whole batch is larger than allowed. Nothing was written; split the batch.
    #[error("{bytes} bytes are more than the {limit} allowed; split the batch")]
    TooLarge {
        /// Size found.
        bytes: usize,
        /// Size allowed.
        limit: usize,
    },
}

/// A failure of the target side of a move.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// An error of the local disk.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A chunk does not start at the staged length. Nothing was written; resume from that length.
    #[error("chunk at {at} of segment {segment:?} does not continue the {staged} bytes staged")]
    NotContiguous {
        /// The segment.
        segment: narad_core::manifest::SegmentId,
        /// Position of the chunk.
        at: u64,
        /// Bytes staged.
        staged: u64,
    },
    /// The disk would be left with less free space than its reserve. Nothing of the chunk was
    /// taken.
    #[error(
        "no room for {needed} bytes of the copy ({available} available beside the reserve); \
         free space on this disk, the copy then goes on from where it is"
    )]
    Full {
        /// Bytes wanted.
        needed: u64,
        /// Bytes that may still be used.
        available: u64,
    },
    /// The received bytes cannot belong to this segment. The chunk is dropped and the segment is
    /// rewound; resume from its staged length.
    #[error("segment {segment:?} at byte {at}: {what}")]
    BadBytes {
        /// The segment.
        segment: narad_core::manifest::SegmentId,
        /// Position in the segment.
        at: u64,
        /// A description of the damage.
        what: String,
    },
    /// The staged bytes differ from the capture, so no end state was written. Compare prefixes and
    /// copy the difference again.
    #[error("staged copy of {key} differs from the capture: {what}")]
    Mismatch {
        /// The partition.
        key: PartitionKey,
        /// The first difference.
        what: String,
    },
    /// The staged records end before the high-watermark that must be reproduced.
    #[error("staged copy of {key} ends at {end}, below the high-watermark {hwm}")]
    Short {
        /// The partition.
        key: PartitionKey,
        /// Offset after the last staged record.
        end: Offset,
        /// The high-watermark of the capture.
        hwm: Offset,
    },
    /// A real copy of the partition is on this node (rule R1): salvage and reclaim it first.
    #[error(
        "{copy} is on this node; it must be salvaged and reclaimed before another is installed"
    )]
    RealCopyExists {
        /// The copy found.
        copy: CopyId,
    },
    /// The steps of an install were called out of order.
    #[error("the copy of {key} must be prepared, installed and finished in that order")]
    OutOfOrder {
        /// The partition.
        key: PartitionKey,
    },
}
