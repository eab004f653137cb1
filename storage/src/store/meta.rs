//! What the two-slot meta file holds, and its writing.
//!
//! Invariants: one write runs at a time, to the slot that does not hold the newest intact
//! generation. It is durable before the next begins, also if it shares a flush. Appends never wait
//! for it.

use super::Store;
use crate::disk::{self, DiskFile, Flush};
use crate::error::StorageError;
use crate::format::meta::{FORMAT, Meta};
use crate::layout::META_FILE;
use crate::limits::META_SLOT_BYTES;
use futures::future::LocalBoxFuture;
use narad_core::fanout::Cursor;
use narad_core::ids::Offset;
use narad_core::manifest::InstallMark;
use std::path::Path;
use std::rc::Rc;

/// The offsets and marks that the meta file saves.
///
/// The durable end only grows, and a fence begins at or below it. An append does not make the state
/// dirty unless it lifts the fence, because recovery finds the durable end in the segments. But
/// only a later frame or this file proves that a group was confirmed. Without that proof, damage in
/// the last group looks like a torn write, so the owner saves the end of a log that has gone quiet.
#[derive(Debug, Default)]
pub(crate) struct MetaState {
    start: Offset,
    frontier: Offset,
    durable: Offset,
    /// The durable end in the newest slot.
    saved_durable: Offset,
    fence: Option<(Offset, Offset)>,
    install: Option<InstallMark>,
    cursors: Vec<Cursor>,
    /// The generation of the newest slot; 0 without one.
    generation: u64,
    is_dirty: bool,
    /// Which slots this open log has synced. Nothing is known of the others: their space may be
    /// only reserved, or a hole that a copy has left.
    is_slot_synced: [bool; 2],
    /// Whether the log's disk shares flushes; known after the first save.
    shares_flushes: Option<bool>,
}

impl MetaState {
    /// Fits a saved slot to the offsets that the recovered segments cover.
    pub(super) fn recovered(saved: Option<&Meta>, first_base: Offset, last_end: Offset) -> Self {
        let Some(saved) = saved else {
            return Self {
                start: first_base,
                frontier: first_base,
                durable: last_end.max(first_base),
                saved_durable: first_base,
                ..Self::default()
            };
        };

        let start = saved.start;
        let durable = last_end.max(start).max(saved.durable_end);
        // A fence ends once the log has grown beyond it.
        let fence = saved
            .fence
            .filter(|(_, to)| durable <= *to)
            .map(|(from, to)| (from.min(durable), to));
        let hwm = fence.map_or(durable, |(from, _)| from);

        Self {
            start,
            frontier: saved.frontier.min(hwm).max(start),
            durable,
            saved_durable: saved.durable_end.max(start),
            fence,
            install: saved.install,
            cursors: saved
                .cursors
                .iter()
                .map(|cursor| cursor.truncated_to(hwm))
                .collect(),
            generation: saved.generation,
            ..Self::default()
        }
    }

    pub(crate) const fn start(&self) -> Offset {
        self.start
    }

    pub(crate) const fn frontier(&self) -> Offset {
        self.frontier
    }

    pub(crate) const fn durable(&self) -> Offset {
        self.durable
    }

    /// The durable end, if the meta file does not have it yet.
    pub(crate) fn unsaved_end(&self) -> Option<Offset> {
        Some(self.durable).filter(|end| *end > self.saved_durable)
    }

    /// Whether the meta file has an end beyond this offset.
    pub(crate) fn has_saved_beyond(&self, offset: Offset) -> bool {
        self.saved_durable > offset
    }

    pub(super) fn hwm(&self) -> Offset {
        self.fence.map_or(self.durable, |(from, _)| from)
    }

    pub(crate) const fn fence(&self) -> Option<(Offset, Offset)> {
        self.fence
    }

    pub(crate) const fn install(&self) -> Option<InstallMark> {
        self.install
    }

