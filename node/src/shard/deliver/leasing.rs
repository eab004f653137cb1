//! Leases records to consumers.
//!
//! Invariants: every reserved offset is granted, deferred, skipped or given back, even if its consumer goes
//! away during the read; a failed read is retried after a pause and holds no other record back; no answer is
//! empty while records cannot be read; a
//! record's own due time is read from the log before every lease; a parked consumer wakes for a new record, an expired lease and a newly opened partition.

use crate::clock::{mono_ms, wall_ms};
use crate::faults;
use crate::messages::{Answer, Delivered, LeaseRef, LeaseRequest, Settle};
use crate::shard::Shard;
use crate::shard::limits::{
    DEAD_LETTER_WAIT_MS, PARK_MIN_MS, PARK_SLICE_MS, RECONCILE_RETRY_MS, SIFT_MS,
};
use crate::shard::partition::Partition;
use crate::shard::partition::read_failures::{is_unreadable, unreadable};
use crate::shard::partition::scheduling::due_time;
use futures::FutureExt;
use narad_core::consumers::Holder;
use narad_core::ids::{MonoMs, Offset, TopicId, WallMs};
use narad_core::leases::{LeaseTable, Run};
use narad_core::meta::Topic;
use narad_core::reclaim::has_log;
use narad_storage::{ReadBatch, StorageError};
use narad_wire::error::WireFault;
use std::rc::Rc;
use std::sync::Weak;
use std::time::Duration;

/// The limits of one delivery from one partition.
#[derive(Clone, Copy, Debug)]
struct Quota {
    max_records: usize,
    max_bytes: usize,
    visibility_ms: u64,
    holder: Holder,
    runs: bool,
    redrive: bool,
    below: Offset,
    /// The time at which to note first deliveries, in a queue of SQS.
    noted_at: Option<WallMs>,
    is_empty: bool,
}

/// What became of the records of one reservation.
#[derive(Default)]
struct Taken {
    delivered: Vec<Delivered>,
    /// The time of some has not come.
    has_deferred: bool,
    /// Some cannot be read.
    has_skipped: bool,
}

/// Offsets reserved in the lease table. Dropping this gives back those not yet granted or skipped.
struct ReservedRuns<'a> {
    partition: &'a Partition,
    /// Each run's `from` advances as its offsets are handled.
    runs: Vec<Run>,
}

impl Drop for ReservedRuns<'_> {
    fn drop(&mut self) {
        let now = mono_ms();
        for run in &mut self.runs {
            self.partition.give_back(run, now);
        }
        self.partition.leases_changed();
    }
}

impl Partition {
    /// Skips records that cannot be read.
    pub(super) fn skip(&self, from: Offset, to: Offset) {
        if from >= to {
            return;
        }
        // Records that retention has deleted do not count as damaged.
        let damaged = to.0 - from.max(self.log.start()).min(to).0;
        if damaged > 0 {
            tracing::error!(copy = %self.copy, %from, %to, "corrupt records are passed over; narad verify lists them");
            self.ctx.metrics.skipped_records.inc_by(damaged);
        }
        self.leases.borrow_mut().skip(Run { from, to });
    }

    /// Leases ready records, and looks past those that are damaged, are not due or wait behind their key.
    async fn deliver(self: &Rc<Self>, quota: Quota) -> Vec<Delivered> {
        let until = mono_ms().plus_ms(SIFT_MS);
        while self.may_consume() {
            let has_reviewed = self.review_due_times().await;
            let has_indexed = self.index_keys(self.log.hwm(), quota.max_records).await;
            let taken = self.take(quota).await;
            let has_advanced =
                taken.has_deferred || taken.has_skipped || has_indexed || has_reviewed;
            if !has_advanced || !taken.delivered.is_empty() {
                return taken.delivered;
            } else if taken.has_deferred && !has_indexed {
                self.sift().await;
            }
            glommio::yield_if_needed().await;
            if mono_ms() >= until {
                // Parked consumers go on with the search.
                self.signals.arrivals.notify_waiters();
                break;
            }
        }
        Vec::new()
    }

