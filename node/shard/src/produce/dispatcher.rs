//! Drains an ingress WAL to the partitions' owners: the I/O layer around [`narad_core::dispatch`].
//!
//! Invariants: a record is marked done only after it is durable at its owner, or in the WAL again
//! under another partition; sends, reads and barriers run in tasks of their own, so one that hangs
//! delays no other.

mod send;

use crate::Shard;
use crate::limits::{
    WAL_APPEND_TIMESTAMPS_KEPT, WAL_CHECKPOINT_MS, WAL_DISPATCH_CACHE_BYTES, WAL_DISPATCH_IDLE_MS,
    WAL_DISPATCH_READ_BYTES,
};
use futures::FutureExt;
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::task;
use narad_core::dispatch::{DispatchEffect, DispatchInput, WalDispatchMachine, WalRecordSummary};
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
    /// Locked by a checkpoint, which deletes segments, and by a backup, which copies them.
    pub(crate) delete_lock: Arc<tokio::sync::Mutex<()>>,
    inputs: RefCell<VecDeque<DispatchInput>>,
    wake: Notify,
    arrived: Cell<bool>,
    dirty: Cell<bool>,
    window: RefCell<Window>,
    ages: RefCell<Ages>,
    pub(crate) machine: RefCell<WalDispatchMachine>,
    /// Each reroute holds it shared, so that an orderly stop does not come between its two writes.
    pub(crate) reroute_lock: tokio::sync::RwLock<()>,
}

/// A bounded cache of records that were read from the WAL and are not dispatched yet.
#[derive(Default)]
struct Window {
    records: BTreeMap<WalSeq, Arc<Record>>,
    bytes: usize,
}

impl Window {
    fn add(&mut self, seq: WalSeq, record: &Arc<Record>) {
        let bytes = record.bytes();
        if self.bytes + bytes <= WAL_DISPATCH_CACHE_BYTES
            && self.records.insert(seq, record.clone()).is_none()
        {
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, seq: WalSeq) {
        if let Some(record) = self.records.remove(&seq) {
            self.bytes -= record.bytes();
        }
    }
}

/// When the latest records were written to the ingress WAL, for measuring the dispatch lag.
#[derive(Default)]
struct Ages(VecDeque<(WalSeq, MonoMs)>);

impl Ages {
    fn arrived(&mut self, first: WalSeq, at: MonoMs) {
        // Appends that share a group commit may finish out of order. They arrived at about the same
        // time, so one entry serves them all.
        if self.0.back().is_some_and(|(last, _)| *last >= first) {
            return;
        }
        if self.0.len() >= WAL_APPEND_TIMESTAMPS_KEPT {
            self.0.pop_front();
        }
        self.0.push_back((first, at));
    }

    fn of(&self, seq: WalSeq) -> Option<MonoMs> {
        let behind = self.0.partition_point(|(first, _)| *first <= seq);
        Some(self.0.get(behind.checked_sub(1)?)?.1)
    }
}

impl IngressWalDispatcher {
    pub(crate) fn new(ctx: &NodeContext, wal: Wal) -> Rc<Self> {
        let machine = WalDispatchMachine::new(ctx.id.clone(), ctx.applied_metadata(), wal.end());

        Rc::new(Self {
            wal,
            delete_lock: Arc::default(),
            inputs: RefCell::default(),
            wake: Notify::new(),
            arrived: Cell::new(false),
            dirty: Cell::new(false),
            window: RefCell::default(),
            ages: RefCell::default(),
            machine: RefCell::new(machine),
            reroute_lock: tokio::sync::RwLock::default(),
        })
    }

