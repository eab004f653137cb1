//! Turns a staging whose source has lost its records into a log that a salvage can read.
//!
//! A staging has segment files, but not the list, acks and meta file of a log. A move writes those
//! when it installs the copy. A rescue builds them from the source's last report instead, cut down
//! to what has arrived.
//!
//! Invariants: the log shows only whole frames that the source had shown. The rename comes last, so
//! after a crash the staging is still one, and is rescued again.

use super::Staging;
use super::finish::meta_of;
use crate::disk;
use crate::error::StageError;
use crate::format::acked::Acked;
use crate::format::list::{Marks, SegmentList};
use crate::layout::{self, ACKED_FILE, FoundStaging, LIST_FILE, META_FILE, RESCUED};
use crate::options::Options;
use narad_core::ids::{CopyId, Epoch, MoveId, PartitionKey};
use narad_core::manifest::{InstallMark, Manifest};
use std::path::Path;

/// A rescued copy is never served. Its epoch only has to be above those of its segments.
pub(crate) const RESCUED_EPOCH: Epoch = Epoch(1 << 62);

/// Durably moves a closed staging to `rescued/`, with the offsets and acks of `reported`. It may
/// lie beside a real copy, since it is never installed.
///
/// # Errors
/// The disk's error; the call may be repeated.
pub async fn rescue_staging(
    root: &Path,
    key: PartitionKey,
    move_id: MoveId,
    reported: &Manifest,
) -> Result<FoundStaging, StageError> {
    let mut staging = Staging::open(root, key, move_id, &Options::default()).await?;

    // A move copies bytes, so it may have stopped in the middle of a frame.
    staging.end_with_whole_frame().await?;
    staging.sync().await?;

    let entries = staging.provisional_entries(reported);
    let end = entries
        .last()
        .map_or(reported.start, |last| last.totals.end);
    let base = entries.first().map_or(end, |first| first.id.base);

    let copy = CopyId {
        key,
        epoch: RESCUED_EPOCH,
    };

    // The report describes the source's whole log, so its start and frontier may lie outside the
    // staged part. The copy gets no install mark, since no move has installed it.
    let mut meta = meta_of(reported, InstallMark::no_capture(move_id), copy, end);
    meta.install = None;
    meta.start = meta.start.max(base).min(meta.hwm);
    meta.frontier = meta.frontier.clamp(meta.start, meta.hwm);

    // Recovery would drop all acked ranges if one reached beyond the log.
    let mut ranges = reported.acked.clone();
    ranges.retain_mut(|range| {
        range.to = range.to.min(meta.hwm);
        range.from < range.to
    });
    let acked = Acked {
        generation: 1,
        ranges,
    };
    let list = SegmentList {
        owner: meta.owner,
        epoch: meta.epoch,
        entries,
        marks: Marks::new(),
    };

    for (name, bytes) in [
        (LIST_FILE, list.encode()),
        (ACKED_FILE, acked.encode(meta.owner, meta.epoch)),
        (META_FILE, meta.encode_file()),
    ] {
        disk::replace_file(&staging.dir.join(name), bytes).await?;
    }

    let path = layout::move_staged_to(&root.join(RESCUED), &staging.dir, key, move_id).await?;
    Ok(FoundStaging { key, move_id, path })
}
