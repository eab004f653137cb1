//! What a partition keeps for handing records out, beside its lease table. `deliver` drives it.
//!
//! Invariants: at most one task reads ahead, one follows the log, and one moves dead letters.

use super::Partition;
use super::kept_records::KeptRecords;
use super::read_failures::LogReadFailures;
use crate::limits::SPARE_RESERVATIONS;
use narad_base::clock::mono_ms;
use narad_core::ids::{Offset, WallMs};
use narad_storage::limits::PAGE_BYTES;
use narad_wire::error::WireFault;
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use tokio::sync::{Mutex, MutexGuard};

/// The locks and tasks of a partition's deliveries, and what they have learnt from the log.
#[derive(Default)]
pub(crate) struct Delivery {
    leasing: Mutex<()>,
    dead_lettering: Rc<Mutex<()>>,
    is_moving_dead_letters: Cell<bool>,
    is_reading_ahead: Cell<bool>,
    is_following_log: Cell<bool>,
    pub(crate) kept: KeptRecords,
    /// The replaced jobs that the metric has already.
    counted_replaced: Cell<u64>,
    /// Due times were recomputed without a trusted clock, as just after a start, so their records
    /// count as due.
    was_reviewed_in_doubt: Cell<bool>,
    first_undelivered: Cell<Option<(Offset, WallMs)>>,
    read_failures: RefCell<LogReadFailures>,
    /// Nacks, rejects and expired leases since the partition was opened.
    failures: Cell<u64>,
    /// The mean size of the records last leased, or 0 if they left room in their answer.
    record_bytes: Cell<Option<usize>>,
}

impl Partition {
    /// Counts deliveries that have failed, for the partition's figures and the topic's metric.
    pub(crate) fn count_failures(&self, count: u64) {
        for counter in [&self.delivery.failures, &self.signals.flow.failures] {
            counter.update(|sum| sum + count);
        }
    }

    /// How many records are worth reserving for an answer of this size. If the next ones are much
    /// smaller than the last, one answer is short, and the one after it is full again.
    pub(crate) fn records_fitting_in(&self, max_bytes: usize) -> usize {
        let record_bytes = self.delivery.record_bytes.get();
        let record_bytes = record_bytes.unwrap_or_else(|| self.least_mean_record_bytes());

        let fitting = max_bytes.checked_div(record_bytes);
        fitting.map_or(usize::MAX, |count| {
            count.saturating_add(count / 4 + SPARE_RESERVATIONS)
        })
    }

    /// The mean size of the log's records, less the page that each may have as padding.
    fn least_mean_record_bytes(&self) -> usize {
        let stats = self.log.stats();
        let stored_bytes = stats.bytes / stats.records.max(1);
        usize::try_from(stored_bytes.saturating_sub(PAGE_BYTES)).unwrap_or(usize::MAX)
    }

    /// Brings the metric up to the lease table's count.
    pub(crate) fn count_replaced_jobs(&self, total: u64) {
        let count = total - self.delivery.counted_replaced.replace(total);
        if count > 0 {
            self.ctx.metrics.replaced_jobs.inc_by(count);
        }
    }
}

impl Delivery {
    /// An earlier partition has counted the jobs that its lease table has replaced so far.
    pub(super) fn new(replaced_count: u64) -> Self {
        Self {
            counted_replaced: Cell::new(replaced_count),
            ..Self::default()
        }
    }

    /// Held while records are taken out of the lease table and read.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, ()> {
        self.leasing.lock().await
    }

    /// Notes the mean size of an answer's records, and whether they reached its limit of bytes.
    pub(crate) fn note_answer(&self, mean_bytes: usize, is_full: bool) {
        self.record_bytes
            .set(Some(if is_full { mean_bytes } else { 0 }));
    }

    pub(super) fn is_locked(&self) -> bool {
        self.leasing.try_lock().is_err()
    }

    /// Held while exhausted records are written as dead letters. After a move, it outlives the
    /// partition.
    pub(crate) fn dead_letter_lock(&self) -> &Rc<Mutex<()>> {
        &self.dead_lettering
    }

    /// Returns false if a task moves dead letters already.
    pub(crate) fn begin_moving_dead_letters(&self) -> bool {
        !self.is_moving_dead_letters.replace(true)
    }

    pub(crate) fn end_moving_dead_letters(&self) {
        self.is_moving_dead_letters.set(false);
    }

    pub(crate) fn is_moving_dead_letters(&self) -> bool {
        self.is_moving_dead_letters.get()
    }

    /// Returns false if a task reads keys or due times for the lease table already.
    pub(crate) fn begin_reading_ahead(&self) -> bool {
        !self.is_reading_ahead.replace(true)
    }

    pub(crate) fn end_reading_ahead(&self) {
        self.is_reading_ahead.set(false);
    }

    pub(crate) fn is_reading_ahead(&self) -> bool {
        self.is_reading_ahead.get()
    }

    /// Returns false if a task reads the keys of new records already.
    pub(crate) fn begin_following_log(&self) -> bool {
        !self.is_following_log.replace(true)
    }

    pub(crate) fn end_following_log(&self) {
        self.is_following_log.set(false);
    }

    pub(crate) fn record_due_time_review(&self, is_clock_trusted: bool) {
        self.was_reviewed_in_doubt
            .update(|was| was || !is_clock_trusted);
    }

    /// Whether to review the due times again, because the clock is trusted now. True once for each
    /// doubt.
    pub(crate) fn take_doubt(&self, is_clock_trusted: impl FnOnce() -> bool) -> bool {
        self.was_reviewed_in_doubt.get() && is_clock_trusted() && self.was_reviewed_in_doubt.take()
    }

    /// Since when the first never-delivered record is ready, if that is known for the one at
    /// `offset`.
    pub(crate) fn ready_since(&self, offset: Offset) -> Option<WallMs> {
        let (known, since) = self.first_undelivered.get()?;
        (known == offset).then_some(since)
    }

    pub(crate) fn remember_ready_since(&self, offset: Offset, since: WallMs) {
        self.first_undelivered.set(Some((offset, since)));
    }

    pub(crate) fn forget_ready_since(&self) {
        self.first_undelivered.set(None);
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures.get()
    }

    pub(crate) fn read_failures(&self) -> Ref<'_, LogReadFailures> {
        self.read_failures.borrow()
    }

    /// Records a failed read, and returns whether its cause is new.
    pub(crate) fn record_read_failure(&self, at: Offset, cause: &str) -> bool {
        self.read_failures.borrow_mut().record(mono_ms(), at, cause)
    }

    pub(crate) fn set_consumer_error(&self, at: Offset, fault: WireFault) {
        self.read_failures
            .borrow_mut()
            .set_consumer_error(mono_ms(), at, fault);
    }
}
