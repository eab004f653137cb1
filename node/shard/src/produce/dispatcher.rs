//! Sends the records of an ingress WAL to their partitions' owners: the I/O layer around
//! [`narad_core::dispatch`], which makes the decisions.
//!
//! One loop feeds inputs to the state machine and starts the effects that it returns. The loop
//! never waits for I/O. Each read, send, reroute and barrier runs in its own task, and reports its
//! result as another input. Otherwise one owner that hangs would delay every partition.
//!
//! ```text
//!   WAL appends, metadata, ──▶ inputs ──▶ state machine ──▶ Done, Discard: mark the WAL's
//!   suspects, timer              ▲              │           entries as done, in memory
//!                                │              ▼
//!                                │     a task for each effect
//!                                ├──── Read:    WAL ──▶ cache
//!                                ├──── Send:    cache or WAL ──▶ the partition's owner
//!                                ├──── Reroute: cache or WAL ──▶ the shard's own WAL
//!                                └──── Barrier: Raft
//! ```
//!
//! The records in the WAL are already confirmed to their producers. So an entry is marked as done
//! only after its record is durable somewhere else, unless its topic is deleted or the entry itself
//! is damaged.
//!
//! The done marks are saved lazily, by a periodic checkpoint. After a crash some records are sent
//! again, and their owners drop them as duplicates. A reroute cannot rely on that, because the
//! original partition has not seen the rerouted records. It saves its done marks at once.

mod send;
mod upkeep;

use crate::Shard;
use crate::limits::{WAL_APPEND_TIMESTAMPS_KEPT, WAL_DISPATCH_CACHE_BYTES, WAL_DISPATCH_IDLE_MS};
use futures::FutureExt;
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::invariants::CheckSchedule;
use narad_base::task;
use narad_core::dispatch::{
    BYTES_PER_WAL_READ, DispatchEffect, DispatchInput, WalDispatchMachine, WalRecordSummary,
};
use narad_core::ids::{MonoMs, PartitionIndex, PartitionKey, WalSeq};
use narad_core::routing::stable_hash;
use narad_core::suspicion::Suspects;
use narad_storage::{Record, Wal, WalEntry};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Sends the records of one ingress WAL to their partitions' owners, as the dispatch state machine
/// directs.
pub(crate) struct IngressWalDispatcher {
    pub(crate) wal: Wal,
    /// The inputs that the state machine has not seen yet.
    inputs: RefCell<VecDeque<DispatchInput>>,
    wake: Notify,
    /// Wakes the upkeep, because the WAL has a sealed segment.
    has_sealed: Notify,
    /// The WAL has grown. This is a flag so that any number of appends cause a single input.
    has_new_records: Cell<bool>,
    /// Entries were marked as done since the last checkpoint began.
    needs_checkpoint: Cell<bool>,
    cache: RefCell<RecordCache>,
    /// The records of the latest read, until the state machine has said which of them it queues.
    last_read: RefCell<Vec<(WalSeq, WalEntry)>>,
    append_times: RefCell<AppendTimes>,
    pub(crate) machine: RefCell<WalDispatchMachine>,
    checks: CheckSchedule,
    /// Held shared by each reroute, checkpoint and compaction, and exclusively to close the WAL. A
    /// graceful shutdown between a reroute's two writes would store its records twice.
    pub(crate) write_lock: tokio::sync::RwLock<()>,
}

/// A bounded cache of the records that the state machine has queued. It saves a second read when
/// they are sent. A record that does not fit is simply read again.
#[derive(Default)]
struct RecordCache {
    records: BTreeMap<WalSeq, Arc<Record>>,
    bytes: usize,
}

impl RecordCache {
    fn add(&mut self, seq: WalSeq, record: Record) {
        let bytes = record.bytes();

        // A record can be read more than once. Counting its bytes each time would shrink the cache
        // permanently, because they are subtracted only once.
        if self.bytes + bytes <= WAL_DISPATCH_CACHE_BYTES
            && self.records.insert(seq, Arc::new(record)).is_none()
        {
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, seqs: &[WalSeq]) {
        for record in seqs.iter().filter_map(|seq| self.records.remove(seq)) {
            self.bytes -= record.bytes();
        }
    }
}

/// When the latest records were written to the ingress WAL, for measuring the dispatch lag.
#[derive(Default)]
struct AppendTimes {
    /// In sequence order, for binary search.
    appends: VecDeque<AppendTime>,
}

struct AppendTime {
    first_seq: WalSeq,
    accepted_at: MonoMs,
}

impl AppendTimes {
    fn record(&mut self, first: WalSeq, at: MonoMs) {
        // Appends that share a group commit may finish out of order. They arrived at about the same
        // time, so one entry serves them all.
        if self
            .appends
            .back()
            .is_some_and(|last| last.first_seq >= first)
        {
            return;
        }

        if self.appends.len() >= WAL_APPEND_TIMESTAMPS_KEPT {
            self.appends.pop_front();
        }
        self.appends.push_back(AppendTime {
            first_seq: first,
            accepted_at: at,
        });
    }

