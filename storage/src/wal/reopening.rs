//! Carries what a stopped WAL knows over to the WAL that was recovered from its files.
//!
//! A stopped WAL can still be read, so its entries go on to their partitions. But it cannot save
//! that they are done. The recovered WAL would offer them all again, and those whose owner has died
//! meanwhile would be rerouted, and stored twice.
//!
//! Invariants: only an entry that both WALs have had is inherited as done; a loss is inherited with
//! its evidence.

use super::Wal;
use super::ranges::without;

impl Wal {
    /// Marks the entries as done that are done in `stopped`, the previous opening of this WAL.
    /// Durable with the next [`Self::checkpoint`].
    ///
    /// # Panics
    /// If `stopped` is not closed, or this WAL has had an append. Recovery may have found a shorter
    /// log, and a new entry then has the sequence of an old one.
    pub fn inherit_done(&self, stopped: &Self) {
        assert!(stopped.0.is_closed.get(), "a WAL has only one writer");
        assert_eq!(self.stats().appends, 0, "a new entry could count as done");

        self.inherit_losses(stopped);

        // The write that failed may have left entries which the stopped WAL has never offered.
        let shared = 0..self.0.waiting().end.min(stopped.0.waiting().end);
        let waiting = Vec::from_iter(stopped.0.waiting().offsets.within(shared.clone()));
        self.0.finish(&without(&[shared], &waiting));
    }

    /// Lost entries count as done, so no read will find their damage again. Without this, their
    /// segment would be deleted instead of being kept for the operator.
    fn inherit_losses(&self, stopped: &Self) {
        let mut state = self.0.store.state.borrow_mut();

        for old in &stopped.0.store.state.borrow().segments {
            let Some(index) = state.position_of(old.id) else {
                continue;
            };

            let totals = &mut state.segments[index].totals;
            if totals.missing < old.totals.missing {
                totals.missing = old.totals.missing;
                self.0.has_unlisted_loss.set(true);
            }
        }
    }
}
