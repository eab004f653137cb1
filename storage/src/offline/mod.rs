//! Looking at a data directory without a node: nothing is changed, no executor is needed.
//!
//! What this module keeps true: it uses the same readers as recovery, and says everything that recovery
//! would say, and more: every byte of every segment is checked.

mod dump;
mod verify;

pub use dump::dump;
pub use verify::{LogReport, Report, verify};

use crate::direct::Pieces;
use crate::error::StorageError;
use crate::format::list::Totals;
use crate::format::segment::{Owner, SegmentIdent};
use crate::scan::{FrameScanner, ScanEvent};
use crate::store::recover::scan_error;
use std::path::Path;

/// Scans the first `upto` bytes of a segment's file.
fn scan(
    path: &Path,
    ident: SegmentIdent,
    upto: u64,
    sink: &mut dyn FnMut(ScanEvent),
) -> Result<FrameScanner, StorageError> {
    let fail = |e| StorageError::io("read", path, e);
    let mut pieces = Pieces::open(path, upto).map_err(fail)?;
    let mut scanner = FrameScanner::resume(ident, Totals::empty(ident.id.base));
    while let Some(piece) = pieces.next().map_err(fail)? {
        scanner
            .feed(piece, sink)
            .map_err(|e| scan_error(path, ident, &e))?;
    }
    Ok(scanner)
}

/// Whose directory this is: by its name, or, of a WAL, by its identity file.
fn owner_of(dir: &Path) -> Option<Owner> {
    let name = dir.file_name()?.to_str()?;
    if let Some(key) = crate::layout::key_of_name(name) {
        return Some(Owner::Partition(key));
    }
    crate::wal::known_identity(dir).ok()?.ok()?.map(Owner::Wal)
}