    fn accepted_at(&self, seq: WalSeq) -> Option<MonoMs> {
        let next_index = self
            .appends
            .partition_point(|append| append.first_seq <= seq);
        let append = self.appends.get(next_index.checked_sub(1)?)?;
        Some(append.accepted_at)
    }
}

impl IngressWalDispatcher {
    pub(crate) fn new(ctx: &NodeContext, wal: Wal) -> Rc<Self> {
        let machine = WalDispatchMachine::new(ctx.id.clone(), ctx.applied_metadata(), wal.end());

        Rc::new(Self {
            wal,
            inputs: RefCell::default(),
            wake: Notify::new(),
            has_sealed: Notify::new(),
            has_new_records: Cell::new(false),
            needs_checkpoint: Cell::new(false),
            cache: RefCell::default(),
            last_read: RefCell::default(),
            checks: CheckSchedule::default(),
            append_times: RefCell::default(),
            machine: RefCell::new(machine),
            write_lock: tokio::sync::RwLock::default(),
        })
    }

    /// Sends the WAL's records to their partitions' owners until the task is cancelled.
    pub(crate) async fn run(self: Rc<Self>, shard: Rc<Shard>) {
        let mut last_state = Arc::default();
        let mut last_suspects = Rc::default();

        loop {
            let wakeup = self.wake.notified();

            // New suspects and metadata go to the front of the inputs. Any waiting input can start
            // a send, which would otherwise go to an owner that we know has failed or changed.
            let suspects = shard.pool.suspects();
            if !Rc::ptr_eq(&suspects, &last_suspects) {
                let input = DispatchInput::Suspected(Suspects::clone(&suspects));
                self.inputs.borrow_mut().push_front(input);
                last_suspects = suspects;
            }

            let state = shard.ctx.applied_metadata();
            if !Arc::ptr_eq(&state, &last_state) {
                last_state = state.clone();
                self.inputs
                    .borrow_mut()
                    .push_front(DispatchInput::Applied(state));
            }

            if self.has_new_records.replace(false) {
                self.push(DispatchInput::Arrived);
            }

            // The tick starts the retries that are due, even if nothing else has happened.
            self.push(DispatchInput::Tick);
            while let Some(input) = self.pop() {
                let is_read = matches!(input, DispatchInput::Read { .. });
                let effects = self.step(input);
                if is_read {
                    self.cache_queued_records();
                }

                // A spawned task can run at once and push an input, so no `RefCell` may stay
                // borrowed while the effects are performed.
                for effect in effects {
                    self.perform(&shard, effect);
                }
            }

            let next_wake = self.machine.borrow().next_wake();
            let pause_ms = match next_wake {
                Some(wake_at) => wake_at.since(mono_ms()).max(1),
                None => WAL_DISPATCH_IDLE_MS,
            };
            futures::select_biased! {
                () = Box::pin(wakeup).fuse() => {}
                () = Box::pin(glommio::timer::sleep(Duration::from_millis(pause_ms))).fuse() => {}
            }
        }
    }

    fn push(&self, input: DispatchInput) {
        // The dispatcher's event queue is bounded by the sends, reads and barriers in flight, which
        // the state machine limits.
        self.inputs.borrow_mut().push_back(input);
    }

    fn step(&self, input: DispatchInput) -> Vec<DispatchEffect> {
        let mut machine = self.machine.borrow_mut();
        let effects = machine.step(mono_ms(), input);

        if self.checks.is_due_after_change(machine.entry_count()) {
            machine.check_invariants();
        }
        effects
    }

    fn pop(&self) -> Option<DispatchInput> {
        self.inputs.borrow_mut().pop_front()
    }

    /// Reports that records from sequence `first` on, accepted at `at`, are durable in the WAL.
    pub(crate) fn record_wal_append(&self, first: WalSeq, at: MonoMs) {
        self.append_times.borrow_mut().record(first, at);
        self.notify_appended();
    }

