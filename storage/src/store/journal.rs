//! The journal that saves a partition's lease table: acks, leases, delivery counts and retry times.
//!
//! Of that state, the meta file has only the *frontier*, below which every record is done. Without
//! a journal, a restart would deliver every record above the frontier again, and forget how often
//! each had failed. Writing the whole table at each save would be too expensive, so a save appends
//! one frame with the changes since the last save.
//!
//! To bound its size, the journal alternates between two files. When the current file has grown
//! enough, the next *generation* starts in the other file with a *snapshot*, which describes the
//! whole table again. A snapshot can take several frames, which also carry the new changes. The old
//! file is needed until the snapshot is complete, and recovery replays both files in order.
//!
//! ```text
//!   deliveries.0   | snapshot | changes ... |                      removed
//!   (generation 4)                          |                         ^
//!                                           v                         |
//!   deliveries.1                            | snapshot, with changes  | changes ... | zeros |
//!   (generation 5)                          0                      whole_at        end     len
//! ```
//!
//! Losing a frame loses no record: some records are delivered again, early or with a lower count.
//! So a damaged journal causes only a warning. The real danger is an ack that outlives its record.
//! If the log reused that offset, the new record would never be delivered. Three rules prevent
//! this:
//!
//! * A frame is written only after the meta file has saved a durable end that covers the frame's
//!   offsets. Recovery never reuses offsets below that end, even if their records are lost.
//! * If the log is shorter nevertheless, as when the meta file is damaged too, recovery removes the
//!   frames that reach beyond the log before anything is appended.
//! * The files are valid only while the meta file has the flag `has_journal`. A release from before
//!   the journal does not follow these rules, and clears the flag when it saves the meta file.
//!
//! `tests/disk/journal.rs` tests the journal against damage, power cuts and such older releases.

use super::Store;
use super::report::RecoveryReport;
use crate::disk::{self, DiskFile, Flush};
use crate::error::StorageError;
use crate::format::journal::{Content, FILES, Frame};
use crate::limits::{
    JOURNAL_GROWTH_BYTES, JOURNAL_LARGE_SLACK_BYTES, JOURNAL_MAX_BYTES, JOURNAL_SLACK_BYTES,
    PAGE_BYTES,
};
use narad_core::ids::Offset;
use std::fs::File;
use std::path::PathBuf;

/// The state of the journal's current file, to which frames are appended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Journal {
    generation: u64,
    /// The position after the last frame.
    end: u64,
    /// The file's length.
    len: u64,
    /// Whether the bytes from `end` to `len` are zeros that were written and synced since the log
    /// was opened. A recovered file may be sparse there, so a write could change its metadata.
    is_zeroed: bool,
    /// The position after the frame that completed the snapshot, or `None` while it is incomplete.
    pub(crate) whole_at: Option<u64>,
    /// Whether the file of the previous generation still exists.
    has_older_file: bool,
    /// Whether recovery found damage before the last intact frame.
    is_damaged: bool,
    /// The number of frames that recovery found before the first damage, in the even and in the odd
    /// generation's file. An ordered topic replays only these frames. If it kept a key's later ack
    /// but lost an earlier ack, the older record would run last.
    pub(crate) frames_before_damage: [usize; 2],
    /// The meta file is known to have `has_journal` set and a durable end of at least this offset.
    /// The value starts at 0, so that the first frame about any record forces a save.
    covered: Offset,
}

impl Journal {
    /// Whether the next generation should start.
    pub(crate) fn is_due_for_compaction(&self) -> bool {
        // The next generation replaces the older file, which is needed until this file's snapshot
        // is complete.
        let Some(whole_at) = self.whole_at else {
            return false;
        };

        // A large file cannot wait until it has doubled. It still has to take some changes, or a
        // large snapshot would be written over and over.
        let is_large = self.end > JOURNAL_MAX_BYTES as u64 / 2;
        if is_large && self.end > whole_at + JOURNAL_LARGE_SLACK_BYTES {
            return true;
        }

        // Waiting until the changes outweigh the snapshot keeps the cost of snapshots proportional
        // to the changes. A damaged file is replaced early, because an ordered topic would ignore
        // every frame that is appended behind the damage.
        let has_grown = self.end > 2 * whole_at + JOURNAL_SLACK_BYTES;
        has_grown || self.is_damaged
    }

    /// Whether a frame of this length would overwrite only synced zeros. The sector size is unknown
    /// until the file is open, so this assumes the largest sector, which is a page.
    const fn fits_in_zeros(&self, bytes: usize) -> bool {
        self.is_zeroed && self.end.next_multiple_of(PAGE_BYTES) + bytes as u64 <= self.len
    }
}

/// One file of the journal, as recovery found it.
struct RecoveredFile {
    journal: Journal,
    content: Content,
}

/// The journal's frames, from recovery until a lease table is restored from them.
#[derive(Debug, Default)]
pub(crate) struct RecoveredFrames {
    frames: Vec<Frame>,
    was_whole: bool,
}

