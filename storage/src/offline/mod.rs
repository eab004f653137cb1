//! Read-only inspection of a data directory, without a node or an executor.
//!
//! Invariants: the decoders are those of recovery, so every finding of recovery is reported. Unlike
//! recovery, every byte of every segment is checked.

mod dump;
mod verify;

pub use dump::dump;
pub use verify::{LogReport, Report, verify};

use crate::direct::ChunkReader;
use crate::error::StorageError;
use crate::format::list::Totals;
use crate::format::segment::{Owner, SegmentIdent};
use crate::scan::{FrameScanner, ScanEvent};
use crate::store::scanning::scan_error;
use std::path::Path;

/// Scans the first `upto` bytes of a segment's file.
fn scan(
    path: &Path,
    ident: SegmentIdent,
    upto: u64,
    sink: &mut dyn FnMut(ScanEvent),
) -> Result<FrameScanner, StorageError> {
    let fail = |e| StorageError::io("read", path, e);
    let mut reader = ChunkReader::open(path, upto).map_err(fail)?;
    let mut scanner = FrameScanner::resume(ident, Totals::empty(ident.id.base));
    while let Some(chunk) = reader.next().map_err(fail)? {
        scanner
            .feed(chunk, sink)
            .map_err(|e| scan_error(path, ident, &e))?;
    }
    Ok(scanner)
}

/// The owner of a log directory: from its name, or from the identity file of a WAL.
fn owner_of(dir: &Path) -> Option<Owner> {
    let name = dir.file_name()?.to_str()?;
    if let Some(key) = crate::layout::key_of_name(name) {
        return Some(Owner::Partition(key));
    }
    crate::wal::known_identity(dir).ok()?.ok()?.map(Owner::Wal)
}
