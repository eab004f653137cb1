//! The journal of a partition's lease table: its recovery, and the writing of its files.
//!
//! Updates are appended to one file. When that has grown, the other file begins with a description
//! of the whole table, and takes all further changes. The old file goes once that description is
//! complete.
//!
//! Invariants: the journal never covers an offset that may be given to another record. A frame is
//! written after a meta slot whose durable end covers it, and frames beyond a shorter log are
//! removed before any append. The files count only while the meta slot says so; a release that does
//! not know them clears that flag. No damage fails an open.

use super::Store;
use super::report::RecoveryReport;
use crate::disk::{self, DiskFile, Flush};
use crate::error::StorageError;
use crate::format::journal::{Content, FILES, Frame};
use crate::limits::{JOURNAL_GROWTH_BYTES, JOURNAL_MAX_BYTES, JOURNAL_SLACK_BYTES, PAGE_BYTES};
use narad_core::ids::Offset;
use std::path::PathBuf;

/// The file that takes updates.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Journal {
    generation: u64,
    /// The position after the last frame.
    end: u64,
    /// The file's length.
    len: u64,
    /// This open log has written and synced the file from `end` to `len`. A recovered file may
    /// have holes there.
    is_zeroed: bool,
    /// See [`Content::whole_at`].
    pub(crate) whole_at: Option<u64>,
    has_older_file: bool,
    is_damaged: bool,
    /// How many frames recovery has found before the first damage, in the files of even and of odd
    /// generations.
    pub(crate) frames_before_damage: [usize; 2],
    /// A saved meta slot has the journal's flag, and a durable end of at least this.
    covered: Offset,
}

impl Journal {
    /// Whether the next file should begin. The table is described again only after as many bytes of
    /// changes as that costs. A `pinned` journal grows as far as it can still be read.
    pub(crate) fn is_due_for_compaction(&self, pinned: bool) -> bool {
        self.whole_at.is_some_and(|whole_at| {
            let has_grown = self.end > 2 * whole_at + JOURNAL_SLACK_BYTES;
            self.end > JOURNAL_MAX_BYTES as u64 / 2 || (!pinned && (has_grown || self.is_damaged))
        })
    }

    /// Whether a frame of this length replaces synced zeros. No sector is larger than a page.
    const fn fits_in_zeros(&self, bytes: usize) -> bool {
        self.is_zeroed && self.end.next_multiple_of(PAGE_BYTES) + bytes as u64 <= self.len
    }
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

    /// Whether one of the frames has described the whole table, also after they were taken.
    pub(crate) const fn was_whole(&self) -> bool {
        self.was_whole
    }
}

impl Store {
    fn journal_path(&self, generation: u64) -> PathBuf {
        self.dir.join(FILES[(generation % 2) as usize])
    }

    /// Reads the journal's files, if the meta slot names them. `present` says which of them
    /// exist.
    pub(super) async fn recover_journal(
        &self,
        is_named: bool,
        present: [bool; 2],
        report: &mut RecoveryReport,
    ) -> Result<(), StorageError> {
        let mut files = Vec::new();
        let notes_before = report.notes.len();
        for parity in (0..2).filter(|parity| present[*parity as usize]) {
            match self.recover_file(parity, is_named, report).await? {
                Some(file) => files.push(file),
                None => {
                    disk::remove_file(&self.journal_path(parity)).await?;
                    disk::sync_dir(&self.dir).await?;
                }
            }
        }
        // A file that was unusable has a note already.
        if is_named && files.is_empty() && report.notes.len() == notes_before {
            self.warn_of_journal(report, "the files deliveries.* are missing or empty");
        }

        files.sort_by_key(|(journal, _)| journal.generation);
        let mut frames_before_damage = [0; 2];
        for (journal, content) in &files {
            let first_damage = content.damage.first().copied().unwrap_or(u64::MAX);
            frames_before_damage[(journal.generation % 2) as usize] = content
                .frames
                .partition_point(|(position, _)| *position < first_damage);
        }

        let mut state = self.state.borrow_mut();
        state.journal = files.last().map(|(newest, _)| Journal {
            has_older_file: files.len() > 1,
            frames_before_damage,
            ..*newest
        });
        if is_named && files.is_empty() {
            state.meta.mark_dirty();
        }
        state.recovered.was_whole = files.iter().any(|(journal, _)| journal.whole_at.is_some());
        let frames = files.into_iter().flat_map(|(_, content)| content.frames);
        state.recovered.frames = frames.map(|(_, frame)| frame).collect();
        Ok(())
    }

