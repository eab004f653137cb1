//! Counts the files that an executor's logs and copies hold open.
//!
//! Invariants: an open file is counted until it is dropped. The waiter is woken by the very file
//! that exceeds its limit.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

thread_local! {
    static OPEN: Cell<u64> = const { Cell::new(0) };
    static WAITING: RefCell<Option<(u64, Waker)>> = const { RefCell::new(None) };
}

/// Files that this executor's logs and copies hold open.
pub fn open_files() -> u64 {
    OPEN.with(Cell::get)
}

/// Waits until more than `limit` files are open. An executor has one waiter; a second one replaces
/// the first.
pub async fn more_open_files_than(limit: u64) {
    poll_fn(|cx| {
        if open_files() > limit {
            return Poll::Ready(());
        }
        WAITING.with(|waiting| waiting.replace(Some((limit, cx.waker().clone()))));
        Poll::Pending
    })
    .await;
}

/// Counts one open file until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenFileGuard;

impl OpenFileGuard {
    pub(crate) fn new() -> Self {
        let open = OPEN.with(|open| {
            open.set(open.get() + 1);
            open.get()
        });
        WAITING.with(|waiting| {
            let mut waiting = waiting.borrow_mut();
            if waiting.as_ref().is_some_and(|(limit, _)| open > *limit)
                && let Some((_, waker)) = waiting.take()
            {
                waker.wake();
            }
        });
        Self
    }
}

impl Drop for OpenFileGuard {
    fn drop(&mut self) {
        // The counter may be gone when the thread ends.
        let _ = OPEN.try_with(|open| open.set(open.get() - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn the_file_that_exceeds_the_limit_wakes_the_waiter() {
        let before = open_files();
        let mut waits = Box::pin(more_open_files_than(before + 1));
        assert!(waits.as_mut().now_or_never().is_none());
        let first = OpenFileGuard::new();
        assert!(waits.as_mut().now_or_never().is_none());
        let second = OpenFileGuard::new();
        assert!(waits.now_or_never().is_some());
        drop((first, second));
        assert_eq!(open_files(), before);
    }
}
