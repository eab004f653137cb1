//! What a Raft directory holds at start-up: read, checked, and its torn tail cut, with blocking I/O
//! past the page cache.
//!
//! Keeps true: the entries handed on are exactly those between the purge mark and the end of the
//! log, without a hole; a torn tail is cut physically, so that its bytes can never be taken for
//! entries later; damage to anything that was durable is an error and changes nothing.

use super::error::StoreError;
use super::files::sync_parent;
use super::frame::{self, HeaderError, ScanEnd, SegmentHeader};
use super::slots;
use super::snapshot;
use crate::types::{Entry, LogId, SnapshotMeta, Vote};
use std::fs;
use std::path::{Path, PathBuf};

/// Prefix and suffix of a segment's file name; between them is its first index.
const SEGMENT_PREFIX: &str = "log-";
const SEGMENT_SUFFIX: &str = ".seg";

/// An entry and where it is.
pub(super) struct Located {
    /// The entry.
    pub(super) entry: Entry,
    /// First index of its segment.
    pub(super) segment: u64,
    /// Offset of its frame in the segment.
    pub(super) offset: u64,
    /// Length of its JSON.
    pub(super) len: u32,
}

/// A segment that stays.
pub(super) struct FoundSegment {
    /// Its file.
    pub(super) path: PathBuf,
    /// Its header.
    pub(super) header: SegmentHeader,
    /// Offset behind its last frame.
    pub(super) end: u64,
    /// Length of the file.
    pub(super) capacity: u64,
}

/// The content of a Raft directory.
pub struct Recovered {
    pub(super) segments: Vec<FoundSegment>,
    pub(super) entries: Vec<Located>,
    pub(super) vote: Option<Vote>,
    pub(super) vote_sequence: u64,
    pub(super) purged: Option<LogId>,
    pub(super) purged_sequence: u64,
    pub(super) committed: Option<LogId>,
    pub(super) committed_sequence: u64,
    /// What the snapshot on disk covers.
    pub(super) snapshot: Option<SnapshotMeta>,
}

/// Path of the segment that starts at `first_index`.
pub(super) fn segment_path(dir: &Path, first_index: u64) -> PathBuf {
    dir.join(format!("{SEGMENT_PREFIX}{first_index:020}{SEGMENT_SUFFIX}"))
}

fn create_dirs(dir: &Path) -> Result<(), StoreError> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dirs(parent)?;
    }
    match fs::create_dir(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(StoreError::io(dir, "create the directory")(error))
        }
        _ => sync_parent(dir),
    }
}

fn check_identity(dir: &Path, node_id: &str) -> Result<(), StoreError> {
    let path = dir.join("identity");
    match slots::read::<String>(&path)? {
        Some(found) if found.value == node_id => Ok(()),
        Some(found) => Err(StoreError::WrongNode {
            path,
            found: found.value,
            wanted: node_id.to_owned(),
        }),
        None => slots::write_blocking(&path, 1, &node_id),
    }
}

fn segment_files(dir: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let mut found = Vec::new();
    for item in fs::read_dir(dir).map_err(StoreError::io(dir, "list"))? {
        let path = item.map_err(StoreError::io(dir, "list"))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let digits = name
            .strip_prefix(SEGMENT_PREFIX)
            .and_then(|rest| rest.strip_suffix(SEGMENT_SUFFIX));
        if let Some(first) = digits.and_then(|digits| digits.parse().ok()) {
            found.push((first, path));
        }
    }
    found.sort();
    Ok(found)
}

