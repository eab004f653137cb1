//! Cancellation of a move's running operation.
//!
//! Invariants: a cancelled operation still returns a result, so the worker never waits forever.

use futures::future::{Either, select};
use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Notify;

/// The operation was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OperationCancelled;

/// A cancellation signal, reused for each operation of one move.
#[derive(Default)]
pub(super) struct MoveCancelSignal {
    stopped: Cell<bool>,
    notify: Notify,
}

impl MoveCancelSignal {
    /// Clears the signal for a new operation.
    pub(super) fn reset(&self) {
        self.stopped.set(false);
    }

    /// Cancels the running operation.
    pub(super) fn cancel(&self) {
        self.stopped.set(true);
        self.notify.notify_waiters();
    }

    /// Runs `work`, which watches this signal, to its end, and gives the signal after `ms`.
    pub(super) async fn cancel_after<T>(&self, ms: u64, work: impl Future<Output = T>) -> T {
        let timer = pin!(glommio::timer::sleep(Duration::from_millis(ms)));
        match select(pin!(work), timer).await {
            Either::Left((done, _)) => done,
            Either::Right(((), work)) => {
                self.cancel();
                work.await
            }
        }
    }

    /// Runs `work` until it completes or is cancelled. Cancellation drops the future.
    pub(super) async fn run_until_cancelled<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, OperationCancelled> {
        let mut stop = pin!(self.notify.notified());
        // Register before reading the flag, so that a concurrent `cancel` is not missed.
        stop.as_mut().enable();
        if self.stopped.get() {
            return Err(OperationCancelled);
        }
        match select(pin!(work), stop).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right(((), _)) => Err(OperationCancelled),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::pending;

    #[test]
    fn a_stop_ends_what_runs_and_what_begins_until_it_is_armed_again() {
        let interrupt = MoveCancelSignal::default();
        let mut running = pin!(interrupt.run_until_cancelled(pending::<()>()));
        assert_eq!(running.as_mut().now_or_never(), None);
        interrupt.cancel();
        assert_eq!(running.now_or_never(), Some(Err(OperationCancelled)));
        assert_eq!(
            interrupt
                .run_until_cancelled(pending::<()>())
                .now_or_never(),
            Some(Err(OperationCancelled))
        );
        interrupt.reset();
        assert_eq!(
            interrupt.run_until_cancelled(async { 7 }).now_or_never(),
            Some(Ok(7))
        );
    }
}
