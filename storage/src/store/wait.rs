//! Waiting for a condition on a store, such as the high-watermark passing an offset.
//!
//! Invariants: a dropped waiter leaves no entry behind. A waiter is woken when its condition holds
//! or the log stops.

use super::Store;
use narad_core::ids::Offset;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    inner: RefCell<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    last: u64,
    waiting: BTreeMap<u64, Waker>,
}

impl Waiters {
    /// Wakes all waiters; each checks its condition again.
    pub(crate) fn wake_all(&self) {
        let waiting = std::mem::take(&mut self.inner.borrow_mut().waiting);
        for waker in waiting.into_values() {
            waker.wake();
        }
    }
}

/// Waits until a condition on the store holds.
pub(crate) struct WaitUntil<F> {
    store: Rc<Store>,
    ready: F,
    key: Option<u64>,
}

impl<F: Fn(&Store) -> bool> WaitUntil<F> {
    pub(crate) const fn new(store: Rc<Store>, ready: F) -> Self {
        Self {
            store,
            ready,
            key: None,
        }
    }
}

impl<F: Fn(&Store) -> bool + Unpin> Future for WaitUntil<F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let wait = &mut *self;
        if (wait.ready)(&wait.store) {
            return Poll::Ready(());
        }
        let mut inner = wait.store.waiters.inner.borrow_mut();
        let key = match wait.key {
            Some(key) => key,
            None => {
                inner.last += 1;
                inner.last
            }
        };
        wait.key = Some(key);
        inner.waiting.insert(key, cx.waker().clone());
        Poll::Pending
    }
}

impl<F> Drop for WaitUntil<F> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.store.waiters.inner.borrow_mut().waiting.remove(&key);
        }
    }
}

impl Store {
    /// Waits until the high-watermark is above `offset` or the log has stopped.
    pub(crate) fn past(self: &Rc<Self>, offset: Offset) -> impl Future<Output = ()> + use<> {
        WaitUntil::new(self.clone(), move |store: &Store| {
            let state = store.state.borrow();
            state.hwm() > offset || state.closed.is_some()
        })
    }

    /// Waits until no append is queued or in flight.
    pub(crate) fn until_idle(self: &Rc<Self>) -> impl Future<Output = ()> + use<> {
        WaitUntil::new(self.clone(), |store: &Store| {
            store.state.borrow().queue.is_idle()
        })
    }
}