/// Reads and repairs the directory. See the module's promise.
pub(super) fn recover(dir: &Path, node_id: &str) -> Result<Recovered, StoreError> {
    create_dirs(dir)?;
    check_identity(dir, node_id)?;

    let vote = slots::read::<Vote>(&dir.join("vote"))?;
    let purged = slots::read::<LogId>(&dir.join("purged"))?;
    let committed = slots::read::<LogId>(&dir.join("committed")).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "failed to read the Raft commit hint; ignoring it, which loses no metadata"
        );
        None
    });

    let mut recovered = Recovered {
        segments: Vec::new(),
        entries: Vec::new(),
        vote_sequence: vote.as_ref().map_or(0, |slot| slot.sequence),
        vote: vote.map(|slot| slot.value),
        purged_sequence: purged.as_ref().map_or(0, |slot| slot.sequence),
        purged: purged.map(|slot| slot.value),
        committed_sequence: committed.as_ref().map_or(0, |slot| slot.sequence),
        committed: committed.map(|slot| slot.value),
        snapshot: snapshot::check(dir)?,
    };

    read_segments(dir, &mut recovered)?;
    check_whole(dir, &recovered)?;
    Ok(recovered)
}

fn read_segments(dir: &Path, found: &mut Recovered) -> Result<(), StoreError> {
    let files = segment_files(dir)?;
    let keep_from = found
        .purged
        .as_ref()
        .map_or(0, |id| id.index.saturating_add(1));
    for (number, (first, path)) in files.iter().enumerate() {
        let next_first = files.get(number + 1).map(|(first, _)| *first);
        if next_first.is_some_and(|next| next <= keep_from) {
            remove(path)?;
            continue;
        }
        read_segment(found, *first, path, next_first, keep_from)?;
    }
    Ok(())
}

fn remove(path: &Path) -> Result<(), StoreError> {
    fs::remove_file(path).map_err(StoreError::io(path, "remove"))?;
    sync_parent(path)
}

/// Adds one segment and its entries from `keep_from` on to `recovered`. `next_first` is the first
/// index of the next segment; `None` for the last.
fn read_segment(
    recovered: &mut Recovered,
    first_index: u64,
    path: &Path,
    next_first: Option<u64>,
    keep_from: u64,
) -> Result<(), StoreError> {
    let bytes = narad_storage::read_durable(path).map_err(StoreError::io(path, "read"))?;
    let header = match SegmentHeader::decode(&bytes) {
        Ok(header) if header.first_index == first_index => header,
        Ok(_) => {
            return Err(StoreError::corrupt(
                path,
                16,
                "the header names another first index than the file's name",
            ));
        }
        Err(HeaderError::Newer(version)) => {
            let supported = frame::SEGMENT_VERSION;
            return Err(StoreError::NewerFormat {
                path: path.to_owned(),
                found: version,
                supported,
            });
        }
        // A segment is made durable before its first frame: one that holds nothing was being
        // created.
        Err(HeaderError::Damaged(_)) if next_first.is_none() && nothing_behind_header(&bytes) => {
            return remove(path);
        }
        Err(HeaderError::Damaged(problem)) => return Err(StoreError::corrupt(path, 0, problem)),
    };

    let earlier_entries = recovered.entries.len();
    let mut bad_entry = None;
    let (end, scan_end) = frame::scan(
        &bytes,
        header,
        |offset, frame| match serde_json::from_slice::<Entry>(frame.payload) {
            Ok(entry) if entry.log_id.index == frame.index => {
                let offset = offset as u64;
                let len = frame.payload.trim_ascii_end().len() as u32;
                recovered.entries.push(Located {
                    entry,
                    segment: first_index,
                    offset,
                    len,
                });
            }
            Ok(_) => {
                bad_entry = Some((
                    offset,
                    "the entry names another index than its frame".to_owned(),
                ))
            }
            Err(error) => bad_entry = Some((offset, format!("the entry does not parse: {error}"))),
        },
    );
    if let Some((offset, problem)) = bad_entry {
        return Err(StoreError::corrupt(path, offset as u64, problem));
    }

    let end_index = first_index.saturating_add((recovered.entries.len() - earlier_entries) as u64);
    let mut capacity = bytes.len() as u64;
    match (scan_end, next_first) {
        (ScanEnd::Hole { witness }, _) => {
            return Err(StoreError::corrupt(
                path,
                end as u64,
                format!(
                    "no readable entry {end_index}, but the entry at byte {witness} was written after it was durable"
                ),
            ));
        }
        (_, Some(next)) if next != end_index => {
            return Err(StoreError::corrupt(
                path,
                end as u64,
                format!("entries end before {end_index}, the next segment starts at {next}"),
            ));
        }
        // Only the last segment is appended to, so only its torn tail is cut off.
        (ScanEnd::Torn, None) => {
            cut(path, end as u64, end_index)?;
            capacity = end as u64;
        }
        (ScanEnd::Clean | ScanEnd::Torn, _) => {}
    }

    let purged_count = (keep_from.saturating_sub(first_index) as usize)
        .min(recovered.entries.len() - earlier_entries);
    recovered
        .entries
        .drain(earlier_entries..earlier_entries + purged_count);
    // The last segment holds nothing but purged entries.
    if end_index <= keep_from && next_first.is_none() && keep_from > first_index {
        return remove(path);
    }

    recovered.segments.push(FoundSegment {
        path: path.to_owned(),
        header,
        end: end as u64,
        capacity,
    });
    Ok(())
}

