//! Zero-filling ahead of small appends.
//!
//! A sync after a write into preallocated space costs a journal commit; a sync after an overwrite does not.
//!
//! Invariants: zeros go only to unwritten space, and the writer never writes where zeros are in flight.
//! [`Store::wait_for_fill`] orders the two. A fill ends with its own sync: the file system takes a later write there for an
//! overwrite, and may then answer O_DSYNC without making the fill's extents durable.

use super::wait::WaitUntil;
use super::{State, Store};
use crate::disk::DiskFile;
use crate::limits::{
    FILL_AFTER_GROUPS, FILL_ALWAYS_BYTES, FILL_BYTES, FILL_GROUP_BYTES, FILL_LEAD_BYTES,
    PAGE_BYTES, SMALL_FILL_BYTES,
};
use glommio::io::DmaBuffer;
use std::rc::Rc;

thread_local! {
    /// All logs write the same zeros, so that no fill clears or maps memory.
    static WHOLE_FILL: Rc<DmaBuffer> = zeros(FILL_BYTES);
    static SMALL_FILL: Rc<DmaBuffer> = zeros(SMALL_FILL_BYTES);
}

fn zeros(len: u64) -> Rc<DmaBuffer> {
    let mut zeros = glommio::allocate_dma_buffer_global(len as usize);
    zeros.as_bytes_mut().fill(0);
    Rc::new(zeros)
}

impl State {
    /// Claims the next range to fill, if appends are small and the filled space is running out.
    fn next_fill(&mut self) -> Option<(u64, u64)> {
        let len = self.segments.last()?.totals.len;
        let small = self.work.writes > 0
            && self.segment_groups >= FILL_AFTER_GROUPS
            && self.mean_group_bytes
                <= if self.trial.fills() {
                    FILL_GROUP_BYTES
                } else {
                    FILL_ALWAYS_BYTES
                };
        if !self.active || !small || self.filling.is_some() || self.closed.is_some() {
            return None;
        }
        let from = self.filled.max(len).next_multiple_of(PAGE_BYTES);
        let fill_bytes = match self.mean_group_bytes <= FILL_ALWAYS_BYTES {
            true => SMALL_FILL_BYTES,
            false => FILL_BYTES,
        };
        let to = self.allocated.min(from + fill_bytes);
        if from > len + FILL_LEAD_BYTES || to <= from {
            return None;
        }
        self.filling = Some(from);
        Some((from, to))
    }

    /// Notes that the active segment's file has no written space from `len` on.
    pub(super) fn cut_fill(&mut self, len: u64) {
        self.filled = self.filled.min(len);
        self.zeroed = 0..0;
    }
}

impl Store {
    /// Starts the next fill in the background. Only the writer calls this, after each group.
    pub(crate) fn fill_ahead(self: &Rc<Self>, file: &Rc<DiskFile>) {
        let Some((from, to)) = self.state.borrow_mut().next_fill() else {
            return;
        };
        let (store, file) = (self.clone(), file.clone());
        glommio::spawn_local(async move {
            let zeros = match to - from {
                FILL_BYTES => WHOLE_FILL.with(Rc::clone),
                SMALL_FILL_BYTES => SMALL_FILL.with(Rc::clone),
                len => zeros(len),
            };
            let result = match file.write(zeros, from).await {
                Ok(()) => file.sync().await,
                failed => failed,
            };
            {
                let mut state = store.state.borrow_mut();
                state.filling = None;
                match result {
                    Ok(()) => {
                        state.filled = state.filled.max(to);
                        if state.zeroed.end != from {
                            state.zeroed.start = from;
                        }
                        state.zeroed.end = to;
                        state.work.filled_bytes += to - from;
                    }
                    Err(error) => {
                        // The disk fails at the position of the next appends, so stop the log.
                        state.closed.get_or_insert(error.to_string());
                        state.fill_error = Some(error);
                    }
                }
            }
            store.waiters.wake_all();
        })
        .detach();
    }

    /// Waits until bytes below `end` of the active segment may be written.
    pub(crate) async fn wait_for_fill(self: &Rc<Self>, end: u64) {
        WaitUntil::new(self.clone(), move |store: &Store| {
            store.state.borrow().filling.is_none_or(|from| end <= from)
        })
        .await;
    }
}