    async fn take(self: &Rc<Self>, quota: Quota) -> Taken {
        let clock = self.ctx.clock.reading();
        let now = clock.mono;
        self.leases.borrow_mut().set_clock(clock);
        self.apply_log_start();
        self.expire_leases(now);
        self.check_room();
        let (hwm, max) = (self.log.hwm().min(quota.below), quota.max_records);
        let take = if quota.runs {
            LeaseTable::take_runs
        } else if quota.redrive {
            LeaseTable::take_to_redrive
        } else {
            LeaseTable::take
        };
        let runs = take(&mut self.leases.borrow_mut(), now, hwm, max, quota.is_empty);
        let mut reserved = ReservedRuns {
            partition: self,
            runs,
        };
        let mut taken = Taken::default();
        let mut bytes = 0usize;
        for run in &mut reserved.runs {
            while run.from < run.to && (bytes < quota.max_bytes || taken.delivered.is_empty()) {
                let count = usize::try_from(run.to.0 - run.from.0).unwrap_or(usize::MAX);
                let left = quota.max_bytes.saturating_sub(bytes).max(1);
                match self.read(run.from, count, left).await {
                    Ok(batch) if batch.next <= run.from => break,
                    Ok(batch) => bytes += self.grant(run, batch, quota, &mut taken),
                    Err(error) => {
                        self.fail_consumers(run.from, &error);
                        self.give_back(run, mono_ms().plus_ms(RECONCILE_RETRY_MS));
                    }
                }
            }
        }
        taken
    }

    /// Leases the records read from the front of a reserved run, and returns their bytes.
    fn grant(&self, run: &mut Run, batch: ReadBatch, quota: Quota, taken: &mut Taken) -> usize {
        let (now, mut bytes, mut clock) = (mono_ms(), 0, None);
        taken.delivered.reserve(batch.records.len());
        taken.has_skipped |= batch.skipped > 0;
        let mut hole_end = batch.next;
        for (offset, record) in batch.records {
            if offset >= run.to {
                hole_end = offset;
                break;
            }
            self.skip(run.from, offset);
            run.from = offset.plus(1);
            let mut leases = self.leases.borrow_mut();
            if let Some(at) = due_time(&leases, offset, &record)
                && leases.defer(
                    offset,
                    at,
                    *clock.get_or_insert_with(|| self.ctx.clock.reading()),
                )
            {
                taken.has_deferred = true;
                continue;
            }
            bytes += record.bytes();
            let Some(grant) = leases.grant_to(quota.holder, offset, now, quota.visibility_ms)
            else {
                // Retention deleted the record during the read, the partition was handed over, or a key's run has ended.
                continue;
            };
            taken.delivered.push(Delivered {
                lease: LeaseRef {
                    partition: self.key().partition,
                    offset,
                    nonce: grant.nonce,
                },
                record,
                deliveries: grant.deliveries,
                alone: grant.alone,
                first: quota
                    .noted_at
                    .and_then(|now| leases.note_lease(offset, grant.deliveries, now)),
            });
        }
        let next = batch.next.min(run.to);
        self.skip(run.from, next);
        run.from = run.from.max(next);
        // The rest of a hole goes too, or a consumer of single records would need a read for each lost one.
        if hole_end > run.to {
            let rest = self.leases.borrow().unseen_from(run.to);
            self.skip(run.to, rest.to.min(hole_end));
        }
        bytes
    }

    /// Gives back the rest of a reserved run, to be due again at `at`.
    fn give_back(&self, run: &mut Run, at: MonoMs) {
        let mut leases = self.leases.borrow_mut();
        for offset in run.from.0..run.to.0 {
            leases.give_back(Offset(offset), at);
        }
        run.from = run.to;
    }

