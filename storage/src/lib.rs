//! Partition logs, copies in progress and the ingress WAL, on O_DIRECT io_uring.
//!
//! Invariants: a confirmed record is durable. Recovery and moves expose only records that a client
//! sent. Damage is reported and skipped, never cut away. After a failed write or sync, a log takes
//! no appends until it is reopened.
//!
//! Every handle stays on the executor that opened it; records and batches may cross threads.
//! `FORMAT.md` describes the bytes of every file.

#[cfg(test)]
narad_hooks::runtime_hooks!();

pub mod access;
pub mod backup;
pub mod error;
pub mod fault;
mod files;
pub mod format;
pub mod hardware;
pub mod layout;
pub mod limits;
pub mod log;
pub mod memory;
pub mod offline;
pub mod options;
#[cfg(feature = "failpoints")]
pub mod readers;
pub mod scan;
pub mod staging;
pub mod uring;
pub mod wal;

mod affinity;
mod aligned;
mod block;
mod direct;
mod disk;
mod extents;
mod removal;
mod store;

pub use affinity::unpin_thread;
pub use block::{block_bytes, has_volatile_cache};
pub use direct::read_durable;
pub use disk::{
    Flush, change_names, prepare_executor, share_disk, take_write_progress,
    wait_for_priority_writes, wake_copies, with_low_priority, with_write_priority,
};
pub use error::{AppendError, StageError, StorageError};
pub use files::{more_open_files_than, open_files};
pub use format::batch::{Batch, StoredRecord};
pub use format::record::{Record, RecordRef};
pub use layout::{FoundCopy, FoundStaging};
pub use log::{Log, PendingAppend, Pin, SalvageBatch, SalvageReader, Saved};
pub use options::Options;
pub use removal::{RemovalPace, removed_bytes, set_removal_pace};
pub use scan::{FrameScanner, ScanEvent};
pub use staging::{
    RecordVisitor, StageBuf, Staging, WriteGate, WritePriority, installed_manifest, rescue_staging,
    roll_back_install,
};
pub use store::LogStats;
pub use store::cache::{cached_bytes, limit_caches};
pub use store::compact::Compacted;
pub use store::installed::InstalledCopy;
pub use store::missing::MissingSegment;
pub use store::queued::AppendedRange;
pub use store::read::ReadBatch;
pub use store::report::{Cut, Damage, RecoveryReport};
pub use store::scrub::ScrubReport;
pub use store::spans::Span;
pub use wal::{Wal, WalEntry, WalOptions, WalPending, WalRecovery};

/// A test directory on the build's disk, because `/tmp` may lack O_DIRECT. Only `close` removes the
/// directory, so a failed test keeps its files.
#[cfg(test)]
fn temp_dir() -> tempfile::TempDir {
    let program = std::env::current_exe().unwrap();
    tempfile::Builder::new()
        .prefix("storage-test-")
        .disable_cleanup(true)
        .tempdir_in(program.parent().unwrap())
        .unwrap()
}
