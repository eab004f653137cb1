//! What a node's shards tell each other about a topic: which of them may have records, and which
//! consumers wait.
//!
//! Each open partition has a [`ReadinessMark`] on its topic's [`TopicBoard`]. A consume asks only
//! flagged shards, and then waits for a [`PollRight`]. [`narad_core::waiters`] chooses who gets it.
//!
//! Invariants: a shard's flag may be set in vain, but is never clear while a consume could get a
//! record or an error there; only a partition's shard changes its mark; a dropped poll right goes
//! to the next consumer.

pub mod lines;
pub mod offers;
pub(crate) mod unreadable;

use crate::metrics::CallCounter;
use narad_core::ids::{PartitionIndex, ShardIndex, TopicId};
use narad_core::leases::Readiness;
use narad_core::turns::Offer;
use narad_core::waiters::{self, Ticket, Waiter, Waiters, Woken};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::oneshot;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The boards of a node's topics. Shards own them, so that none is replaced while a shard uses it.
#[derive(Default)]
pub struct TopicBoards(Mutex<BTreeMap<TopicId, Weak<TopicBoard>>>);

impl TopicBoards {
    /// The topic's board. It counts its wake-ups of other shards in `messages`.
    pub fn get_or_create(
        &self,
        topic: TopicId,
        shards: u32,
        messages: &CallCounter,
    ) -> Arc<TopicBoard> {
        let mut all = lock(&self.0);
        let entry = all.entry(topic).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let board = Arc::new(TopicBoard {
                shards: (0..shards).map(|_| ShardCounts::default()).collect(),
                waiters: Mutex::default(),
                lines: Default::default(),
                offers: Default::default(),
                remote_errors: Default::default(),
                messages: messages.clone(),
            });
            *entry = Arc::downgrade(&board);
            board
        })
    }

    /// Forgets the boards that no shard uses any more.
    pub fn drop_unused(&self) {
        lock(&self.0).retain(|_, board| board.strong_count() > 0);
    }
}

/// One shard's partitions of a topic.
#[derive(Default)]
struct ShardCounts {
    marked: AtomicU32,
    /// Those that are not [`Readiness::Empty`].
    flagged: AtomicU32,
}

/// One topic's state that all shards of a node share.
pub struct TopicBoard {
    shards: Box<[ShardCounts]>,
    waiters: Mutex<Waiters<oneshot::Sender<PollRight>>>,
    lines: lines::PollLines,
    pub offers: offers::Offers,
    pub remote_errors: unreadable::RemoteReadErrors,
    messages: CallCounter,
}

impl TopicBoard {
    fn shards_with(
        &self,
        count: fn(&ShardCounts) -> &AtomicU32,
    ) -> impl Iterator<Item = ShardIndex> + Clone {
        let all = (0..).map(ShardIndex).zip(&self.shards);
        all.filter_map(move |(shard, counts)| (count(counts).load(SeqCst) > 0).then_some(shard))
    }

    /// The shards that have an open partition of the topic.
    pub fn shards_with_partitions(&self) -> impl Iterator<Item = ShardIndex> + Clone {
        self.shards_with(|counts| &counts.marked)
    }

    /// The shards from which a consume may get records, or an error.
    pub fn flagged_shards(&self) -> impl Iterator<Item = ShardIndex> {
        self.shards_with(|counts| &counts.flagged)
    }

    pub fn has_waiters(&self) -> bool {
        !lock(&self.waiters).is_empty()
    }

    /// Waits until a partition has records for the consumer. `None` means that the topic is gone.
    pub async fn wait_for_poll_right(self: &Arc<Self>, waiter: Waiter) -> Option<PollRight> {
        struct Parked<'a>(&'a TopicBoard, Option<Ticket>);
        impl Drop for Parked<'_> {
            fn drop(&mut self) {
                if let Some(ticket) = self.1 {
                    lock(&self.0.waiters).remove(ticket);
                }
            }
        }
        let (waker, woken) = oneshot::channel();
        let mut parked = {
            let mut waiters = lock(&self.waiters);
            if let Some(at) = waiters.poll_right_for(waiter) {
                return Some(self.poll_right(at, waiter.shard));
            }
            Parked(self, Some(waiters.park(waiter, waker)))
        };
        let right = woken.await.ok();
        parked.1 = None;
        right
    }

    /// Ends the waits for a deleted topic.
    pub fn dismiss_waiters(&self) {
        lock(&self.waiters).remove_all();
    }

    fn poll_right(self: &Arc<Self>, at: waiters::PollRight, holder: ShardIndex) -> PollRight {
        PollRight {
            board: self.clone(),
            at,
            holder,
            successors: 1,
        }
    }

    /// Wakes the consumer that `choose` takes from the waiters, in the name of the calling shard.
    fn wake(
        self: &Arc<Self>,
        at: waiters::PollRight,
        caller: ShardIndex,
        choose: impl FnOnce(
            &mut Waiters<oneshot::Sender<PollRight>>,
        ) -> Option<Woken<oneshot::Sender<PollRight>>>,
    ) {
        // Release the lock first: a right that nobody receives is dropped, and so passed on.
        let woken = choose(&mut lock(&self.waiters));
        if let Some(Woken { waker, shard }) = woken {
            self.messages.inc_by(u64::from(shard != caller));
            drop(waker.send(self.poll_right(at, shard)));
        }
    }
}