    /// Reads for consumers, and reads around a spot that has failed for too long. Blocks given up
    /// that way are not retried by the reads of the following records.
    pub(crate) async fn read(
        &self,
        at: Offset,
        count: usize,
        left: usize,
    ) -> Result<ReadBatch, StorageError> {
        let lost = self.read_failures.borrow().is_lost(mono_ms(), at);
        if lost {
            return self.log.read_skipping_bad_blocks(at, count, left).await;
        }
        self.log.read_without_retry(at, count, left).await
    }

    /// Records that a read for consumers has failed, so that they are told.
    pub(super) fn fail_consumers(&self, at: Offset, error: &StorageError) {
        self.record_read_failure(at, error);
        let fault = unreadable(faults::read_failed(self.key(), error));
        self.read_failures.borrow_mut().tell(mono_ms(), at, fault);
    }

    /// The error for a consumer that has got nothing, while unfinished records wait for their read to be repeated.
    fn read_fault(&self) -> Option<WireFault> {
        let (now, failures) = (mono_ms(), self.read_failures.borrow());
        let (at, fault) = failures.told(now)?;
        let from = Run {
            from: at,
            to: self.log.hwm(),
        };
        let is_unfinished = self
            .leases
            .borrow()
            .unfinished(from, true, now)
            .next()
            .is_some();
        is_unfinished.then(|| fault.clone())
    }

    /// Records that a read at `at` has failed.
    pub(crate) fn record_read_failure(&self, at: Offset, error: &StorageError) {
        self.ctx.metrics.failed_reads.inc();
        let cause = error.to_string();
        // Log each cause once, not each retry.
        if self
            .read_failures
            .borrow_mut()
            .record(mono_ms(), at, &cause)
        {
            tracing::error!(copy = %self.copy, %error, "records cannot be read; the others are delivered, these are tried every second for a minute and then passed over");
        }
    }
}

impl Shard {
    /// Leases records of this shard's open partitions and answers. Parks for up to `wait_ms` while
    /// there are none that can be read.
    pub(crate) async fn consume(
        self: &Rc<Self>,
        request: LeaseRequest,
        wait_ms: u64,
        mut answer: Answer<Result<Vec<Delivered>, WireFault>>,
    ) {
        let until = mono_ms().plus_ms(wait_ms);
        let arrivals = self.arrivals(request.topic);
        loop {
            let arrived = arrivals.notified();
            let got = self.collect(&request, &answer).await;
            let now = mono_ms();
            let waits = got.as_ref().map_or_else(is_unreadable, Vec::is_empty);
            if answer.is_closed() || now >= until || !waits {
                return self.send_answer(request.topic, answer, got).await;
            }
            let pause = self
                .park_timeout_ms(request.topic, now)
                .min(until.since(now));
            futures::select_biased! {
                () = Box::pin(answer.closed()).fuse() => return,
                () = Box::pin(arrived).fuse() => {
                    if request.local_only {
                        glommio::executor().yield_now().await;
                    }
                }
                () = Box::pin(glommio::timer::sleep(Duration::from_millis(pause))).fuse() => {}
            }
        }
    }

    /// How long a parked consumer sleeps unless it is woken: until the next record is due, within
    /// bounds.
    fn park_timeout_ms(&self, topic: TopicId, now: MonoMs) -> u64 {
        self.open_of_topic(topic)
            .iter()
            .filter_map(|partition| partition.leases.borrow().next_due())
            .map(|due| due.since(now))
            .min()
            .unwrap_or(PARK_SLICE_MS)
            .clamp(PARK_MIN_MS, PARK_SLICE_MS)
    }

