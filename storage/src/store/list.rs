//! Writes the segment list and the footers of sealed segments, in the background.
//!
//! Invariants: the list may lag behind the segment files, because recovery scans unlisted ones, but
//! it is never ahead of them. One task writes at a time, and it runs until no write is owed.

use super::index::write_footer;
use super::{State, Store};
use crate::disk;
use crate::error::StorageError;
use crate::format::list::{ListEntry, SegmentList};
use crate::layout::LIST_FILE;
use crate::limits::CHECKPOINT_BYTES;
use narad_core::manifest::SegmentId;
use narad_hooks::cold;
use std::mem::{replace, take};
use std::rc::Rc;

#[derive(Debug, Default)]
pub(super) struct ListWriter {
    /// The length of the last segment when a write was last asked for.
    listed_len: u64,
    /// The last segment of the list that this open log has written last.
    newest_listed: Option<SegmentId>,
    is_owed: bool,
    is_running: bool,
}

impl ListWriter {
    /// Counts the growth of the last segment from this length.
    pub(super) const fn count_from(&mut self, len: u64) {
        self.listed_len = len;
    }

    /// Whether the last segment has grown by more than a recovery should have to scan.
    pub(super) const fn is_due(&self, len: u64) -> bool {
        len.saturating_sub(self.listed_len) >= CHECKPOINT_BYTES
    }

    /// Asks for a write. Returns whether the caller has to start the task.
    const fn request(&mut self, len: u64) -> bool {
        self.listed_len = len;
        self.is_owed = true;
        !replace(&mut self.is_running, true)
    }

    /// Claims the write that is owed. Without one, the task has to end.
    fn next_write(&mut self) -> bool {
        self.is_running = take(&mut self.is_owed);
        self.is_running
    }
}

impl State {
    /// Whether the list on the disk may lack the newest segment.
    pub(crate) fn has_unlisted_segment(&self) -> bool {
        self.segments.last().map(|segment| segment.id) != self.list_writer.newest_listed
    }

    pub(crate) fn list(&self, store: &Store) -> SegmentList {
        let last = self.segments.len().wrapping_sub(1);
        SegmentList {
            owner: store.owner,
            epoch: store.epoch,
            entries: self
                .segments
                .iter()
                .enumerate()
                .map(|(i, s)| ListEntry {
                    id: s.id,
                    totals: s.totals,
                    active: self.active && i == last,
                    stored: self.stored_at(s),
                })
                .collect(),
            marks: self.durable_marks.clone(),
        }
    }
}

impl Store {
    /// Writes the list durably.
    pub(crate) async fn persist_list(&self) -> Result<(), StorageError> {
        let Ok(_permit) = self.list_lock.acquire_permit(1).await else {
            unreachable!("the list lock is never closed");
        };
        let list = self.state.borrow().list(self);
        disk::replace_file(&self.dir.join(LIST_FILE), list.encode()).await?;

        let newest = list.entries.last().map(|entry| entry.id);
        self.state.borrow_mut().list_writer.newest_listed = newest;
        Ok(())
    }

    /// For a list that only saves work: recovery does that work if the write fails.
    pub(super) async fn persist_list_or_warn(&self) {
        if let Err(error) = self.persist_list().await {
            tracing::warn!(
                %error,
                "failed to save a log's list of segments; the next start may have to scan them"
            );
        }
    }

    /// Writes footers and the list in the background. The caller must not hold a borrow of the
    /// state.
    pub(crate) fn schedule_list_write(self: &Rc<Self>) {
        {
            let mut state = self.state.borrow_mut();
            let len = state.segments.last().map_or(0, |s| s.totals.len);
            if !state.list_writer.request(len) {
                return;
            }
        }
        let store = self.clone();
        cold::spawn(async move {
            while store.state.borrow_mut().list_writer.next_write() {
                store.write_footers().await;
                store.persist_list_or_warn().await;
            }
            store.waiters.wake_all();
        })
        .detach();
    }

    /// Writes the footers of sealed segments, and frees their indexes. A later read loads the index
    /// from the footer.
    pub(super) async fn write_footers(&self) {
        let sealed: Vec<_> = {
            let state = self.state.borrow();
            state
                .sealed()
                .iter()
                .filter_map(|segment| {
                    let points = segment.unsaved_footer()?;
                    Some((segment.id, segment.totals.len, segment.unindexed, points))
                })
                .collect()
        };

        for (id, len, unindexed, index) in sealed {
            let result = match self.segment_file(id).await {
                Ok(Some(file)) => write_footer(&file, self.ident(id).seed(), len, &index).await,
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                tracing::warn!(
                    %error,
                    "failed to write a segment's index footer; reads may have to scan the segment \
                     after a restart"
                );
                continue;
            }

            // A scan may have completed the index meanwhile. It has asked for another write then.
            let mut state = self.state.borrow_mut();
            if let Some(segment) = state.segment_mut(id)
                && segment.unindexed == unindexed
            {
                segment.has_footer = true;
                segment.drop_saved_index();
            }
        }
    }

    pub(crate) async fn until_list_written(self: &Rc<Self>) {
        super::wait::WaitUntil::new(self.clone(), |store: &Store| {
            !store.state.borrow().list_writer.is_running
        })
        .await;
    }
}
