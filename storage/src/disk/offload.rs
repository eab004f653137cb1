//! Keeps an executor from sleeping in ext4's journal.
//!
//! io_uring first tries a write in the submitting thread. ext4 then updates the file's time or
//! splits an extent, and sleeps if the journal is writing that block. On a slow or busy disk, that
//! stops all of the executor's work for much of the time. So while writes are slow, they are
//! *offloaded*: a worker of the kernel issues them. That costs a thread's wake-up, which only a
//! quick write would notice.

use crate::limits::{OFFLOAD_AFTER_WRITE_OF, OFFLOAD_UNTIL_QUICK_WRITES};
use std::cell::Cell;
use std::time::Duration;

thread_local! {
    static QUICK_WRITES_OWED: Cell<u32> = const { Cell::new(0) };
}

pub(super) fn note_write(took: Duration) {
    if took >= OFFLOAD_AFTER_WRITE_OF {
        QUICK_WRITES_OWED.set(OFFLOAD_UNTIL_QUICK_WRITES);
    } else {
        QUICK_WRITES_OWED.set(QUICK_WRITES_OWED.get().saturating_sub(1));
    }
}

pub(super) fn are_writes_slow() -> bool {
    QUICK_WRITES_OWED.get() > 0
}
