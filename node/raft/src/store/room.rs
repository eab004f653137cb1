//! Room for entries that are still to come: what is left of the last segment, and a spare one.
//!
//! Keeps true: an entry is admitted only if it can be written without asking the disk for space.
//! Votes are written behind the entries before them, so an entry that waited for room would hold
//! them up.

use super::error::StoreError;
use super::files::open_file;
use super::frame::PAGE_BYTES;
use crate::limits::{
    APPENDS_IN_FLIGHT_BYTES, APPENDS_IN_FLIGHT_MAX, MAX_ENTRY_BYTES, MAX_MESSAGE_BYTES,
    SEGMENT_BYTES,
};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tokio::sync::Mutex;

/// Kept for the entries that Raft makes itself, a page for each election.
const MARGIN_BYTES: u64 = 512 << 10;

const _: () = {
    let in_flight =
        2 * (APPENDS_IN_FLIGHT_BYTES + MAX_MESSAGE_BYTES) + APPENDS_IN_FLIGHT_MAX * PAGE_BYTES;
    assert!(MARGIN_BYTES + (in_flight + MAX_ENTRY_BYTES) as u64 <= SEGMENT_BYTES);
};

pub(super) struct Room {
    spare: PathBuf,
    /// Whether the spare is there; held while it is made or taken.
    has_spare: Mutex<bool>,
    /// Of the last segment.
    pub(super) left_bytes: Cell<u64>,
    /// Of entries that were admitted and are not answered yet.
    admitted_bytes: Cell<u64>,
}

/// Room that is held for entries.
pub(crate) struct Admitted(Rc<Room>, u64);

impl Drop for Admitted {
    fn drop(&mut self) {
        self.0.admitted_bytes.update(|bytes| bytes - self.1);
    }
}

impl Room {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            spare: dir.join("spare"),
            has_spare: Mutex::new(false),
            left_bytes: Cell::new(0),
            admitted_bytes: Cell::new(0),
        }
    }

    /// Holds room for so many bytes of entries, frames included.
    pub(super) async fn admit(self: &Rc<Self>, bytes: u64) -> Result<Admitted, StoreError> {
        self.admitted_bytes.update(|before| before + bytes);
        let admitted = Admitted(self.clone(), bytes);
        if self.admitted_bytes.get() + MARGIN_BYTES > self.left_bytes.get() {
            self.make_spare().await?;
        }
        Ok(admitted)
    }

    /// Reserves the space of the next segment, unless that is done.
    pub(super) async fn make_spare(&self) -> Result<(), StoreError> {
        self.make(&mut *self.has_spare.lock().await).await
    }

    async fn make(&self, has_spare: &mut bool) -> Result<(), StoreError> {
        if !*has_spare {
            let file = open_file(&self.spare).await?;
            file.pre_allocate(SEGMENT_BYTES, false)
                .await
                .map_err(StoreError::io(&self.spare, "allocate"))?;
            *has_spare = true;
        }
        Ok(())
    }

    /// Gives the spare, which holds zeros, the name of a segment.
    pub(super) async fn take_spare(&self, to: &Path) -> Result<(), StoreError> {
        let mut has_spare = self.has_spare.lock().await;
        self.make(&mut has_spare).await?;
        *has_spare = false;
        glommio::io::rename(&self.spare, to)
            .await
            .map_err(StoreError::io(&self.spare, "rename"))
    }
}