    /// Sends the WAL's records to their partitions' owners until the task is cancelled.
    pub(crate) async fn run(self: Rc<Self>, shard: Rc<Shard>) {
        let mut last_state = Arc::default();
        let mut last_suspects = Rc::default();

        loop {
            let wakeup = self.wake.notified();
            let suspects = shard.pool.suspects();
            if !Rc::ptr_eq(&suspects, &last_suspects) {
                let input = DispatchInput::Suspected(Suspects::clone(&suspects));
                self.inputs.borrow_mut().push_front(input);
                last_suspects = suspects;
            }

            let state = shard.ctx.applied_metadata();
            if !Arc::ptr_eq(&state, &last_state) {
                last_state = state.clone();
                // New metadata goes first, so that the waiting inputs are judged by it.
                self.inputs
                    .borrow_mut()
                    .push_front(DispatchInput::Applied(state));
            }
            if self.arrived.replace(false) {
                self.push(DispatchInput::Arrived);
            }

            self.push(DispatchInput::Tick);
            while let Some(input) = self.pop() {
                let effects = self.machine.borrow_mut().step(mono_ms(), input);
                for effect in effects {
                    self.perform(&shard, effect);
                }
            }

            let next_wake = self.machine.borrow().next_wake();
            let pause_ms = next_wake.map_or(WAL_DISPATCH_IDLE_MS, |wake_at| {
                wake_at.since(mono_ms()).max(1)
            });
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

    fn pop(&self) -> Option<DispatchInput> {
        self.inputs.borrow_mut().pop_front()
    }

    /// Reports that records from sequence `first` on, accepted at `at`, are durable in the WAL.
    pub(crate) fn record_wal_append(&self, first: WalSeq, at: MonoMs) {
        self.ages.borrow_mut().arrived(first, at);
        self.notify_appended();
    }

    /// Reports that the WAL has more records to read.
    pub(crate) fn notify_appended(&self) {
        self.arrived.set(true);
        self.wake.notify_one();
    }

    /// Makes the dispatcher check the metadata and the suspects again.
    pub(crate) fn notify_metadata_changed(&self) {
        self.wake.notify_one();
    }

    fn answer(&self, input: DispatchInput) {
        self.push(input);
        self.wake.notify_one();
    }

    /// Carries out one effect of the dispatch machine. I/O runs in a task, whose result becomes an
    /// input.
    fn perform(self: &Rc<Self>, shard: &Rc<Shard>, effect: DispatchEffect) {
        match effect {
            DispatchEffect::Read { from, max } => {
                let dispatcher = self.clone();
                task::spawn("reading the ingress WAL", async move {
                    let input = dispatcher.read(from, max).await;
                    dispatcher.answer(input);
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
                    dispatcher.answer(DispatchInput::Sent { key, end });
                });
            }
            DispatchEffect::Reroute { key, to, seqs } => {
                let dispatcher = self.clone();
                let shard = shard.clone();
                task::spawn("a rerouting", async move {
                    let durable = dispatcher.reroute(&shard, key, &to, &seqs).await;
                    dispatcher.answer(DispatchInput::Rerouted { key, durable });
                });
            }
            DispatchEffect::Done { seqs } => self.done(&seqs),
            DispatchEffect::Discard { topic, seqs } => {
                tracing::warn!(%topic, records = seqs.len(), "records for a deleted topic are dropped");
                self.done(&seqs);
            }
            DispatchEffect::Barrier => {
                let dispatcher = self.clone();
                let shard = shard.clone();
                task::spawn("a barrier of the dispatcher", async move {
                    let confirmed = shard.ctx.raft_read_barrier().await.is_ok();
                    // The machine must have the metadata from after the barrier before it hears of
                    // the barrier.
                    dispatcher.push(DispatchInput::Applied(shard.ctx.applied_metadata()));
                    dispatcher.answer(DispatchInput::Barrier { confirmed });
                });
            }
        }
    }

    /// Time since the record was accepted. `None` if an earlier process accepted it, or its entry
    /// was evicted.
    pub(crate) fn age_of_record_ms(&self, seq: WalSeq) -> Option<u64> {
        let at = self.ages.borrow().of(seq)?;
        Some(mono_ms().since(at))
    }

    fn done(&self, seqs: &[WalSeq]) {
        self.wal.done(seqs);
        self.dirty.set(true);
        let mut window = self.window.borrow_mut();
        for seq in seqs {
            window.remove(*seq);
        }
    }

    /// Reads the WAL's next entries. Their records go to the cache, and the machine gets summaries.
    async fn read(&self, from: WalSeq, max: usize) -> DispatchInput {
        let read = self.wal.read(from, max, WAL_DISPATCH_READ_BYTES).await;
        let wal_entries = match read {
            Ok(wal_entries) => wal_entries,
            Err(error) => {
                tracing::error!(%error, "the ingress WAL cannot be read; tried again");
                return DispatchInput::ReadFailed;
            }
        };

        let exhausted = wal_entries.is_empty();
        let entries = wal_entries
            .into_iter()
            .map(|(seq, entry)| {
                let record = Arc::new(entry.record);
                self.window.borrow_mut().add(seq, &record);
                WalRecordSummary {
                    seq,
                    key: PartitionKey {
                        topic: entry.topic,
                        partition: entry.partition,
                    },
                    pinned: entry.pinned,
                    key_hash: record.key.as_deref().map(stable_hash),
                    bytes: record.bytes() as u64,
                }
            })
            .collect();

        DispatchInput::Read { entries, exhausted }
    }

    /// Fetches the records of these sequences from the cache or the WAL. A record missing from the
    /// result is lost to damage, which the read has reported.
    pub(crate) async fn read_records(
        &self,
        seqs: &[WalSeq],
    ) -> Result<Vec<(WalSeq, Arc<Record>)>, narad_storage::StorageError> {
        let mut records: BTreeMap<WalSeq, Arc<Record>> = BTreeMap::new();
        {
            let window = self.window.borrow();
            for seq in seqs {
                if let Some(record) = window.records.get(seq) {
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
            let read = self.wal.read(from, count, WAL_DISPATCH_READ_BYTES).await?;
            let last_read = read.last().map_or(last, |(seq, _)| *seq);
            for (seq, entry) in read {
                if is_wanted(&seq) {
                    records.entry(seq).or_insert_with(|| Arc::new(entry.record));
                }
            }

            first_missing = seqs
                .iter()
                .copied()
                .find(|seq| *seq > last_read && !records.contains_key(seq));
        }

        Ok(records.into_iter().collect())
    }

    /// Appends the records of an owner that is away to the shard's own WAL, under other partitions,
    /// and then ends the originals. An adopted WAL is never appended to.
    async fn reroute(
        &self,
        shard: &Shard,
        key: PartitionKey,
        to: &[PartitionIndex],
        seqs: &[WalSeq],
    ) -> bool {
        let _rerouting = self.reroute_lock.read().await;
        let records = match self.read_records(seqs).await {
            Ok(records) => records,
            Err(error) => {
                tracing::error!(%error, "the ingress WAL cannot be read; tried again");
                return false;
            }
        };

        let entries: Vec<WalEntry> = records
            .iter()
            .map(|(seq, record)| WalEntry {
                topic: key.topic,
                partition: to[seqs.partition_point(|earlier| earlier < seq)],
                pinned: false,
                record: Record::clone(record),
            })
            .collect();
        if entries.is_empty() {
            return true;
        }

        let count = entries.len();
        // Rerouting may use the WAL's reserved space, because the records are in a WAL already.
        if let Err(error) = shard.wal().append_rerouted(entries).await {
            tracing::warn!(%key, %error, "records wait for an owner that is away");
            return false;
        }
        tracing::info!(%key, records = count, "records of an owner that is away go to other partitions");
        shard.ctx.metrics.rerouted_records.inc_by(count as u64);
        shard.dispatchers.record_reroute();

        if let Err(error) = self.wal.end_rerouted(seqs).await {
            tracing::warn!(%key, %error, "a detour is not saved yet; a crash now would store its records twice");
        }
        true
    }

    /// Periodically writes the WAL's checkpoint, if records were dispatched since the last one.
    pub(crate) async fn run_checkpoints(self: Rc<Self>) {
        loop {
            glommio::timer::sleep(Duration::from_millis(WAL_CHECKPOINT_MS)).await;
            if !self.dirty.replace(false) || self.wal.failed().is_some() {
                continue;
            }
            let _guard = self.delete_lock.lock().await;
            if let Err(error) = self.wal.checkpoint().await {
                tracing::warn!(%error, "the checkpoint of the ingress WAL is not written; tried again");
                self.dirty.set(true);
            }
        }
    }
}
