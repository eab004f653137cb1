//! The watch that a node keeps at another owner, in place of polls for its quiet topics.
//!
//! The watcher names a topic once. The owner names it back when it may have records, which ends
//! its part in the watch. So an idle watch costs the same however many topics it holds.
//!
//! Invariants: a topic that the watcher takes for quiet is yet to be sent, is watched at the owner,
//! or is on its way in a call or an answer. After a lost answer the watch begins anew.

use crate::defaults::TOPICS_MAX;
use crate::ids::{PartitionIndex, TopicId};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The most subjects of one watch: every topic, and as many single partitions. Others are polled.
pub const WATCH_SUBJECTS_MAX: usize = 2 * TOPICS_MAX;

/// A topic, and the only partition that its consumers take, if any.
pub type Subject = (TopicId, Option<PartitionIndex>);

/// Identifies a call of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId {
    /// Differs from that of every earlier watch on the connection.
    pub watch: u64,
    /// Call 0 replaces the connection's watch.
    pub sequence: u64,
}

/// The side of the node whose consumers wait. Dropping a `W` wakes the consumers of a subject.
#[derive(Clone, Debug, Hash)]
pub struct Watcher<W> {
    quiet: BTreeMap<Subject, W>,
    unsent: Vec<Subject>,
    next: CallId,
    unanswered_calls: u8,
}

impl<W> Watcher<W> {
    /// A watch without subjects.
    pub const fn new(watch: u64) -> Self {
        Self {
            quiet: BTreeMap::new(),
            unsent: Vec::new(),
            next: CallId { watch, sequence: 0 },
            unanswered_calls: 0,
        }
    }

    /// What wakes the subject's consumers. `None` means that they must poll.
    pub fn quiet(&self, subject: Subject) -> Option<&W> {
        self.quiet.get(&subject)
    }

    /// What wakes the consumers of each subject.
    pub fn wakers(&self) -> impl Iterator<Item = &W> {
        self.quiet.values()
    }

    /// Takes a subject for quiet until the owner names it, unless the watch is full.
    pub fn add(&mut self, subject: Subject, waker: impl FnOnce() -> W) {
        if self.quiet.len() < WATCH_SUBJECTS_MAX && !self.quiet.contains_key(&subject) {
            self.quiet.insert(subject, waker());
            self.unsent.push(subject);
        }
    }

    /// The call to make now, with its new subjects. One call always waits at the owner. A second
    /// one ends it, and further subjects gather until that answer has come.
    pub fn next_call(&mut self) -> Option<(CallId, Vec<Subject>)> {
        let calls_max = if self.unsent.is_empty() { 1 } else { 2 };
        if self.unanswered_calls >= calls_max {
            return None;
        }

        let call = self.next;
        self.next.sequence += 1;
        self.unanswered_calls += 1;
        Some((call, core::mem::take(&mut self.unsent)))
    }

    /// Takes the answer to a call of this watch, and wakes the consumers of its subjects.
    pub fn answered(&mut self, subjects: &[Subject]) {
        self.unanswered_calls -= 1;
        for subject in subjects {
            self.quiet.remove(subject);
        }
    }

    /// Begins anew after a failed call, whose answer may have named any subject. The caller drops
    /// its other calls.
    pub fn restart(&mut self, watch: u64, keeps: impl Fn(&W) -> bool) {
        self.quiet.retain(|_, waker| keeps(waker));
        self.unsent = self.quiet.keys().copied().collect();
        self.next = CallId { watch, sequence: 0 };
        self.unanswered_calls = 0;
    }
}

/// Why an owner refuses a call of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRefusal {
    /// An earlier call has not arrived, so subjects may be missing.
    OutOfOrder,
    /// The watch would exceed [`WATCH_SUBJECTS_MAX`].
    TooLarge,
}

/// The owner's side. A `P` waits for a subject's records until it is dropped.
#[derive(Clone, Debug, Hash)]
pub struct Watched<P> {
    parked: BTreeMap<Subject, P>,
    woken: BTreeSet<Subject>,
    latest: Option<CallId>,
}

impl<P> Default for Watched<P> {
    fn default() -> Self {
        Self {
            parked: BTreeMap::new(),
            woken: BTreeSet::new(),
            latest: None,
        }
    }
}

impl<P> Watched<P> {
    /// Takes a call, which ends the one before. Its subjects are then to be [parked](Self::park).
    ///
    /// # Errors
    /// [`WatchRefusal`] says why the call is refused.
    pub fn begin_call(&mut self, call: CallId, subjects: usize) -> Result<(), WatchRefusal> {
        match call.sequence.checked_sub(1) {
            None => *self = Self::default(),
            Some(sequence) if self.latest == Some(CallId { sequence, ..call }) => {}
            Some(_) => return Err(WatchRefusal::OutOfOrder),
        }
        if self.parked.len() + subjects > WATCH_SUBJECTS_MAX {
            return Err(WatchRefusal::TooLarge);
        }

        self.latest = Some(call);
        Ok(())
    }

    /// Keeps what waits for a subject, until an answer has named it.
    pub fn park(&mut self, subject: Subject, waiter: P) {
        self.parked.insert(subject, waiter);
    }

    /// Whether a subject is watched and has not woken yet.
    pub fn is_waiting(&self, subject: Subject) -> bool {
        self.parked.contains_key(&subject) && !self.woken.contains(&subject)
    }

    /// Notes that a subject may have records.
    pub fn wake(&mut self, subject: Subject) {
        self.woken.insert(subject);
    }

    /// The answer to a call, or `None` while it is to wait. A call that was ended names nothing,
    /// because the watcher may have dropped it.
    pub fn answer(&mut self, call: CallId) -> Option<Vec<Subject>> {
        if self.latest != Some(call) {
            return Some(Vec::new());
        }
        if self.woken.is_empty() {
            return None;
        }

        let woken = core::mem::take(&mut self.woken);
        for subject in &woken {
            self.parked.remove(subject);
        }
        Some(woken.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(topic: usize) -> Subject {
        (TopicId(topic as u64), None)
    }

    #[test]
    fn a_subject_is_sent_once_and_a_full_watch_leaves_the_rest_to_polls() {
        let mut watcher = Watcher::new(7);
        for topic in 0..=WATCH_SUBJECTS_MAX {
            watcher.add(subject(topic), || ());
        }
        assert!(watcher.quiet(subject(WATCH_SUBJECTS_MAX)).is_none());

        let (first, subjects) = watcher.next_call().unwrap();
        let mut owner = Watched::default();
        owner.begin_call(first, subjects.len()).unwrap();
        subjects.iter().for_each(|subject| owner.park(*subject, ()));
        assert_eq!(watcher.next_call(), None);

        watcher.answered(&[]);
        let (second, subjects) = watcher.next_call().unwrap();
        assert_eq!(subjects, []);
        assert_eq!(owner.begin_call(second, 1), Err(WatchRefusal::TooLarge));
    }

    #[test]
    fn a_call_that_does_not_follow_the_latest_is_refused() {
        let mut owner = Watched::<()>::default();
        let mut call = |watch, sequence| owner.begin_call(CallId { watch, sequence }, 0);

        assert_eq!(call(7, 1), Err(WatchRefusal::OutOfOrder));
        assert_eq!(call(7, 0), Ok(()));
        assert_eq!(call(7, 2), Err(WatchRefusal::OutOfOrder));
        assert_eq!(call(8, 1), Err(WatchRefusal::OutOfOrder));
        assert_eq!(call(7, 1), Ok(()));
    }
}