    /// Reports that the WAL has more records to read.
    pub(crate) fn notify_appended(&self) {
        self.has_new_records.set(true);
        self.wake.notify_one();

        if self.wal.has_sealed_segments() {
            self.has_sealed.notify_one();
        }
    }

    /// Makes the dispatcher check the metadata and the suspects again.
    pub(crate) fn notify_metadata_changed(&self) {
        self.wake.notify_one();
    }

    fn push_and_wake(&self, input: DispatchInput) {
        self.push(input);
        self.wake.notify_one();
    }

    /// Performs one effect of the state machine. I/O runs in a task, which must report its result
    /// even after a failure. The machine has no timeouts, so it would wait for that result for
    /// ever.
    fn perform(self: &Rc<Self>, shard: &Rc<Shard>, effect: DispatchEffect) {
        match effect {
            DispatchEffect::Read { from, max } => {
                let dispatcher = self.clone();
                task::spawn("reading the ingress WAL", async move {
                    let input = dispatcher.read(from, max).await;
                    dispatcher.push_and_wake(input);
                });
            }
            DispatchEffect::Send {
                key,
                to,
                epoch,
                seqs,
            } => {
                let dispatcher = self.clone();
                let shard = shard.clone();
                task::spawn("a dispatch", async move {
                    let batch = send::WalDispatchBatch {
                        key,
                        to,
                        epoch,
                        seqs,
                    };
                    let end = send::send_batch_to_owner(&dispatcher, &shard, batch).await;
                    dispatcher.push_and_wake(DispatchInput::Sent { key, end });
                });
            }
            DispatchEffect::Reroute { key, to, seqs } => {
                let dispatcher = self.clone();
                let shard = shard.clone();
                task::spawn("a rerouting", async move {
                    let durable = dispatcher.reroute(&shard, key, &to, &seqs).await;
                    dispatcher.push_and_wake(DispatchInput::Rerouted { key, durable });
                });
            }
            DispatchEffect::Done { seqs } => self.mark_done(&seqs),
            DispatchEffect::Evict { seqs } => self.cache.borrow_mut().remove(&seqs),
            DispatchEffect::Discard { topic, seqs } => {
                tracing::warn!(
                    %topic, records = seqs.len(),
                    "dropping records from the ingress WAL, because their topic was deleted"
                );
                self.mark_done(&seqs);
            }
            DispatchEffect::Barrier => {
                let dispatcher = self.clone();
                let shard = shard.clone();
                task::spawn("a barrier of the dispatcher", async move {
                    let confirmed = shard.ctx.raft_read_barrier().await.is_ok();

                    // The machine must get the metadata from after the barrier first. With older
                    // metadata it could take an existing topic as deleted, and discard its records.
                    dispatcher.push(DispatchInput::Applied(shard.ctx.applied_metadata()));
                    dispatcher.push_and_wake(DispatchInput::Barrier { confirmed });
                });
            }
        }
    }

    /// Time since the record was accepted. `None` if an earlier process accepted it, or its entry
    /// was evicted.
    pub(crate) fn age_of_record_ms(&self, seq: WalSeq) -> Option<u64> {
        let at = self.append_times.borrow().accepted_at(seq)?;
        Some(mono_ms().since(at))
    }

    fn mark_done(&self, seqs: &[WalSeq]) {
        self.wal.done(seqs);
        self.request_checkpoint();
        self.cache.borrow_mut().remove(seqs);
    }

    fn cache_queued_records(&self) {
        let machine = self.machine.borrow();
        let mut cache = self.cache.borrow_mut();

        for (seq, entry) in self.last_read.take() {
            if machine.is_queued(entry.partition_key(), seq) {
                cache.add(seq, entry.record);
            }
        }
    }

    /// Reads entries of the WAL, and returns their summaries for the machine.
    async fn read(&self, from: WalSeq, max: usize) -> DispatchInput {
        let read = self.wal.read(from, max, BYTES_PER_WAL_READ).await;
        let wal_entries = match read {
            Ok(wal_entries) => wal_entries,
            Err(error) => {
                tracing::error!(%error, "failed to read the ingress WAL; retrying");
                return DispatchInput::ReadFailed;
            }
        };

        // A short read may have stopped at the byte limit, so it does not prove the end.
        let end = self.wal.end();
        let exhausted = wal_entries.last().is_none_or(|(seq, _)| seq.0 + 1 == end.0);
        let entries = wal_entries
            .iter()
            .map(|(seq, entry)| WalRecordSummary {
                seq: *seq,
                key: entry.partition_key(),
                pinned: entry.pinned,
                key_hash: entry.record.key.as_deref().map(stable_hash),
                bytes: entry.record.bytes() as u64,
            })
            .collect();
        self.last_read.replace(wal_entries);

        DispatchInput::Read { entries, exhausted }
    }

