//! Keeps the evidence that segment files of a WAL have gone missing.
//!
//! A gap between a WAL's segments is normal, since finished ones are deleted anywhere. Only the
//! segment list tells a deleted file from a lost one, and the next list forgets that. So each loss
//! gets a small file in `damaged/`, which earlier releases ignore.
//!
//! Invariants: the evidence is durable before the list is written again; only an operator removes
//! it.

use crate::disk::{self, list_dir_blocking, read_small_blocking};
use crate::error::StorageError;
use crate::format::list::ListEntry;
use crate::format::segment::file_name;
use crate::layout::DAMAGED;
use narad_core::ids::Offset;
use std::io;
use std::path::Path;

/// Follows the name of the segment. The file holds a decimal number of records.
const SUFFIX: &str = ".missing";
const FILE_MAX_BYTES: usize = 64;

/// A segment file of a WAL that has gone missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingSegment {
    /// The name of the segment's file.
    pub name: String,
    /// The most records that it can have held that were not dispatched.
    pub records: u64,
}

impl MissingSegment {
    /// The loss of a listed segment, unless all its entries lay below the WAL's `frontier`. An
    /// active segment may have grown up to `durable_end` since the list was written.
    pub(super) fn of(entry: &ListEntry, frontier: Offset, durable_end: Offset) -> Option<Self> {
        let end = match entry.active {
            true => entry.totals.end.max(durable_end),
            false => entry.totals.end,
        };
        let unlisted_count = end.0 - entry.totals.end.0;
        let stored_count = entry.totals.records.saturating_add(unlisted_count);
        let records = stored_count.min(end.0.saturating_sub(frontier.0));

        (records > 0).then(|| Self {
            name: file_name(entry.id),
            records,
        })
    }

    /// The most records that these losses can have cost. A file may hold any number, so the sum
    /// saturates.
    pub(crate) fn count_records(missing: &[Self]) -> u64 {
        let counts = missing.iter().map(|segment| segment.records);
        counts.fold(0, u64::saturating_add)
    }

    /// Saves the evidence. Returns `false` for a segment that was only moved to `damaged/`, just
    /// before a crash.
    pub(super) async fn save(&self, wal_dir: &Path) -> Result<bool, StorageError> {
        let dir = wal_dir.join(DAMAGED);
        if disk::exists(&dir.join(&self.name)).await? {
            return Ok(false);
        }

        disk::create_dir(&dir).await?;
        let path = dir.join(format!("{}{SUFFIX}", self.name));
        disk::replace_file(&path, format!("{}\n", self.records).into_bytes()).await?;
        Ok(true)
    }

    /// Reads the evidence in a WAL's directory. This function blocks.
    pub(crate) fn read_all(wal_dir: &Path) -> io::Result<Vec<Self>> {
        let dir = wal_dir.join(DAMAGED);
        let mut found = Vec::new();

        for evidence in list_dir_blocking(&dir)? {
            let Some(name) = evidence.strip_suffix(SUFFIX) else {
                continue;
            };

            // Evidence that cannot be read still stands for a loss.
            let bytes = read_small_blocking(&dir.join(&evidence), FILE_MAX_BYTES);
            let text = String::from_utf8(bytes.ok().flatten().unwrap_or_default());
            found.push(Self {
                name: name.into(),
                records: text.unwrap_or_default().trim().parse().unwrap_or(1),
            });
        }
        Ok(found)
    }
}