fn nothing_behind_header(bytes: &[u8]) -> bool {
    bytes
        .get(frame::HEADER_BYTES..)
        .unwrap_or_default()
        .iter()
        .all(|byte| *byte == 0)
}

fn cut(path: &Path, end: u64, next_index: u64) -> Result<(), StoreError> {
    tracing::warn!(
        file = %path.display(), at = end, next_index,
        "truncating an incomplete write at the end of the Raft log; it was never confirmed, so \
         nothing is lost"
    );
    let file = fs::OpenOptions::new()
        .write(true)
        .open(path)
        .map_err(StoreError::io(path, "open"))?;
    file.set_len(end).map_err(StoreError::io(path, "cut"))?;
    file.sync_all().map_err(StoreError::io(path, "sync"))
}

/// The log as a whole: it follows the purge mark, reaches the commit mark, and has a vote behind
/// it.
fn check_whole(dir: &Path, recovered: &Recovered) -> Result<(), StoreError> {
    let keep_from = recovered
        .purged
        .as_ref()
        .map_or(0, |id| id.index.saturating_add(1));
    if let Some(first) = recovered.segments.first()
        && first.header.first_index > keep_from
    {
        return Err(StoreError::corrupt(
            &first.path,
            0,
            format!(
                "entries {keep_from} to {} are missing before it",
                first.header.first_index - 1
            ),
        ));
    }

    let snapshot_end = recovered
        .snapshot
        .as_ref()
        .and_then(|meta| meta.last_log_id.as_ref())
        .map(|id| id.index);
    if let Some(purged) = &recovered.purged
        && snapshot_end.is_none_or(|end| end < purged.index)
    {
        let problem = format!(
            "the log is purged up to {}, but the snapshot covers {snapshot_end:?}",
            purged.index
        );
        return Err(StoreError::corrupt(&dir.join("snapshot"), 0, problem));
    }

    let next_index = recovered.entries.last().map_or(keep_from, |located| {
        located.entry.log_id.index.saturating_add(1)
    });
    if let Some(committed) = &recovered.committed
        && committed.index >= next_index
    {
        let path = recovered
            .segments
            .last()
            .map_or_else(|| dir.join("committed"), |segment| segment.path.clone());
        let end = recovered.segments.last().map_or(0, |segment| segment.end);
        return Err(StoreError::corrupt(
            &path,
            end,
            format!(
                "the log ends before {next_index}, but {} was durable and committed",
                committed.index
            ),
        ));
    }

    // Only the founding entry, at index 0, is written without a vote.
    if recovered.vote.is_none() && next_index > 1 {
        return Err(StoreError::corrupt(
            &dir.join("vote"),
            0,
            "there is a log but no vote",
        ));
    }
    Ok(())
}
