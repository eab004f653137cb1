//! Polls of other nodes, shared by the consumers of a shard.
//!
//! A poll is never cancelled while it may have leased records. If its consumer finds records
//! elsewhere, the poll goes on standby for the next consumer with the same request. Otherwise
//! abandoned polls would pile up at the other node.
//!
//! A result goes to one waiter, or is cached for [`POLL_RESULT_TTL`] and then given back. Standby
//! polls and cached results are bounded.

use crate::limits::{POLL_RESULT_TTL_MS, STANDBY_POLLS_MAX};
use narad_base::task;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// How long a result without a waiter is cached.
pub(crate) const POLL_RESULT_TTL: Duration = Duration::from_millis(POLL_RESULT_TTL_MS);

/// The polls of one shard. `K` identifies the node and the request, and `T` is a poll's result.
pub(crate) struct SharedRemotePolls<K, T> {
    waiting: RefCell<Vec<Rc<Slot<K, T>>>>,
    standby: RefCell<VecDeque<Rc<Slot<K, T>>>>,
    cached: RefCell<VecDeque<(K, T, Instant)>>,
}

/// The state of one poll.
struct Slot<K, T> {
    key: K,
    /// When the other node answers at the latest, with or without records.
    deadline: Instant,
    ended: Cell<bool>,
    result: RefCell<Option<T>>,
    waker: RefCell<Option<Waker>>,
}