impl RecoveredFrames {
    pub(crate) fn take(&mut self) -> Vec<Frame> {
        std::mem::take(&mut self.frames)
    }

    /// Whether the frames included a complete snapshot. The result is unchanged by [`Self::take`].
    pub(crate) const fn was_whole(&self) -> bool {
        self.was_whole
    }
}

impl Store {
    fn journal_path(&self, generation: u64) -> PathBuf {
        self.dir.join(FILES[(generation % 2) as usize])
    }

    /// The files of the journal, each with the length beyond which it may still change. The caller
    /// holds the journal lock.
    pub(crate) fn journal_files(&self) -> Vec<(PathBuf, u64)> {
        let Some(journal) = self.state.borrow().journal else {
            return Vec::new();
        };

        let mut files = vec![(self.journal_path(journal.generation), journal.end)];
        if journal.has_older_file {
            files.push((self.journal_path(journal.generation + 1), u64::MAX));
        }
        files
    }

    /// Reads the journal's files, and removes those that are unusable. `present` says which of the
    /// two files exist. The log's high-watermark must have been recovered already.
    pub(super) async fn recover_journal(
        &self,
        meta_has_journal: bool,
        present: [bool; 2],
        report: &mut RecoveryReport,
    ) -> Result<(), StorageError> {
        let mut files = Vec::new();
        let notes_before = report.notes.len();
        for parity in 0..2 {
            if !present[parity as usize] {
                continue;
            }
            match self.recover_file(parity, meta_has_journal, report).await? {
                Some(file) => files.push(file),
                None => {
                    // The removal must be durable. A file that came back after a power cut could
                    // pass for valid once the log has grown, and ack the wrong records.
                    disk::remove_file(&self.journal_path(parity)).await?;
                    disk::sync_dir(&self.dir).await?;
                }
            }
        }

        // Warn about a lost journal, unless `recover_file` has already reported the cause.
        let is_lost = meta_has_journal && files.is_empty();
        if is_lost && report.notes.len() == notes_before {
            self.warn_of_journal(report, "the files deliveries.* are missing or empty");
        }

        // Either file can be the older one. Replaying the older file last would bring back outdated
        // leases and delivery counts.
        files.sort_by_key(|file| file.journal.generation);

        let mut frames_before_damage = [0; 2];
        for RecoveredFile { journal, content } in &files {
            let first_damage = content.damage.first().copied().unwrap_or(u64::MAX);
            frames_before_damage[(journal.generation % 2) as usize] = content
                .frames
                .partition_point(|(position, _)| *position < first_damage);
        }

        let mut state = self.state.borrow_mut();
        state.journal = files.last().map(|newest| Journal {
            has_older_file: files.len() > 1,
            frames_before_damage,
            ..newest.journal
        });
        if is_lost {
            // Have the next save update `has_journal`, or every restart would repeat the warning.
            state.meta.mark_dirty();
        }

        state.recovered.was_whole = files.iter().any(|file| file.journal.whole_at.is_some());
        let frames = files.into_iter().flat_map(|file| file.content.frames);
        state.recovered.frames = frames.map(|(_, frame)| frame).collect();
        Ok(())
    }

    /// Reads one file, and truncates any invalid frames at its end. Returns `None` if the file has
    /// no usable frame, in which case the caller must remove it.
    async fn recover_file(
        &self,
        parity: u64,
        meta_has_journal: bool,
        report: &mut RecoveryReport,
    ) -> Result<Option<RecoveredFile>, StorageError> {
        let path = self.journal_path(parity);
        let name = FILES[parity as usize];
        if !meta_has_journal {
            report.note(format!("{name}: not named by meta; removed"));
            return Ok(None);
        }

        let owner = self.owner;
        let epoch = self.epoch;
        let hwm = self.state.borrow().hwm();
        let owned_path = path.clone();
        let read = disk::blocking("read", &path, move || {
            crate::access::check(&owned_path)?;
            let file = File::open(&owned_path)?;

            // A correct checksum is not enough. A frame of another copy, or of a log that was
            // longer, describes other records than this log has. Such a frame counts as damage.
            Content::read(file, |frame| {
                frame.owner == owner
                    && frame.epoch == epoch
                    && frame.generation % 2 == parity
                    && frame.hwm <= hwm
            })
        });

        let content = match read.await {
            Ok(content) => content,
            Err(error) => {
                // Delivering some records again is better than a partition that cannot be opened.
                self.warn_of_journal(report, &error.to_string());
                return Ok(None);
            }
        };

        if let Some(position) = content.damage.first() {
            self.warn_of_journal(report, &format!("{name} cannot be used at byte {position}"));
        }
        let Some((_, last)) = content.frames.last() else {
            return Ok(None);
        };

        // Frames that reach beyond the log are at the end of the file, because the high-watermark
        // only grows. Ignoring them is not enough: once the log has grown again, the next recovery
        // would accept them and apply their acks to the new records.
        let mut len = content.file_bytes;
        if let Some(&last_damage) = content.damage.last()
            && last_damage >= content.end
        {
            let file = DiskFile::open(&path).await?;
            file.truncate(content.end).await?;
            file.sync().await?;
            len = content.end;
        }

        let journal = Journal {
            generation: last.generation,
            end: content.end,
            len,
            whole_at: content.whole_at,
            is_damaged: content
                .damage
                .iter()
                .any(|position| *position < content.end),
            ..Journal::default()
        };
        Ok(Some(RecoveredFile { journal, content }))
    }