    /// Reads one file, and cuts it to the log. `None`: nothing in it is of use.
    async fn recover_file(
        &self,
        parity: u64,
        is_named: bool,
        report: &mut RecoveryReport,
    ) -> Result<Option<(Journal, Content)>, StorageError> {
        let path = self.journal_path(parity);
        let name = FILES[parity as usize];
        if !is_named {
            report.note(format!("{name}: not named by meta; removed"));
            return Ok(None);
        }

        let owner = self.owner;
        let epoch = self.epoch;
        let hwm = self.state.borrow().hwm();
        let owned_path = path.clone();
        let read = disk::blocking("read", &path, move || {
            crate::access::check(&owned_path)?;
            let bytes =
                disk::read_small_blocking(&owned_path, JOURNAL_MAX_BYTES)?.unwrap_or_default();
            let content = Content::decode(&bytes, |frame| {
                (frame.owner, frame.epoch, frame.generation % 2) == (owner, epoch, parity)
                    && frame.hwm <= hwm
            });
            Ok((content, bytes.len() as u64))
        });

        let (content, mut len) = match read.await {
            Ok(file_content) => file_content,
            Err(error) => {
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

        // Frames beyond the log are the last ones. They would fit the records that are appended
        // next.
        if content
            .damage
            .last()
            .is_some_and(|position| *position >= content.end)
        {
            let owned_path = DiskFile::open(&path).await?;
            owned_path.truncate(content.end).await?;
            owned_path.sync().await?;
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
        Ok(Some((journal, content)))
    }

    fn warn_of_journal(&self, report: &mut RecoveryReport, cause: &str) {
        tracing::warn!(dir = %self.dir.display(), cause, "delivery state is lost: no record is, but some may be delivered again, early or with a lower count");
        report.note(format!("delivery state: {cause}"));
    }

    /// Begins the first or the next file. The caller holds the journal lock.
    pub(crate) async fn begin_journal_file(&self) -> Result<(), StorageError> {
        let before = self.state.borrow().journal;
        let generation = before.map_or(0, |before| before.generation + 1);
        let path = self.journal_path(generation);
        disk::remove_file(&path).await?;
        DiskFile::create(&path).await?;
        disk::sync_dir(&self.dir).await?;
        self.state.borrow_mut().journal = Some(Journal {
            generation,
            has_older_file: before.is_some(),
            covered: before.unwrap_or_default().covered,
            ..Journal::default()
        });
        Ok(())
    }

    /// Appends a frame durably, under the journal's generation. The caller holds the journal lock.
    pub(crate) async fn append_journal(
        &self,
        mut frame: Frame,
        whole: bool,
        pinned: bool,
        wanted_flush: Flush,
    ) -> Result<(), StorageError> {
        if self.state.borrow().journal.is_none() {
            self.begin_journal_file().await?;
        }
        let mut journal = self.state.borrow().journal.unwrap_or_default();
        // A frame is written only after a meta slot whose durable end covers it.
        if journal.covered < frame.hwm || self.state.borrow().meta.is_dirty() {
            self.persist_meta_with(wanted_flush).await?;
            journal.covered = frame.hwm;
        }

        frame.generation = journal.generation;
        let mut bytes = frame.encode();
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

        let position = journal.end.next_multiple_of(file.sector());
        journal.end = position + bytes.len() as u64;
        if journal.end > journal.len {
            // The file grows in steps of zeros, so that the next frames are overwrites.
            journal.len = journal.end.next_multiple_of(JOURNAL_GROWTH_BYTES);
            bytes.resize((journal.len - position) as usize, 0);
            journal.is_zeroed = true;
        }
        let buffer = disk::buffer_of(&bytes, file.sector());
        file.write_and_flush(buffer, position, flush).await?;

        journal.whole_at = journal.whole_at.or(whole.then_some(journal.end));
        // A whole description makes the older file needless.
        if whole && journal.has_older_file && !pinned {
            disk::remove_file(&self.journal_path(journal.generation + 1)).await?;
            journal.has_older_file = false;
        }
        self.state.borrow_mut().journal = Some(journal);
        Ok(())
    }
}
