//! `narad dump`: prints one file in readable form.
//!
//! Invariants: a file is printed as far as it can be read, with damage shown at its position.

use super::{owner_of, scan};
use crate::disk::read_small_blocking;
use crate::error::StorageError;
use crate::format::journal::{self, Content};
use crate::format::list::SegmentList;
use crate::format::meta::Meta;
use crate::format::record::Records;
use crate::format::segment::{SegmentHeader, SegmentIdent, parse_file_name};
use crate::format::update::decode_update;
use crate::layout::META_FILE;
use crate::limits::{FRAME_HEADER_BYTES, MAX_LIST_BYTES, META_SLOT_BYTES};
use crate::scan::ScanEvent;
use narad_core::leases::JobStateChange;
use narad_core::plural::count_with_noun;
use narad_core::record::ExtrasRef;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const SHOWN_BYTES: usize = 80;

/// Describes a segment, meta, journal, list, identity or staged manifest file.
///
/// # Errors
/// The disk's error, or a write error of `out`.
pub fn dump(path: &Path, out: &mut dyn Write) -> Result<(), StorageError> {
    let fail = |e| StorageError::io("dump", path, e);
    let mut head = [0; 8];
    let head_len = File::open(path)
        .and_then(|mut file| file.read(&mut head))
        .map_err(fail)?;

    match &head[..head_len] {
        b"NARADMET" => dump_meta(path, out).map_err(fail),
        // The first slot may not have been written yet.
        _ if path.file_name().is_some_and(|name| name == META_FILE) => {
            dump_meta(path, out).map_err(fail)
        }
        _ if journal::FILES.iter().any(|name| path.ends_with(name)) => {
            dump_journal(path, out).map_err(fail)
        }
        b"NARADJOB" => dump_journal(path, out).map_err(fail),
        b"NARADLST" => dump_list(path, out).map_err(fail),
        _ if path.extension().is_some_and(|e| e == "seg") => dump_segment(path, out),
        _ if path.extension().is_some_and(|e| e == "json") => {
            let bytes = read_small_blocking(path, MAX_LIST_BYTES).map_err(fail)?;
            let bytes = bytes.unwrap_or_default();
            writeln!(out, "{}", bytes.escape_ascii()).map_err(fail)
        }
        _ => Err(StorageError::damaged(
            path,
            "this is no segment (*.seg), meta, deliveries.*, list or JSON file of a node",
        )),
    }
}

fn dump_meta(path: &Path, out: &mut dyn Write) -> io::Result<()> {
    let bytes = read_small_blocking(path, 2 * META_SLOT_BYTES)?.unwrap_or_default();
    for slot in 0..2 {
        let bytes = bytes.get(slot * META_SLOT_BYTES..).unwrap_or(&[]);
        match Meta::decode(bytes) {
            Ok(meta) => writeln!(out, "slot {slot}: {meta:#?}")?,
            Err(error) => writeln!(out, "slot {slot}: {error:?}")?,
        }
    }
    Ok(())
}

fn dump_journal(path: &Path, out: &mut dyn Write) -> io::Result<()> {
    let content = Content::read(std::fs::File::open(path)?, |_| true)?;
    for (at, frame) in &content.frames {
        let update = decode_update(&frame.update).map_err(io::Error::other)?;
        let partial_note = if update.whole { "" } else { ", not whole yet" };
        writeln!(
            out,
            "at {at}: {}, epoch {}, generation {}, time {}, frontier {}, hwm {}{partial_note}",
            frame.owner, frame.epoch, frame.generation, frame.time, update.frontier, frame.hwm
        )?;
        for change in update.changes {
            match change {
                JobStateChange::Done(run) => {
                    writeln!(out, "  {} to before {}: done", run.from, run.to)?
                }
                JobStateChange::Job(job) => writeln!(
                    out,
                    "  {}: {} {} ms, deliveries {}, silences {}{}",
                    job.offset,
                    job.held_ms.map_or("due in", |_| "leased for another"),
                    job.due_in_ms,
                    job.deliveries,
                    job.silences,
                    job.reason
                        .index()
                        .and_then(|at| update.reasons.get(at))
                        .map_or_else(String::new, |reason| format!(", reason {reason:?}"))
                )?,
                JobStateChange::Reason(offset, reason) => {
                    writeln!(out, "  {offset}: reason {reason:?}")?
                }
            }
        }
    }

    let mut damage = content.damage.iter();
    damage.try_for_each(|at| writeln!(out, "at {at}: damaged"))
}

fn dump_list(path: &Path, out: &mut dyn Write) -> io::Result<()> {
    let bytes = read_small_blocking(path, MAX_LIST_BYTES)?.unwrap_or_default();
    match SegmentList::decode(&bytes) {
        Ok(list) => {
            writeln!(out, "list of {}, epoch {}", list.owner, list.epoch)?;
            for entry in &list.entries {
                let totals = &entry.totals;
                let state = if entry.active { "active" } else { "sealed" };
                writeln!(
                    out,
                    "{} {} {state}: offsets {}..{}, {}, {} missing, {} bytes, digest {:08x}, times {}..{}",
                    entry.id.base,
                    crate::format::segment::made_in(entry.id),
                    entry.id.base,
                    totals.end,
                    count_with_noun(totals.records, "record", "records"),
                    totals.missing,
                    totals.len,
                    totals.digest,
                    totals.first_time,
                    totals.last_time
                )?;
            }
            for (wal, (seq, end)) in &list.marks {
                writeln!(out, "mark: WAL {:016x} up to {seq} (offset {end})", wal.0)?;
            }
            Ok(())
        }
        Err(error) => writeln!(out, "{error:?}"),
    }
}