    async fn collect(
        self: &Rc<Self>,
        request: &LeaseRequest,
        answer: &Answer<Result<Vec<Delivered>, WireFault>>,
    ) -> Result<Vec<Delivered>, WireFault> {
        let state = self.ctx.state();
        let Some(topic) = state.topics.get(&request.topic) else {
            return Err(faults::topic_id_gone(request.topic));
        };
        let mut slots = self.slots_of(Some(request.topic));
        slots.retain(|slot| {
            request
                .partition
                .is_none_or(|only| only == slot.key.partition)
        });
        if slots.is_empty() || topic.settings.feed_only {
            return Ok(Vec::new());
        }
        let mut partitions: Vec<_> = slots.iter().filter_map(|slot| slot.open()).collect();
        let first = self.next_rotation(partitions.len());
        partitions.rotate_left(first);
        let mut delivered = Self::deliver_from(&partitions, topic, request, answer).await;
        // In SQS, a receive that finds nothing has moved the dead letters, and gets what has waited behind them.
        let until = delivered
            .is_empty()
            .then(|| mono_ms().plus_ms(DEAD_LETTER_WAIT_MS));
        while let Some(until) = until.filter(|_| delivered.is_empty() && topic.sqs().is_some())
            && Box::pin(self.move_dead_letters(&partitions, until)).await
        {
            delivered = Box::pin(Self::deliver_from(&partitions, topic, request, answer)).await;
        }
        if !delivered.is_empty() || topic.settings.paused {
            return Ok(delivered);
        }
        let has_records = |key| {
            state
                .assignment(key)
                .is_some_and(|now| self.owns(now) && has_log(now))
        };
        let closed = slots
            .iter()
            .find_map(|slot| slot.failure().filter(|_| has_records(slot.key)));
        let fault = closed
            .map(unreadable)
            .or_else(|| partitions.iter().find_map(|one| one.read_fault()));
        fault.map_or(Ok(delivered), Err)
    }

    /// Leases from one partition after another. One that cannot be read does not hold back the others.
    async fn deliver_from(
        partitions: &[Rc<Partition>],
        topic: &Topic,
        request: &LeaseRequest,
        answer: &Answer<Result<Vec<Delivered>, WireFault>>,
    ) -> Vec<Delivered> {
        let mut delivered: Vec<Delivered> = Vec::new();
        let mut bytes = 0usize;
        for partition in partitions {
            let is_alone = delivered.first().is_some_and(|one| one.alone);
            if is_alone || delivered.len() >= request.max_records || bytes >= request.max_bytes {
                break;
            }
            let _guard = partition.delivery.lock().await;
            // On a slow disk, reads for consumers that have given up would make their next calls time out too.
            let has_left = |caller: &Weak<()>| caller.strong_count() == 0;
            if answer.is_closed() || request.caller.as_ref().is_some_and(has_left) {
                break;
            }
            let quota = Quota {
                max_records: request.max_records - delivered.len(),
                max_bytes: request.max_bytes - bytes,
                visibility_ms: request
                    .visibility_ms
                    .unwrap_or(topic.settings.visibility_ms),
                holder: request.holder,
                runs: request.runs,
                redrive: request.redrive,
                below: request.below.unwrap_or(Offset(u64::MAX)),
                noted_at: topic.sqs().is_some().then(wall_ms),
                is_empty: request.is_empty && delivered.is_empty(),
            };
            let got = partition.deliver(quota).await;
            bytes += got.iter().map(|one| one.record.bytes()).sum::<usize>();
            delivered.extend(got);
        }
        delivered
    }

    /// Sends the answer. If the caller is gone, its records are due again at once.
    async fn send_answer(
        self: &Rc<Self>,
        topic: TopicId,
        answer: Answer<Result<Vec<Delivered>, WireFault>>,
        got: Result<Vec<Delivered>, WireFault>,
    ) {
        if let Ok(records) = &got {
            let metrics = &self.ctx.metrics;
            metrics.delivered_records.inc_by(records.len() as u64);
            let now = wall_ms();
            for again in records.iter().filter(|one| one.deliveries > 1) {
                metrics.redelivered_records.inc();
                let age_ms = now.0.saturating_sub(again.record.get().time.0);
                let age = Duration::from_millis(age_ms).as_secs_f64();
                metrics.redelivery_age_seconds.observe(age);
            }
        }
        if let Err(Ok(untaken)) = answer.send(got) {
            let leases: Vec<LeaseRef> = untaken.iter().map(|one| one.lease).collect();
            self.settle_leases(topic, &Settle::Undeliver.into(), &leases)
                .await;
        }
    }
}
