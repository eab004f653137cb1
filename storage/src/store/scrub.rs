//! Reading sealed segments again in the background, to meet decay before a consumer or a move does.
//!
//! What this file keeps true: it never changes a segment's bytes; what it finds becomes the segment's
//! description (digest, readable and missing records), so that a damaged partition can still be moved as
//! it is; it stays below the given rate; about a log that was closed meanwhile it says nothing and writes nothing,
//! since whoever closed it may be removing its files, or have opened them anew.

use super::around::read_blocks;
use super::recover::{Damage, scan_error};
use super::state::Store;
use crate::error::StorageError;
use crate::format::list::Totals;
use crate::limits::{MAX_HOLES, TRIM_BLOCK_BYTES};
use crate::scan::{FrameScanner, ScanEvent};
use narad_core::manifest::SegmentId;
use std::borrow::Cow;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// What a scrub found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Segments read.
    pub segments: usize,
    /// Bytes read.
    pub bytes: u64,
    /// Segments whose bytes are not what was written, and are now described as they are.
    pub changed: Vec<SegmentId>,
    /// Damage in those segments.
    pub damage: Vec<Damage>,
    /// Some bytes could not be read, or a file ends too early: zeros stand for them.
    pub unreadable: bool,
}

/// What becomes of blocks that the disk refuses.
#[derive(Clone, Copy, PartialEq)]
enum Refused {
    Fail,
    GiveUp,
}

/// Keeps reading below a rate.
struct Pace {
    since: Instant,
    bytes: u64,
    bytes_per_s: u64,
}

impl Pace {
    async fn took(&mut self, bytes: u64) {
        self.bytes += bytes;
        let due = Duration::from_secs_f64(self.bytes as f64 / self.bytes_per_s as f64);
        let spent = self.since.elapsed();
        if due > spent {
            glommio::timer::sleep(due - spent).await;
        }
    }
}

impl Store {
    /// Reads every sealed segment once; see [`crate::Log::scrub`].
    pub(crate) async fn scrub(
        self: &Rc<Self>,
        bytes_per_s: u64,
    ) -> Result<ScrubReport, StorageError> {
        let sealed: Vec<SegmentId> = {
            let state = self.state.borrow();
            let count = state.segments.len() - usize::from(state.active);
            state.segments[..count].iter().map(|s| s.id).collect()
        };
        let mut report = self.read_again(&sealed, bytes_per_s, Refused::Fail).await?;
        report
            .damage
            .retain(|damage| report.changed.contains(&damage.segment));
        Ok(report)
    }

    /// See [`crate::Log::recheck`].
    pub(crate) async fn recheck(
        self: &Rc<Self>,
        id: SegmentId,
    ) -> Result<ScrubReport, StorageError> {
        self.seal_if(|_, active| active.id == id).await;
        self.read_again(&[id], u64::MAX, Refused::GiveUp).await
    }

    async fn read_again(
        self: &Rc<Self>,
        sealed: &[SegmentId],
        bytes_per_s: u64,
        refused: Refused,
    ) -> Result<ScrubReport, StorageError> {
        let mut report = ScrubReport::default();
        let mut pace = Pace {
            since: Instant::now(),
            bytes: 0,
            bytes_per_s: bytes_per_s.max(1),
        };
        for id in sealed {
            self.scrub_one(*id, refused, &mut pace, &mut report).await?;
        }
        self.still_open()?;
        // A bad disk may refuse this too; the damage is then found again after a restart.
        if !report.changed.is_empty()
            && let Err(error) = self.persist_list().await
        {
            tracing::warn!(%error, "segment list not written");
        }
        Ok(report)
    }

    async fn scrub_one(
        self: &Rc<Self>,
        id: SegmentId,
        refused: Refused,
        pace: &mut Pace,
        report: &mut ScrubReport,
    ) -> Result<(), StorageError> {
        let known = {
            let state = self.state.borrow();
            state.position_of(id).map(|i| state.segments[i].totals)
        };
        // Retention may have deleted it meanwhile.
        let Some(known) = known else { return Ok(()) };
        let Some(file) = self.file_of(id).await? else {
            return Ok(());
        };
        let ident = self.ident(id);
        let mut scanner = FrameScanner::new(ident);
        let mut damage = Vec::new();
        let mut sink = |event| {
            if let ScanEvent::Hole(hole) = event
                && damage.len() < MAX_HOLES
            {
                damage.push(Damage {
                    segment: id,
                    at: hole.before.len,
                    from: hole.from,
                    until: hole.until.unwrap_or(hole.from),
                });
            }
        };
        while scanner.fed() < known.len {
            let at = scanner.fed();
            let begin = at - at % TRIM_BLOCK_BYTES;
            let want = (known.len - begin).min(self.options.io_chunk_bytes as u64);
            let want = want.next_multiple_of(TRIM_BLOCK_BYTES) as usize;
            self.still_open()?;
            let read;
            let mut bytes: Cow<'_, [u8]> = match file.read(begin, want).await {
                Ok(whole) => {
                    read = whole;
                    Cow::Borrowed(&read)
                }
                Err(error) if refused == Refused::GiveUp => {
                    read_blocks(&file, begin, want as u64, error).await?.into()
                }
                Err(error) => return Err(error),
            };
            let (skip, upto) = (
                (at - begin) as usize,
                want.min((known.len - begin) as usize),
            );
            if bytes.len() < upto {
                bytes.to_mut().resize(upto, 0);
            }
            report.unreadable |= matches!(bytes, Cow::Owned(_));
            scanner
                .feed(&bytes[skip..upto], &mut sink)
                .map_err(|e| scan_error(file.path(), ident, &e))?;
            report.bytes += (upto - skip) as u64;
            pace.took((upto - skip) as u64).await;
        }
        scanner.finish(&mut sink);
        self.still_open()?;
        report.segments += 1;
        // Records that are missing at the end, whether garbage or zeros stand there.
        let edge = scanner.edge();
        damage.retain(|hole| hole.from < edge.end);
        if edge.end < known.end {
            damage.push(Damage {
                segment: id,
                at: edge.len,
                from: edge.end,
                until: known.end,
            });
        }
        report.damage.append(&mut damage);
        if scanner.digest() != known.digest {
            report.changed.push(id);
            self.describe_as(id, known, scanner.totals());
        }
        Ok(())
    }

    fn describe_as(&self, id: SegmentId, known: Totals, found: Totals) {
        let ident = self.ident(id);
        let lost = known.end.0.saturating_sub(found.end.0);
        tracing::error!(segment = %ident, missing = found.missing + lost, "segment has decayed");
        let mut state = self.state.borrow_mut();
        if let Some(i) = state.position_of(id) {
            // Offsets, times and the length stay what they were.
            state.segments[i].totals = Totals {
                digest: found.digest,
                records: found.records,
                missing: found.missing + lost,
                ..known
            };
        }
    }
}
