//! What a lease table wants to learn from its log, and how it is told.
//!
//! An ordered topic reads keys only as far as its consumers need them. A replacing or fair topic
//! reads them to the log's end, because the newest record may change what goes out next.
//!
//! Invariants: only a table that decides about all its records takes keys.

use super::order::{DeliveryOrder, IndexSize, KeyIndex};
use super::{ClockSnapshot, Job, KeySummary, LeaseTable, OffsetRange, Queue};
use crate::ids::{MonoMs, Offset};

impl LeaseTable {
    /// Whether the next delivery depends on the keys of the waiting records.
    pub fn needs_keys(&self) -> bool {
        self.order.index().is_some()
    }

    /// Whether the owner reads the keys of all records, also when no consumer asks for them.
    pub fn indexes_whole_log(&self) -> bool {
        self.limits.policy.replaces || self.order.takes_turns()
    }

    /// The offset from which the log is to be read and [indexed](Self::index_record), so that
    /// `wanted` records can be taken.
    pub fn next_key_index_offset(&self, hwm: Offset, wanted: usize) -> Option<Offset> {
        let index = self.order.index()?;
        let is_needed = self.limits.is_authoritative() && index.wants_keys(self.view(), wanted);
        is_needed.then(|| index.first_unindexed(&self.jobs, hwm))?
    }

    /// The records to read for the keys of leases and due jobs, if consumers want so many records.
    pub fn jobs_to_index(&self, now: MonoMs, wanted: usize) -> Option<OffsetRange> {
        self.order.index()?.jobs_to_index(self.view(), now, wanted)
    }

    /// Lets a due job whose key could not be read wait until `at`, so that it hides no other.
    pub fn retry_key_later(&mut self, offset: Offset, at: MonoMs) {
        let queues = [Queue::Waiting, Queue::Scheduled];
        if let Some(job) = self.jobs.find_in(&queues, offset) {
            self.requeue(Job { due: at, ..job });
        }
    }

    /// How many records are worth reading at a time for their keys.
    pub fn key_batch_records(&self) -> usize {
        let index = self.order.index();
        let assured_count = index.map_or(0, |index| index.assured_key_count(self.view()));
        self.limits.key_batch_records(assured_count)
    }

    /// Whether the table would index the records below `hwm` if it had the room.
    pub fn is_index_full(&self, hwm: Offset) -> bool {
        self.order.index().is_some_and(|index| {
            index.is_full(self.view()) && index.first_unindexed(&self.jobs, hwm).is_some()
        })
    }

    /// The index has passed every record below this offset.
    pub fn indexed_end(&self) -> Offset {
        self.order.index().map_or(Offset(0), KeyIndex::end)
    }

    /// Whether a restored or scheduled job may have an earlier record of its key that is not done.
    pub fn has_unindexed_job(&self) -> bool {
        self.order.has_unindexed_job(&self.jobs)
    }

    /// Whether the next record may be [indexed](Self::index_record).
    pub fn accepts_next_key(&self) -> bool {
        let index = self.order.index();
        index.is_none_or(|index| index.accepts_next_key(self.view()))
    }

    /// Notes a record's key and due time. The caller goes on from [`Self::next_key_index_offset`]
    /// without a gap while the table [accepts keys](Self::accepts_next_key), and
    /// [skips](Self::mark_done) what cannot be read. It then calls [`Self::catch_up`].
    pub fn index_record(&mut self, summary: KeySummary, clock: ClockSnapshot) {
        if !self.limits.is_authoritative() {
            return;
        }
        if let Some(index) = self.order.index_mut() {
            index.add_key(&mut self.jobs, &self.limits, summary);
        }

        // In a FIFO queue, the queue's delay counts in place of the record's due time.
        if let Some(due) = summary.due
            && self.limits.policy.queue_delay_ms.is_none()
        {
            self.schedule_delayed_record(summary.offset, due, clock);
        }

        if let Some(index) = self.order.index_mut() {
            index.admit(&mut self.jobs, &self.limits, summary, clock.mono);
        }
    }

    /// Takes one step of the work that needs no read, such as replacing jobs, or putting due jobs
    /// into their lines. Returns whether there was any. Only the owner may call this.
    pub fn catch_up(&mut self, now: MonoMs) -> bool {
        if self.replace_jobs(now) {
            return true;
        }

        let index = self.order.index_mut();
        index.is_some_and(|index| index.catch_up(&mut self.jobs, &self.limits, now))
    }

    /// Lets jobs give way to their successors, and returns whether any had to be looked at.
    pub(super) fn replace_jobs(&mut self, now: MonoMs) -> bool {
        let count = self.order.replace_jobs(&mut self.jobs, &self.limits, now);
        self.replaced_count += count.unwrap_or(0);
        count.is_some()
    }

    /// The jobs that later records have replaced in this table.
    pub const fn replaced_count(&self) -> u64 {
        self.replaced_count
    }

    /// Whether indexing or [catching up](Self::catch_up) may make a record deliverable.
    pub(super) fn has_keys_to_index(&self, now: MonoMs, hwm: Offset) -> bool {
        let index = self.order.index().filter(|_| !self.limits.policy.paused);
        index.is_some_and(|index| {
            self.next_key_index_offset(hwm, 1).is_some()
                || self.order.awaits_replacements(self.view(), hwm)
                || index.lags(self.view(), now)
        })
    }

    /// The size of the index of keys.
    pub fn index_size(&self) -> IndexSize {
        self.order.index().map(KeyIndex::size).unwrap_or_default()
    }

    /// Drops the key index, which leaves the table as if it had just been restored. The keys are
    /// then read from the log.
    pub fn forget_keys(&mut self) {
        self.order = DeliveryOrder::new(&self.limits.policy);
        self.jobs.forget_fresh_due_times();

        // Only the old index could have released these.
        self.requeue_all(Queue::Parked, |_| true);
    }
}