    pub(crate) fn cursors(&self) -> &[Cursor] {
        &self.cursors
    }

    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) const fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    pub(super) const fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// The `wanted` flush if it is safe and pays for this write to `meta` or the journal.
    pub(super) fn flush_for(&self, wanted: Flush, is_overwrite: bool) -> Flush {
        match is_overwrite && self.shares_flushes == Some(true) {
            true => wanted,
            false => Flush::Own,
        }
    }

    const fn next_slot(&self) -> usize {
        ((self.generation + 1) % 2) as usize
    }

    /// Ends the write of the next slot. After a failure the same slot is written again.
    fn end_save(&mut self, file: &DiskFile, written_end: Offset, is_durable: bool) {
        self.is_slot_synced[self.next_slot()] = is_durable;
        self.shares_flushes
            .get_or_insert_with(|| file.shares_flushes());

        if is_durable {
            self.generation += 1;
            self.saved_durable = written_end;
        } else {
            self.is_dirty = true;
        }
    }

    /// Moves the durable end to `end`, and lifts a fence that it passes.
    pub(crate) fn advance(&mut self, end: Offset) {
        assert!(end >= self.durable, "the durable end went back");
        self.durable = end;
        if self.fence.is_some_and(|(_, to)| end > to) {
            self.fence = None;
            self.is_dirty = true;
        }
    }

    /// Ignores an earlier frontier.
    pub(crate) fn raise_frontier(&mut self, frontier: Offset) {
        if frontier > self.frontier {
            self.frontier = frontier;
            self.is_dirty = true;
        }
    }

    /// Takes back the acks from an offset on, so that a salvage includes those records. This needs
    /// no save.
    pub(crate) fn unack_from(&mut self, from: Offset) {
        self.frontier = self.frontier.min(from).max(self.start);
    }

    /// Ignores an earlier start. The caller saves the state before it deletes a file.
    pub(super) fn raise_start(&mut self, start: Offset) {
        self.start = self.start.max(start);
    }

    /// As [`Self::raise_start`], for records that may not be acked.
    pub(super) fn delete_below(&mut self, start: Offset) {
        self.raise_start(start);
        self.frontier = self.frontier.max(start);
    }

    pub(crate) fn set_cursors(&mut self, cursors: Vec<Cursor>) {
        self.is_dirty |= self.cursors != cursors;
        self.cursors = cursors;
    }
}

/// Opens or creates the meta file of a directory.
pub(crate) async fn open_meta(dir: &Path) -> Result<Rc<DiskFile>, StorageError> {
    let path = dir.join(META_FILE);
    let whole = 2 * META_SLOT_BYTES as u64;
    let file = DiskFile::create_synced(&path).await?;
    if file.len()? < whole {
        file.allocate(whole).await?;
        disk::sync_dir(dir).await?;
    }
    Ok(file)
}

impl Store {
    /// The open meta file, with its space reserved.
    pub(crate) async fn open_meta_file(&self) -> Result<Rc<DiskFile>, StorageError> {
        let open = self.meta_file.borrow().clone();
        if let Some(file) = open {
            return Ok(file);
        }
        let file = open_meta(&self.dir).await?;
        *self.meta_file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    /// The meta file without O_DSYNC. It replaces the open one, so that a log keeps one handle.
    async fn open_meta_file_for_sharing(&self) -> Result<Rc<DiskFile>, StorageError> {
        let open = self.meta_file.borrow().clone();
        if let Some(file) = open.filter(|file| !file.syncs_each_write()) {
            return Ok(file);
        }

        // If the file is gone, the next save makes a new one.
        let forget_slots = |_: &_| self.state.borrow_mut().meta.is_slot_synced = [false; 2];
        let opened = DiskFile::open(&self.dir.join(META_FILE)).await;
        let file = opened.inspect_err(forget_slots)?;
        *self.meta_file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    /// What a save would write now.
    pub(crate) fn next_meta(&self) -> Meta {
        let state = self.state.borrow();
        Meta {
            owner: self.owner,
            epoch: self.epoch,
            generation: state.meta.generation + 1,
            start: state.meta.start,
            hwm: state.hwm(),
            durable_end: state.meta.durable,
            frontier: state.meta.frontier,
            fence: state.meta.fence,
            install: state.meta.install,
            cursors: state.meta.cursors.clone(),
            has_journal: state.journal.is_some(),
        }
    }

    /// Makes frontier, cursors, start, fence, install mark and durable end durable. A failure
    /// leaves the old slot intact, and the call may be repeated.
    pub(crate) fn persist_meta(&self) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        self.persist_meta_with(Flush::Own)
    }

    /// As [`Self::persist_meta`], with a flush of the `wanted` kind where the slot allows it.
    pub(crate) fn persist_meta_with(
        &self,
        wanted: Flush,
    ) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let Ok(_permit) = self.meta_lock.acquire_permit(1).await else {
                unreachable!("the meta lock is never closed");
            };

            let flush = {
                let meta = &self.state.borrow().meta;
                meta.flush_for(wanted, meta.is_slot_synced[meta.next_slot()])
            };
            let file = match flush {
                Flush::Own => self.open_meta_file().await?,
                Flush::Shared => self.open_meta_file_for_sharing().await?,
            };

            self.state.borrow_mut().meta.is_dirty = false;
            let next = self.next_meta();
            let slot = next.encode();
            let buffer = disk::buffer_of(&slot, file.block());
            let result = file
                .write_and_flush(buffer, FORMAT.position(&slot), flush)
                .await;
            let meta = &mut self.state.borrow_mut().meta;
            meta.end_save(&file, next.durable_end, result.is_ok());
            result
        })
    }

    /// Durably removes the install mark, and returns whether there was one. It stays if the write
    /// fails.
    pub(crate) async fn remove_install_mark(&self) -> Result<bool, StorageError> {
        let Some(old) = self.state.borrow_mut().meta.install.take() else {
            return Ok(false);
        };
        let saved = self.persist_meta().await;
        if saved.is_err() {
            self.state.borrow_mut().meta.install = Some(old);
        }
        saved.map(|()| true)
    }
}