    fn warn_of_journal(&self, report: &mut RecoveryReport, cause: &str) {
        tracing::warn!(
            dir = %self.dir.display(), cause,
            "failed to recover the delivery state; no record is lost, but some may be delivered \
             again, early or with a lower delivery count"
        );
        report.note(format!("delivery state: {cause}"));
    }

    /// Starts the first or the next generation in an empty file. The caller holds the journal lock.
    pub(crate) async fn begin_journal_file(&self) -> Result<(), StorageError> {
        let previous = self.state.borrow().journal;
        let generation = match previous {
            Some(previous) => previous.generation + 1,
            None => 0,
        };

        // The file from two generations ago may still exist, and `create` does not truncate. Its
        // frames would be replayed after the new frames. The directory is synced so that a power
        // cut cannot lose the new file after saves have relied on it.
        let path = self.journal_path(generation);
        disk::remove_file(&path).await?;
        DiskFile::create(&path).await?;
        disk::sync_dir(&self.dir).await?;

        self.state.borrow_mut().journal = Some(Journal {
            generation,
            has_older_file: previous.is_some(),
            covered: previous.unwrap_or_default().covered,
            ..Journal::default()
        });
        Ok(())
    }

    /// Removes the journal, if there is one. The caller holds the journal lock.
    pub(crate) async fn remove_journal(&self) -> Result<(), StorageError> {
        if self.state.borrow().journal.is_none() {
            return Ok(());
        }

        // The frontier must be durable before the journal is given up. Without the flag in the meta
        // file, recovery removes what a crash has left.
        self.persist_meta().await?;
        self.state.borrow_mut().journal = None;
        self.persist_meta().await?;

        disk::remove_file(&self.journal_path(0)).await?;
        disk::remove_file(&self.journal_path(1)).await
    }

    /// Appends a frame to the current file, and makes it durable. `is_snapshot_complete` says that
    /// the file describes the whole table once it has this frame. The caller holds the journal
    /// lock.
    pub(crate) async fn append_journal(
        &self,
        mut frame: Frame,
        is_snapshot_complete: bool,
        wanted_flush: Flush,
    ) -> Result<(), StorageError> {
        if self.state.borrow().journal.is_none() {
            self.begin_journal_file().await?;
        }

        // Work on a copy, and store it only on success. After a failure, the next save then writes
        // at the same position instead of leaving a torn frame in the middle of the file.
        let mut journal = self.state.borrow().journal.unwrap_or_default();

        // The meta file goes first. Its durable end keeps recovery from reusing the offsets that
        // this frame acks, and without its flag `has_journal` recovery would remove the file.
        if journal.covered < frame.hwm || self.state.borrow().meta.is_dirty() {
            self.persist_meta_with(wanted_flush).await?;
            journal.covered = frame.hwm;
        }

        frame.generation = journal.generation;
        let mut bytes = frame.encode();

        // A flush that is shared with other logs does not commit this file's metadata, so it is
        // safe only for an overwrite.
        let is_overwrite = journal.fits_in_zeros(bytes.len());
        let flush = self
            .state
            .borrow()
            .meta
            .flush_for(wanted_flush, is_overwrite);

        // Most partitions seldom need this file, so it is not kept open.
        let path = self.journal_path(journal.generation);
        let file = match flush {
            Flush::Own => DiskFile::create_synced(&path).await?,
            Flush::Shared => DiskFile::create(&path).await?,
        };

        // Start on a new sector, so that a torn write cannot destroy the previous frame.
        let position = journal.end.next_multiple_of(file.sector());
        journal.end = position + bytes.len() as u64;
        if journal.end > journal.len {
            // Extending a file costs a commit of the file system. Append zeros as well, so that the
            // next frames are plain overwrites.
            journal.len = journal.end.next_multiple_of(JOURNAL_GROWTH_BYTES);
            bytes.resize((journal.len - position) as usize, 0);
            journal.is_zeroed = true;
        }
        let buffer = disk::buffer_of(&bytes, file.sector());
        file.write_and_flush(buffer, position, flush).await?;

        if is_snapshot_complete && journal.whole_at.is_none() {
            journal.whole_at = Some(journal.end);
        }

        // The older file may go only now that the snapshot is durable. The previous generation has
        // the same path as the next generation.
        if is_snapshot_complete && journal.has_older_file {
            disk::remove_file(&self.journal_path(journal.generation + 1)).await?;
            journal.has_older_file = false;
        }

        self.state.borrow_mut().journal = Some(journal);
        Ok(())
    }
}