/// A consumer's right to poll a partition that has records. Dropping it wakes the next consumer if
/// records are left.
pub struct PollRight {
    board: Arc<TopicBoard>,
    at: waiters::PollRight,
    holder: ShardIndex,
    successors: u8,
}

impl PollRight {
    /// The shard to ask.
    pub const fn owner(&self) -> ShardIndex {
        self.at.owner
    }

    /// Passes the right on. A consumer that was served wakes two, so that a burst reaches all in a
    /// few steps.
    pub fn pass_on(mut self, was_served: bool) {
        self.successors += u8::from(was_served);
    }
}

impl Drop for PollRight {
    fn drop(&mut self) {
        for _ in 0..self.successors {
            let at = self.at;
            self.board
                .wake(at, self.holder, |waiters| waiters.pass_on(at));
        }
    }
}

/// A partition's entry on its topic's board, until it is dropped.
pub struct ReadinessMark {
    board: Arc<TopicBoard>,
    at: waiters::PollRight,
    published: Cell<Readiness>,
    offered: Cell<Option<offers::PartitionOffer>>,
    /// The partition has had records ever since the last sweep.
    was_swept: Cell<bool>,
}

const fn wakes_consumers(readiness: Readiness) -> bool {
    matches!(readiness, Readiness::Ready | Readiness::Unindexed)
}

impl ReadinessMark {
    pub fn new(board: Arc<TopicBoard>, partition: PartitionIndex, owner: ShardIndex) -> Self {
        board.shards[owner.0 as usize].marked.fetch_add(1, SeqCst);
        Self {
            board,
            at: waiters::PollRight { partition, owner },
            published: Cell::default(),
            offered: Cell::default(),
            was_swept: Cell::default(),
        }
    }

    pub const fn published(&self) -> Readiness {
        self.published.get()
    }

    /// Whether this readiness would wake a consumer that the published one does not.
    pub const fn is_behind(&self, readiness: Readiness) -> bool {
        wakes_consumers(readiness) && !wakes_consumers(self.published())
    }

    /// Lists a partition of a fair topic that is not empty, with its offer if it has one.
    pub fn list_offer(&self, offer: Option<Offer>) {
        self.set_offered(Some(offers::PartitionOffer { at: self.at, offer }));
    }

    pub fn withdraw_offer(&self) {
        self.set_offered(None);
    }

    fn set_offered(&self, entry: Option<offers::PartitionOffer>) {
        if self.offered.replace(entry) != entry {
            self.board.offers.set(self.at.partition, entry);
        }
    }

    /// Sets the shard's flag, and wakes a consumer if the partition has become ready.
    pub fn publish(&self, now: Readiness) {
        let before = self.published.replace(now);
        let at = self.at;
        let flagged = &self.board.shards[at.owner.0 as usize].flagged;
        match (before == Readiness::Empty, now == Readiness::Empty) {
            (true, false) => {
                flagged.fetch_add(1, SeqCst);
            }
            (false, true) => {
                flagged.fetch_sub(1, SeqCst);
                self.was_swept.set(false);
            }
            _ => {}
        }
        match (wakes_consumers(before), wakes_consumers(now)) {
            (false, true) => self
                .board
                .wake(at, at.owner, |waiters| waiters.set_ready(at)),
            (true, false) => lock(&self.board.waiters).clear_ready(at.partition),
            _ => {}
        }
    }

    /// Lets one waiting consumer try a partition that has had records since the last sweep. Newer
    /// records are on their way to the first consumer, and a second one would take them from it, or
    /// lose its place for nothing.
    pub fn sweep(&self) {
        let at = self.at;
        if self.published() != Readiness::Empty && self.was_swept.replace(true) {
            self.board.wake(at, at.owner, |waiters| waiters.wake(at));
        }
    }
}

impl Drop for ReadinessMark {
    fn drop(&mut self) {
        self.withdraw_offer();
        self.publish(Readiness::Empty);
        let counts = &self.board.shards[self.at.owner.0 as usize];
        counts.marked.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn a_sweep_wakes_a_consumer_only_for_records_that_the_one_before_has_seen() {
        let board = TopicBoards::default().get_or_create(TopicId(0), 1, &CallCounter::default());
        let mark = ReadinessMark::new(board.clone(), PartitionIndex(0), ShardIndex(0));
        let mut waiting = Box::pin(board.wait_for_poll_right(Waiter {
            is_local_only: false,
            partition: None,
            shard: ShardIndex(0),
        }));
        let mut is_woken_after = |readinesses: &[Readiness]| {
            assert!((&mut waiting).now_or_never().is_none());
            readinesses.iter().for_each(|now| mark.publish(*now));
            mark.sweep();
            !board.has_waiters()
        };
        assert!(!is_woken_after(&[]) && !is_woken_after(&[Readiness::Blocked]));
        assert!(!is_woken_after(&[Readiness::Empty, Readiness::Blocked]));
        assert!(is_woken_after(&[]));
    }
}
