//! Exposes the decoders of private file formats to fuzzers in test builds.
//!
//! Invariants: these wrappers add no logic, so a fuzzer runs the code that opens a directory.

use crate::error::StorageError;
use crate::format::FormatError;
use crate::format::list::{Marks, Totals};
use crate::format::progress::Progress;
use crate::format::record::Record;
use crate::wal::{self, WalEntry};
use narad_core::ids::WalId;
use narad_core::manifest::SegmentId;
use std::path::Path;

/// Reads the identity file of a WAL.
///
/// # Errors
/// [`FormatError`] when the bytes are not an identity that this version knows.
pub fn wal_identity(bytes: &[u8]) -> Result<WalId, FormatError> {
    wal::decode_identity(bytes)
}

/// The bytes of the identity file of a WAL.
pub fn wal_identity_bytes(id: WalId) -> Vec<u8> {
    wal::encode_identity(id)
}

/// Decodes a record of a WAL's log; `None` if it is not an entry.
pub fn wal_entry(record: &Record) -> Option<WalEntry> {
    WalEntry::from_record(record.as_ref())
}

/// Encodes an entry as a record of a WAL's log.
pub fn wal_record(entry: &WalEntry) -> Record {
    let batch = wal::entry_batch(std::slice::from_ref(entry), 0);
    batch.to_records().remove(0)
}

/// The segments and marks in a `staged.json`, and the file encoded again.
pub type Staged = (Vec<(SegmentId, Totals)>, Marks, Vec<u8>);

/// Reads `staged.json`. An unreadable file counts as nothing staged.
///
/// # Errors
/// [`StorageError::NewerVersion`].
pub fn staged(bytes: &[u8]) -> Result<Staged, StorageError> {
    let saved = Progress::decode(Path::new("staged.json"), bytes)?;
    let segments = saved.segments.iter().map(|s| (s.id(), s.totals()));
    Ok((segments.collect(), saved.marks(), saved.encode()))
}