/// Prints a segment's header and returns its identity, which comes from the path if the header is
/// damaged.
fn identity(path: &Path, out: &mut dyn Write) -> Result<SegmentIdent, StorageError> {
    let fail = |e| StorageError::io("dump", path, e);
    let mut head = [0; 64];
    let read_result = File::open(path).and_then(|mut f| f.read_exact(&mut head));
    if read_result.is_ok()
        && let Ok(header) = SegmentHeader::decode(&head)
    {
        writeln!(
            out,
            "{}, block {}, made at {}, format {}",
            header.ident,
            header.block,
            header.created_ms,
            crate::format::version([(header.ident.id, header.has_extras)])
        )
        .map_err(fail)?;
        return Ok(header.ident);
    }

    writeln!(out, "header damaged; going by the file's name").map_err(fail)?;
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or("");
    let id = parse_file_name(name);
    let parent = std::path::absolute(path).map_err(fail)?;
    let owner = parent.parent().and_then(owner_of);
    match (id, owner) {
        (Some(id), Some(owner)) => Ok(SegmentIdent { owner, id }),
        _ => Err(StorageError::damaged(
            path,
            "neither header nor name tell whose segment it is",
        )),
    }
}

fn dump_segment(path: &Path, out: &mut dyn Write) -> Result<(), StorageError> {
    let fail = |e| StorageError::io("dump", path, e);
    let ident = identity(path, out)?;
    let file = File::open(path).map_err(fail)?;
    let len = file.metadata().map_err(fail)?.len();

    let mut result = Ok(());
    let mut sink = |event| {
        if result.is_ok() {
            result = dump_event(&file, &event, out);
        }
    };
    let mut scanner = scan(path, ident, len, &mut sink)?;
    scanner.finish(&mut sink);
    result.map_err(fail)?;

    let totals = scanner.edge();
    // A frame whose header is damaged counts with all its offsets, though a compaction has removed
    // most of their records.
    let qualifier = if ident.id.is_compacted() && totals.missing > 0 {
        "at most "
    } else {
        ""
    };

    writeln!(
        out,
        "{}, {qualifier}{} missing, offsets up to {}, {} bytes with digest {:08x}, file {len} bytes",
        count_with_noun(totals.records, "record", "records"),
        totals.missing,
        totals.end,
        totals.len,
        totals.digest
    )
    .map_err(fail)
}

fn dump_event(file: &File, event: &ScanEvent, out: &mut dyn Write) -> io::Result<()> {
    match event {
        ScanEvent::Frame { pos, header, .. } => {
            write!(
                out,
                "@{pos} frame {}..{} ({} bytes, durable below {}",
                header.base,
                header.end(),
                header.payload_len,
                header.durable_end
            )?;
            if let Some(origin) = header.origin {
                write!(out, ", from WAL {:016x} up to {}", origin.wal.0, origin.seq)?;
            }
            writeln!(out, ")")?;

            let mut payload = vec![0; header.payload_len as usize];
            file.read_exact_at(&mut payload, pos + FRAME_HEADER_BYTES as u64)?;
            let sparse_records = header
                .sparse_end
                .map(|_| crate::format::sparse::decode(header, &payload).unwrap_or_default());
            let records: Vec<_> = match &sparse_records {
                Some(kept) => kept
                    .iter()
                    .map(|(offset, record)| (offset.0, record.get()))
                    .collect(),
                None => (header.base.0..)
                    .zip(Records::new(
                        &payload,
                        header.encoding(),
                        header.record_count,
                    ))
                    .collect(),
            };

            for (offset, record) in records {
                let key = record.key.map_or(String::from("-"), abbreviate);
                writeln!(
                    out,
                    "  {offset} time {} key {key} value {} ({} bytes)",
                    record.time,
                    abbreviate(record.value),
                    record.value.len()
                )?;
                dump_extras(record.extras, out)?;
            }
            Ok(())
        }
        ScanEvent::Hole(hole) => writeln!(
            out,
            "@{} to {}: no intact frames, offsets from {}{}",
            hole.before.len,
            hole.to,
            hole.from,
            hole.until
                .map_or(String::new(), |until| format!(" to {until}"))
        ),
        ScanEvent::Repeated { pos, header } => {
            writeln!(out, "@{pos} frame repeats offset {}", header.base)
        }
    }
}

fn dump_extras(extras: ExtrasRef<'_>, out: &mut dyn Write) -> io::Result<()> {
    if let Some(at) = extras.at() {
        writeln!(out, "    due at {at}")?;
    }
    if let Some(id) = extras.fields().dedup_id {
        writeln!(out, "    dedup id {}", abbreviate(id))?;
    }
    extras.raw_headers().try_for_each(|(name, value)| {
        writeln!(out, "    header {} {}", abbreviate(name), abbreviate(value))
    })
}

fn abbreviate(bytes: &[u8]) -> String {
    let cut = &bytes[..bytes.len().min(SHOWN_BYTES)];
    let more = if cut.len() < bytes.len() { "..." } else { "" };
    format!("\"{}\"{more}", cut.escape_ascii())
}
