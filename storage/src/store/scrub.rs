//! Scrubbing: rereads sealed segments in the background, to find corruption before a consumer or a
//! move does.
//!
//! Invariants: a scrub never changes a segment's bytes and stays below the given rate. Its findings
//! replace the segment's totals (digest, readable and missing records), so that a damaged partition
//! can still move. After a close it reports and writes nothing, because the files may be deleted or
//! reopened.

use super::Store;
use super::bad_blocks::read_blocks;
use super::report::Damage;
use super::scanning::scan_error;
use crate::disk;
use crate::error::StorageError;
use crate::format::list::Totals;
use crate::limits::{MAX_HOLES, PAGE_BYTES};
use crate::scan::{FrameScanner, ScanEvent};
use narad_core::manifest::SegmentId;
use std::borrow::Cow;
use std::fs::File;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

/// The findings of a scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Segments read.
    pub segments: usize,
    /// Bytes read.
    pub bytes: u64,
    /// Segments whose digest changed; their totals describe the damaged bytes.
    pub changed: Vec<SegmentId>,
    /// Damage in those segments.
    pub damage: Vec<Damage>,
    /// The records that the segments have lost, also to damage that was known.
    pub lost_records: u64,
    /// Some bytes were unreadable or missing at the end of a file, and count as zeros.
    pub unreadable: bool,
}

/// The handling of unreadable blocks.
#[derive(Clone, Copy, PartialEq)]
enum OnBadBlock {
    Fail,
    ReadAsZeros,
}

/// A rate limiter for reads.
struct RateLimiter {
    since: Instant,
    bytes: u64,
    bytes_per_s: u64,
}

impl RateLimiter {
    async fn consume(&mut self, bytes: u64) {
        self.bytes += bytes;
        let due = Duration::from_secs_f64(self.bytes as f64 / self.bytes_per_s as f64);
        let spent = self.since.elapsed();
        if due > spent {
            glommio::timer::sleep(due - spent).await;
        }
    }
}

impl Store {
    /// See [`crate::Log::scrub`].
    pub(crate) async fn scrub(
        self: &Rc<Self>,
        sealed: &[SegmentId],
        bytes_per_s: u64,
    ) -> Result<ScrubReport, StorageError> {
        let mut report = self
            .scrub_segments(sealed, bytes_per_s, OnBadBlock::Fail)
            .await?;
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
        self.scrub_segments(&[id], u64::MAX, OnBadBlock::ReadAsZeros)
            .await
    }

    async fn scrub_segments(
        self: &Rc<Self>,
        sealed: &[SegmentId],
        bytes_per_s: u64,
        on_bad_block: OnBadBlock,
    ) -> Result<ScrubReport, StorageError> {
        let mut report = ScrubReport::default();
        let mut limiter = RateLimiter {
            since: Instant::now(),
            bytes: 0,
            bytes_per_s: bytes_per_s.max(1),
        };

        for id in sealed {
            let outcome = self
                .scrub_one(*id, on_bad_block, &mut limiter, &mut report)
                .await;
            if !self.is_gone(*id) {
                outcome?;
            }
        }

        self.ensure_open()?;
        // A bad disk may refuse this too; the damage is then found again after a restart.
        if !report.changed.is_empty() {
            self.persist_list_or_warn().await;
        }
        Ok(report)
    }

    /// Reads one sealed segment at the limiter's pace, and compares it with its known totals.
    async fn scrub_one(
        self: &Rc<Self>,
        id: SegmentId,
        on_bad_block: OnBadBlock,
        limiter: &mut RateLimiter,
        report: &mut ScrubReport,
    ) -> Result<(), StorageError> {
        let known_totals = {
            let state = self.state.borrow();
            state
                .position_of(id)
                .map(|index| state.segments[index].totals)
        };
        // Retention may have deleted the segment meanwhile.
        let Some(known_totals) = known_totals else {
            return Ok(());
        };
        let Some(file) = self.readable_segment_file(id).await? else {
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

        while scanner.fed() < known_totals.len && !self.is_gone(id) {
            let position = scanner.fed();
            let page_start = position - position % PAGE_BYTES;
            let read_len = (known_totals.len - page_start).min(self.options.io_chunk_bytes as u64);
            let read_len = read_len.next_multiple_of(PAGE_BYTES) as usize;

            self.ensure_open()?;
            let read;
            let mut bytes: Cow<'_, [u8]> = match file.read(page_start, read_len).await {
                Ok(whole) => {
                    read = whole;
                    Cow::Borrowed(&read)
                }
                Err(error) if on_bad_block == OnBadBlock::ReadAsZeros => {
                    read_blocks(&file, page_start, read_len as u64, error)
                        .await?
                        .into()
                }
                Err(error) => return Err(error),
            };

            let skip = (position - page_start) as usize;
            let usable_len = read_len.min((known_totals.len - page_start) as usize);
            if bytes.len() < usable_len {
                bytes.to_mut().resize(usable_len, 0);
            }
            // The bytes are owned only after a read that failed or was short.
            report.unreadable |= matches!(bytes, Cow::Owned(_));

            scanner
                .feed(&bytes[skip..usable_len], &mut sink)
                .map_err(|e| scan_error(file.path(), ident, &e))?;
            report.bytes += (usable_len - skip) as u64;
            limiter.consume((usable_len - skip) as u64).await;
        }
        scanner.finish(&mut sink);

        // A segment that was closed or deleted during the read only looks damaged.
        self.ensure_open()?;
        if self.is_gone(id) {
            return Ok(());
        }

        report.segments += 1;
        // Records missing at the end are reported once, whether garbage or zeros replaced them.
        let edge = scanner.edge();
        damage.retain(|hole| hole.from < edge.end);
        if edge.end < known_totals.end {
            damage.push(Damage {
                segment: id,
                at: edge.len,
                from: edge.end,
                until: known_totals.end,
            });
        }

        report.damage.append(&mut damage);
        report.lost_records += known_totals.lost_records(edge);
        if scanner.digest() != known_totals.digest {
            report.changed.push(id);
            self.replace_totals(id, known_totals, scanner.totals());

            // Backups pass the time on, and tools take a file with its old time for unchanged.
            let path = self.path_of(id);
            let touch = || File::open(path)?.set_modified(SystemTime::now());
            let _ = disk::blocking("touch", &self.dir, touch).await;
        }
        Ok(())
    }

    fn replace_totals(&self, id: SegmentId, known: Totals, found: Totals) {
        let ident = self.ident(id);
        let missing = known.lost_records(&found);
        tracing::error!(
            segment = %ident, missing,
            "a segment failed its integrity check: its bytes have changed on disk; run narad verify"
        );
        let mut state = self.state.borrow_mut();
        if let Some(i) = state.position_of(id) {
            // Offsets, times and the length do not change.
            state.segments[i].totals = Totals {
                digest: found.digest,
                records: found.records,
                missing,
                ..known
            };
        }
    }
}