    /// Fetches records from the cache or the WAL. `seqs` must ascend. A record that is missing from
    /// the result was lost to damage, which the WAL has already reported.
    pub(crate) async fn read_records(
        &self,
        seqs: &[WalSeq],
    ) -> Result<Vec<(WalSeq, Arc<Record>)>, narad_storage::StorageError> {
        let mut records: BTreeMap<WalSeq, Arc<Record>> = BTreeMap::new();

        // Other tasks change the cache, so its borrow must end before the first `await`.
        {
            let cache = self.cache.borrow();
            for seq in seqs {
                if let Some(record) = cache.records.get(seq) {
                    records.insert(*seq, record.clone());
                }
            }
        }

        let Some(last) = seqs.last().copied() else {
            return Ok(Vec::new());
        };

        // Read what the cache lacks, each time from the first record that is still missing.
        let is_wanted = |seq: &WalSeq| seqs.binary_search(seq).is_ok();
        let mut first_missing = seqs.iter().copied().find(|seq| !records.contains_key(seq));
        while let Some(from) = first_missing {
            let count = usize::try_from(last.0 - from.0 + 1).unwrap_or(usize::MAX);
            let count = count.min(narad_core::dispatch::RECORDS_PER_WAL_READ);
            let read = self.wal.read(from, count, BYTES_PER_WAL_READ).await?;
            let last_read = match read.last() {
                Some((seq, _)) => *seq,
                None => last,
            };
            for (seq, entry) in read {
                if is_wanted(&seq) {
                    records.entry(seq).or_insert_with(|| Arc::new(entry.record));
                }
            }

            // A record that the read has passed over is lost. Asking for it again would loop for
            // ever.
            first_missing = seqs
                .iter()
                .copied()
                .find(|seq| *seq > last_read && !records.contains_key(seq));
        }

        Ok(records.into_iter().collect())
    }

    /// Rewrites records of an unavailable owner under other partitions: `seqs[i]` goes to `to[i]`.
    /// Returns whether the original entries are finished.
    ///
    /// The new entries always go to the shard's own WAL. This dispatcher's WAL may have been
    /// adopted from a run with more shards, and an adopted WAL is only emptied, never appended to.
    async fn reroute(
        &self,
        shard: &Shard,
        key: PartitionKey,
        to: &[PartitionIndex],
        seqs: &[WalSeq],
    ) -> bool {
        let _rerouting = self.write_lock.read().await;

        // A stopped WAL would refuse the new entries, and each retry would read and warn in vain.
        if shard.wal().failed().is_some() {
            return false;
        }

        let records = match self.read_records(seqs).await {
            Ok(records) => records,
            Err(error) => {
                tracing::error!(%error, "failed to read the ingress WAL; retrying");
                return false;
            }
        };

        // Damaged records are missing from `records`, so each partition is looked up by sequence
        // number. Pairing by position would send the later records to other keys' partitions.
        let entries: Vec<WalEntry> = records
            .iter()
            .map(|(seq, record)| WalEntry {
                topic: key.topic,
                partition: to[seqs.partition_point(|earlier| earlier < seq)],
                pinned: false,
                record: Record::clone(record),
            })
            .collect();

        // All of the records were lost to damage, so a retry could not succeed either.
        if entries.is_empty() {
            return true;
        }

        // The new entries must be durable before the originals are marked as done. A crash between
        // the two writes then duplicates the records, whereas the other order would lose them. This
        // append may exceed the WAL's size limit a little, or a WAL that is full of records for a
        // dead owner could never be emptied.
        let count = entries.len();
        if let Err(error) = shard.wal().append_rerouted(entries).await {
            tracing::warn!(
                %key, %error,
                "failed to reroute the records of an unavailable owner; they stay in the ingress \
                 WAL for a retry"
            );
            return false;
        }
        tracing::info!(%key, records = count, "records of an owner that is away go to other partitions");
        shard.ctx.metrics.rerouted_records.inc_by(count as u64);
        shard.dispatchers.record_reroute();

        // The reroute has succeeded even if this write fails. Reporting a failure would make the
        // machine copy the records again. The next checkpoint retries the write.
        if let Err(error) = self.wal.end_rerouted(seqs).await {
            tracing::warn!(
                %key, %error,
                "failed to save a reroute; retrying at the next checkpoint. A crash before then \
                 would store its records twice"
            );
        }
        true
    }
}
