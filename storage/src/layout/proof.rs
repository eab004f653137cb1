//! Reads the meta file of a copy whose install mark may have reached the disk before its tail (rule
//! R16).
//!
//! Invariants: the slot with the capture counts only if the list and the tail are there, and is
//! returned only after they are durable. Nothing is changed, because the mover may still be writing
//! them.

use crate::disk::read_small_blocking;
use crate::format::crc;
use crate::format::list::{ListEntry, SegmentList};
use crate::format::meta::{Meta, decode_file};
use crate::format::progress::Progress;
use crate::format::segment::file_name;
use crate::layout::{LIST_FILE, META_FILE, STAGED_FILE};
use crate::limits::{MAX_LIST_BYTES, MAX_STAGED_FILE_BYTES, META_SLOT_BYTES, PROVEN_TAIL_BYTES};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The generation of the slot with the capture. It is the file's first slot; the second has the
/// mark "no capture".
pub(crate) const CAPTURED_GENERATION: u64 = 2;

/// The bytes of a log's meta file, without a slot whose capture is not on the disk.
pub(crate) fn read_meta_blocking(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(bytes) = read_small_blocking(&dir.join(META_FILE), 2 * META_SLOT_BYTES)? else {
        return Ok(None);
    };
    let newest = |bytes: &[u8]| decode_file(bytes).ok()?.newest;
    let is_capture = |meta: &Meta| {
        meta.generation == CAPTURED_GENERATION
            && meta.install.is_some_and(|mark| mark.handoff_id.is_some())
    };
    let Some(captured) = newest(&bytes).filter(is_capture) else {
        return Ok(Some(bytes));
    };
    let mut without = bytes.clone();
    without
        .iter_mut()
        .take(META_SLOT_BYTES)
        .for_each(|byte| *byte = 0);
    let has_tail = newest(&without).is_some_and(|before| before.durable_end < captured.durable_end);
    // What cannot be read proves nothing.
    let counts = !has_tail || is_whole(dir, &captured).unwrap_or(false);
    Ok(Some(if counts { bytes } else { without }))
}

/// The entries that have bytes beyond the saved progress, each with the length and the digest of
/// that progress.
fn tails<'a>(
    entries: &'a [ListEntry],
    saved: &'a Progress,
) -> impl Iterator<Item = (&'a ListEntry, u64, u32)> {
    entries.iter().filter_map(|entry| {
        let at = saved
            .segments
            .binary_search_by_key(&entry.id, |segment| segment.id());
        let totals = at.ok().map(|at| saved.segments[at].totals());
        let (len, digest) = totals.map_or((0, 0), |totals| (totals.len, totals.digest));
        (len < entry.totals.len).then_some((entry, len, digest))
    })
}

/// Whether readers check the tail. The mark of a longer one is written after it.
pub(crate) fn is_provable(entries: &[ListEntry], saved: &Progress) -> bool {
    let lengths = tails(entries, saved).map(|(entry, from, _)| entry.totals.len - from);
    lengths.sum::<u64>() <= PROVEN_TAIL_BYTES
}

/// Whether the list and the tail that a captured slot describes are on the disk. A tail that is
/// checked here is also made durable.
fn is_whole(dir: &Path, captured: &Meta) -> io::Result<bool> {
    let list = read_small_blocking(&dir.join(LIST_FILE), MAX_LIST_BYTES)?;
    let Ok(SegmentList { mut entries, .. }) = SegmentList::decode(&list.unwrap_or_default()) else {
        return Ok(false);
    };
    if entries
        .last()
        .is_none_or(|last| last.totals.end < captured.durable_end)
    {
        return Ok(false);
    }

    // The new owner may have appended before it cleared the mark.
    entries.retain(|entry| entry.totals.end <= captured.durable_end);
    let path = dir.join(STAGED_FILE);
    let progress = read_small_blocking(&path, MAX_STAGED_FILE_BYTES)?.unwrap_or_default();
    let progress = Progress::decode(&path, &progress).map_err(io::Error::other)?;
    if !is_provable(&entries, &progress) {
        // The mark of so long a tail was written only after the tail.
        return Ok(true);
    }

    for (entry, from, digest) in tails(&entries, &progress) {
        let file = File::open(dir.join(file_name(entry.id)))?;
        let mut tail = vec![0; (entry.totals.len - from) as usize];
        // Logs stay out of the page cache. Advice that is refused changes nothing else.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
        file.read_exact_at(&mut tail, from)?;
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        if crc::append(digest, &tail) != entry.totals.digest {
            return Ok(false);
        }

        // After a crash of the process alone, the bytes may be in the disk's cache.
        file.sync_data()?;
    }

    for name in [LIST_FILE, META_FILE] {
        File::open(dir.join(name))?.sync_data()?;
    }
    File::open(dir)?.sync_all()?;
    Ok(true)
}