impl<K, T> Slot<K, T> {
    /// Whether the poll is running and within its deadline. An overdue answer suggests trouble at
    /// the other node, so the next consumer starts a new poll.
    fn is_on_time(&self) -> bool {
        !self.ended.get() && Instant::now() < self.deadline
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Waits for the result of its poll, or of another poll with the same key. Yields `None` if its
/// poll ends empty. Dropping it early puts the poll on standby.
pub(crate) struct RemotePollWaiter<K: PartialEq + Clone + 'static, T: 'static> {
    polls: Rc<SharedRemotePolls<K, T>>,
    slot: Rc<Slot<K, T>>,
}

/// Completes a poll, in the task that calls the other node. Dropping it ends the poll empty.
pub(crate) struct RemotePollCompleter<K: PartialEq + Clone + 'static, T: 'static> {
    polls: Rc<SharedRemotePolls<K, T>>,
    slot: Rc<Slot<K, T>>,
}

impl<K, T> Default for SharedRemotePolls<K, T> {
    fn default() -> Self {
        Self {
            waiting: RefCell::default(),
            standby: RefCell::default(),
            cached: RefCell::default(),
        }
    }
}

fn remove<K, T>(list: &mut Vec<Rc<Slot<K, T>>>, slot: &Rc<Slot<K, T>>) {
    if let Some(at) = list.iter().position(|listed| Rc::ptr_eq(listed, slot)) {
        list.swap_remove(at);
    }
}

impl<K: PartialEq + Clone + 'static, T: 'static> SharedRemotePolls<K, T> {
    /// Registers a new poll, which the other node answers by `deadline`.
    pub(crate) fn register_poll(
        self: &Rc<Self>,
        key: K,
        deadline: Instant,
    ) -> (RemotePollWaiter<K, T>, RemotePollCompleter<K, T>) {
        let slot = Rc::new(Slot {
            key,
            deadline,
            ended: Cell::new(false),
            result: RefCell::new(None),
            waker: RefCell::new(None),
        });
        let completer = RemotePollCompleter {
            polls: self.clone(),
            slot: slot.clone(),
        };
        (self.wait_for(slot), completer)
    }

    fn wait_for(self: &Rc<Self>, slot: Rc<Slot<K, T>>) -> RemotePollWaiter<K, T> {
        self.waiting.borrow_mut().push(slot.clone());
        RemotePollWaiter {
            polls: self.clone(),
            slot,
        }
    }

    /// The number of polls for which a consumer waits.
    pub(crate) fn awaited_count(&self) -> usize {
        self.waiting.borrow().len()
    }

    /// Whether a remote poll with this key is running without a waiting consumer, and so has
    /// returned no records yet.
    pub(crate) fn has_unclaimed_poll(&self, key: &K) -> bool {
        let standby = self.standby.borrow();
        standby
            .iter()
            .any(|slot| slot.key == *key && slot.is_on_time())
    }

    /// Attaches the caller to a running remote poll with this key that no consumer is waiting for.
    pub(crate) fn adopt_unclaimed_poll(self: &Rc<Self>, key: &K) -> Option<RemotePollWaiter<K, T>> {
        let mut standby = self.standby.borrow_mut();
        standby.retain(|slot| slot.is_on_time());
        let at = standby.iter().position(|slot| slot.key == *key)?;
        let slot = standby.remove(at)?;
        drop(standby);
        Some(self.wait_for(slot))
    }

    pub(crate) fn has_cached_result(&self, key: &K) -> bool {
        self.cached.borrow().iter().any(|(of, ..)| of == key)
    }

    /// Takes the cached result of a remote poll with this key that finished while no consumer was
    /// waiting.
    pub(crate) fn take_cached_result(&self, key: &K) -> Option<T> {
        self.expire(Instant::now());
        let mut cached = self.cached.borrow_mut();
        let at = cached.iter().position(|(of, ..)| of == key)?;
        cached.remove(at).map(|(_, result, _)| result)
    }

    /// Gives a result to a waiter with the same key, or caches it if there is none.
    fn offer(self: &Rc<Self>, key: &K, result: T) {
        let waiting = self.waiting.borrow();
        let free = |slot: &&Rc<Slot<K, T>>| slot.key == *key && slot.result.borrow().is_none();
        if let Some(slot) = waiting.iter().find(free) {
            slot.result.replace(Some(result));
            slot.wake();
            return;
        }
        drop(waiting);

        self.cache(key, result);
        let polls = self.clone();
        task::spawn("keeping what a poll has brought", async move {
            glommio::timer::sleep(POLL_RESULT_TTL).await;
            polls.expire(Instant::now());
        });
    }

    fn cache(&self, key: &K, result: T) {
        let mut cached = self.cached.borrow_mut();
        cached.push_back((key.clone(), result, Instant::now()));

        if cached.len() > STANDBY_POLLS_MAX {
            // Dropping a result gives its leases back, which may come here again.
            let oldest = cached.pop_front();
            drop(cached);
            drop(oldest);
        }
    }

    /// Drops the cached results that are older than [`POLL_RESULT_TTL`].
    fn expire(&self, now: Instant) {
        let late = |at: Instant| now.saturating_duration_since(at) >= POLL_RESULT_TTL;
        loop {
            let mut cached = self.cached.borrow_mut();
            if !cached.front().is_some_and(|(_, _, at)| late(*at)) {
                return;
            }
            let first = cached.pop_front();
            drop(cached);
            drop(first);
        }
    }
}

impl<K: PartialEq + Clone, T> RemotePollWaiter<K, T> {
    /// When the other node answers at the latest, with or without records.
    pub(crate) fn deadline(&self) -> Instant {
        self.slot.deadline
    }
}

impl<K: PartialEq + Clone, T> Future for RemotePollWaiter<K, T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let result = self.slot.result.take();
        if result.is_some() || self.slot.ended.get() {
            return Poll::Ready(result);
        }
        self.slot.waker.replace(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl<K: PartialEq + Clone + 'static, T: 'static> Drop for RemotePollWaiter<K, T> {
    fn drop(&mut self) {
        remove(&mut self.polls.waiting.borrow_mut(), &self.slot);
        self.slot.waker.take();
        if let Some(result) = self.slot.result.take() {
            self.polls.offer(&self.slot.key, result);
        }
        let mut standby = self.polls.standby.borrow_mut();
        if self.slot.is_on_time() && standby.len() < STANDBY_POLLS_MAX {
            standby.push_back(self.slot.clone());
        }
    }
}

impl<K: PartialEq + Clone + 'static, T: 'static> RemotePollCompleter<K, T> {
    /// Ends the poll with a result.
    pub(crate) fn complete(self, result: T) {
        let slot = &self.slot;
        let has_waiter = self
            .polls
            .waiting
            .borrow()
            .iter()
            .any(|listed| Rc::ptr_eq(listed, slot));
        if has_waiter && slot.result.borrow().is_none() {
            slot.result.replace(Some(result));
        } else {
            self.polls.offer(&slot.key, result);
        }
    }
}

impl<K: PartialEq + Clone + 'static, T: 'static> Drop for RemotePollCompleter<K, T> {
    fn drop(&mut self) {
        self.slot.ended.set(true);
        let mut standby = self.polls.standby.borrow_mut();
        standby.retain(|slot| !Rc::ptr_eq(slot, &self.slot));
        drop(standby);
        self.slot.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use glommio::LocalExecutor;

    type Numbers = Rc<SharedRemotePolls<&'static str, Rc<u32>>>;

    type Begun = (
        RemotePollWaiter<&'static str, Rc<u32>>,
        RemotePollCompleter<&'static str, Rc<u32>>,
    );

    fn begin(polls: &Numbers, key: &'static str) -> Begun {
        polls.register_poll(key, Instant::now() + Duration::from_secs(1_000))
    }

    fn run(work: impl AsyncFnOnce(Numbers)) {
        LocalExecutor::default().run(async { work(Numbers::default()).await });
    }

    #[test]
    fn an_abandoned_poll_serves_the_next_consumer_with_its_key() {
        run(async |polls| {
            let (poll, completer) = begin(&polls, "a");
            drop(poll);
            assert!(polls.has_unclaimed_poll(&"a") && !polls.has_unclaimed_poll(&"b"));
            assert!(polls.adopt_unclaimed_poll(&"b").is_none());
            let next = polls.adopt_unclaimed_poll(&"a").expect("it stands by");
            assert!(!polls.has_unclaimed_poll(&"a"), "one waiter has it");
            completer.complete(Rc::new(7));
            assert_eq!(next.await.as_deref(), Some(&7));
            // A finished poll is not on standby.
            assert!(!polls.has_unclaimed_poll(&"a") && polls.take_cached_result(&"a").is_none());
        });
    }

    #[test]
    fn a_result_goes_to_any_waiter_with_its_key() {
        run(async |polls| {
            let (first, completer) = begin(&polls, "a");
            let (mut second, other) = begin(&polls, "a");
            let (mut third, _third) = begin(&polls, "b");
            drop(first);
            assert!((&mut second).now_or_never().is_none());
            completer.complete(Rc::new(7));
            assert_eq!(second.await.as_deref(), Some(&7));
            assert!((&mut third).now_or_never().is_none());
            // The second waiter's own poll continues on standby.
            assert!(polls.has_unclaimed_poll(&"a"));
            let next = polls.adopt_unclaimed_poll(&"a").expect("it stands by");
            drop(other);
            assert!(next.await.is_none(), "it ended with nothing");
        });
    }

    #[test]
    fn a_result_without_a_waiter_is_cached_briefly_and_given_back() {
        run(async |polls| {
            let result = Rc::new(7);
            // A busy machine may stand still for longer than a result is kept.
            let in_time = (0..1_000).find_map(|_| {
                let began = Instant::now();
                let (poll, completer) = begin(&polls, "a");
                drop(poll);
                completer.complete(result.clone());
                let taken = ["b", "a"].map(|key| polls.take_cached_result(&key).map(|got| *got));
                (began.elapsed() < POLL_RESULT_TTL).then_some(taken)
            });
            assert_eq!(in_time, Some([None, Some(7)]));
            let (poll, completer) = begin(&polls, "a");
            completer.complete(result.clone());
            // The waiter is dropped with its result untaken.
            drop(poll);
            polls.expire(Instant::now() + POLL_RESULT_TTL);
            assert_eq!(Rc::strong_count(&result), 1, "dropped");
            assert!(polls.take_cached_result(&"a").is_none() && !polls.has_unclaimed_poll(&"a"));
        });
    }

    #[test]
    fn an_overdue_poll_does_not_go_on_standby() {
        run(async |polls| {
            let (poll, completer) = polls.register_poll("a", Instant::now());
            drop(poll);
            assert!(!polls.has_unclaimed_poll(&"a") && polls.adopt_unclaimed_poll(&"a").is_none());
            // The late result still goes to a waiter.
            let (next, _other) = begin(&polls, "a");
            completer.complete(Rc::new(7));
            assert_eq!(next.await.as_deref(), Some(&7));
        });
    }

    #[test]
    fn standby_polls_and_cached_results_are_bounded() {
        run(async |polls| {
            let begun: Vec<_> = (0..STANDBY_POLLS_MAX + 3)
                .map(|_| begin(&polls, "a"))
                .collect();
            let completer: Vec<_> = begun.into_iter().map(|(_, completer)| completer).collect();
            assert_eq!(polls.standby.borrow().len(), STANDBY_POLLS_MAX);
            drop(completer);

            // `complete` would start timers, which empty the cache if the machine stands still.
            let result = Rc::new(7);
            for _ in 0..STANDBY_POLLS_MAX + 3 {
                polls.cache(&"a", result.clone());
            }
            assert_eq!(polls.cached.borrow().len(), STANDBY_POLLS_MAX);
            assert_eq!(Rc::strong_count(&result), STANDBY_POLLS_MAX + 1);
            assert!(polls.standby.borrow().is_empty());
        });
    }
}
