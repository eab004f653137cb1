//! The ingress WAL of one shard: accepted records that their partition cannot take at the moment.
//!
//! A produce must not fail because its partition is frozen or its owner is away. The shard stores
//! the record here instead, and confirms it. The dispatcher later reads the entry, sends it to the
//! owner, and reports it *done*. Until then the entry is *waiting*, and may be the only copy.
//!
//! The files are those of a partition's log, and an entry's *sequence* is its offset plus one. But
//! the entries of all partitions are mixed, so they are done in any order. If space were freed only
//! at the front, one absent owner would make the WAL fill up with other owners' done entries.
//!
//! Invariants: an entry is on the disk from its ack until it is reported done. Sequences ascend and
//! are never reused under one [sender](narad_core::senders). A segment at any position is deleted
//! once all its entries are done and none was lost, and is compacted if most are.
//!
//! The set of waiting entries is exact while the WAL is open. A checkpoint saves the first of them,
//! the *frontier*, and if need be the done entries behind it. A crash redelivers what was done
//! since, and the partitions recognise the duplicates by their marks.

mod compaction;
mod deletion;
mod entry;
mod journal;
mod lost;
mod ranges;
mod reading;
mod reopening;
mod rerouted;
mod runs;
mod waiting;

pub(crate) use entry::known_identity;
#[cfg(feature = "failpoints")]
pub(crate) use entry::{batch as entry_batch, decode_identity, encode_identity};

use crate::disk;
use crate::error::{AppendError, StorageError};
use crate::format::record::Record;
use crate::format::segment::Owner;
use crate::options::Options;
use crate::store::missing::MissingSegment;
use crate::store::report::RecoveryReport;
use crate::store::{LogStats, Store};
use entry::{ROUTE_BYTES, identity};
use futures::lock::Mutex;
use narad_core::ids::{Epoch, Offset, PartitionIndex, TopicId, WalId, WalSeq};
use narad_core::senders::WalSenders;
use narad_core::wal_cap::Cap;
use narad_core::wal_compaction::WalCompactionPlanner;
use narad_hooks::cold;
use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use waiting::WaitingEntries;

/// An allowance for the lengths and the time that are stored with each entry.
const ENTRY_OVERHEAD_BYTES: usize = 16;
/// An allowance for the frame's header and the padding of each append.
const APPEND_OVERHEAD_BYTES: u64 = 4_096;

/// Settings of a WAL.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Most bytes on the disk; appends beyond are refused as full.
    pub cap_bytes: u64,
    /// Bytes above the cap that only [`Wal::append_rerouted`] may use. A few segments' worth,
    /// because a segment is freed only when all its entries are rerouted.
    pub reroute_bytes: u64,
    /// Settings of the log underneath.
    pub log: Options,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            cap_bytes: 4 << 30,
            reroute_bytes: 64 << 20,
            log: Options {
                segment_bytes: 16 << 20,
                extent_bytes: 4 << 20,
                ..Options::default()
            },
        }
    }
}

/// One accepted record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    /// The destination topic incarnation.
    pub topic: TopicId,
    /// The destination partition.
    pub partition: PartitionIndex,
    /// The client chose the partition, so the record must not be rerouted.
    pub pinned: bool,
    /// The record.
    pub record: Record,
}

/// The backlog of a WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalPending {
    /// Durable entries that are not done.
    pub records: u64,
    /// Their share of the bytes on the disk, estimated by segment.
    pub bytes: u64,
    /// Bytes on the disk, including done entries; the cap applies to this value.
    pub disk_bytes: u64,
    /// The oldest entry that is not done.
    pub oldest: Option<WalSeq>,
    /// Entries that damage has destroyed since the WAL was opened.
    pub lost: u64,
}

/// The result of a WAL's recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalRecovery {
    /// The report of the underlying log.
    pub report: RecoveryReport,
    /// The entries that are not done.
    pub pending: WalPending,
}

#[derive(Debug)]
struct Inner {
    store: Rc<Store>,
    id: WalId,
    senders: WalSenders,
    cap: Cap,
    reroute_bytes: u64,
    waiting: RefCell<WaitingEntries>,
    journal: journal::JournalState,
    planner: RefCell<WalCompactionPlanner>,
    /// See [`WalPending::lost`].
    lost_count: Cell<u64>,
    /// The list on the disk lacks some lost entries.
    has_unlisted_loss: Cell<bool>,
    /// The durable end at the last [`Wal::checkpoint_lazily`].
    checkpoint_end: Cell<u64>,
    /// A background task is deleting segments.
    is_cleaning: Cell<bool>,
    /// Nothing may be written any more, because the directory may have been opened again.
    is_closed: Cell<bool>,
    /// Held while segments are deleted or compacted, so that a backup can wait for that.
    delete_lock: Mutex<()>,
}

/// An open WAL. Clones share it; it lives on one executor.
#[derive(Clone, Debug)]
pub struct Wal(Rc<Inner>);

impl Wal {
    /// Opens or creates the WAL in `dir`.
    ///
    /// # Errors
    /// The disk's error; damage is in the report.
    pub async fn open(
        dir: &Path,
        options: &WalOptions,
    ) -> Result<(Self, WalRecovery), StorageError> {
        disk::create_dir(dir).await?;
        let id = identity(dir).await?;

        // Space is freed by the segment, so even a small cap must hold several. An entry also
        // stores its destination, which must not make the largest record too large.
        let mut log_options = options.log.clone();
        log_options.segment_bytes = log_options.segment_bytes.min(options.cap_bytes / 4);
        log_options.max_record_bytes += ROUTE_BYTES;
        let (store, report) =
            Store::open(dir, Owner::Wal(id), Epoch(1), &log_options, None).await?;

        // This disk may be a restored copy, whose next sequences the partitions have seen before.
        // Under the old sender, they would drop the new entries as duplicates.
        let senders = runs::begin(&store, id).await?;

        // The segments after the saved frontier may have been deleted, so the first waiting entry
        // can lie beyond it.
        let waiting = WaitingEntries::recovered(&store.state.borrow());
        store
            .state
            .borrow_mut()
            .meta
            .raise_frontier(Offset(waiting.frontier()));

        let missing_count = MissingSegment::count_records(&report.missing);
        let wal = Self(Rc::new(Inner {
            cap: Cap::new(options.cap_bytes, store.stats().bytes),
            store,
            id,
            senders,
            reroute_bytes: options.reroute_bytes,
            waiting: RefCell::new(waiting),
            journal: journal::JournalState::default(),
            planner: RefCell::default(),
            lost_count: Cell::new(missing_count),
            has_unlisted_loss: Cell::new(false),
            checkpoint_end: Cell::new(0),
            is_cleaning: Cell::new(false),
            is_closed: Cell::new(false),
            delete_lock: Mutex::default(),
        }));

        // So far, every entry from the frontier on counts as waiting. If the files that say
        // otherwise are lost, entries are only sent again.
        wal.0.replay_journal();
        wal.restore_rerouted().await;
        let pending = wal.pending();
        Ok((wal, WalRecovery { report, pending }))
    }

    /// The identity of the WAL's files.
    pub fn id(&self) -> WalId {
        self.0.id
    }

    /// The id under which an entry is sent to its partition.
    pub fn sender_of(&self, seq: WalSeq) -> WalId {
        self.0.senders.of(seq)
    }

    /// Appends entries and returns the sequence of the first when they are durable; the others
    /// follow consecutively. Dropping the future after its first poll does not undo the append.
    ///
    /// # Errors
    /// [`AppendError`]; `Full` also when the cap is reached.
    pub async fn append(&self, entries: Vec<WalEntry>) -> Result<WalSeq, AppendError> {
        self.append_within(self.0.cap.bytes(), entries).await
    }

    /// As [`Self::append`], for entries of this WAL that are rerouted to another partition. They
    /// may exceed the cap a little, so that a WAL full of undeliverable entries can drain. The
    /// caller then reports the old entries done.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub async fn append_rerouted(&self, entries: Vec<WalEntry>) -> Result<WalSeq, AppendError> {
        let cap_bytes = self.0.cap.bytes().saturating_add(self.0.reroute_bytes);
        self.append_within(cap_bytes, entries).await
    }

    /// The most bytes that the WAL may hold. That exceeds its setting for a while if it was full
    /// when it was opened.
    pub fn cap_bytes(&self) -> u64 {
        self.0.cap.bytes()
    }

    /// The bytes that count against the cap: those on the disk, and those on their way there.
    pub fn used_bytes(&self) -> u64 {
        let state = self.0.store.state.borrow();
        let bytes: u64 = state.segments.iter().map(|s| s.totals.len).sum();
        bytes + state.queue.bytes() as u64
    }

    /// Whether `bytes` more still leave half of the cap and of the queue for records that have no
    /// other destination.
    pub fn has_spare_room(&self, bytes: u64) -> bool {
        let state = self.0.store.state.borrow();
        state.closed.is_none()
            && self.used_bytes() + bytes <= self.0.cap.bytes() / 2
            && state.queue.bytes() as u64 + bytes <= self.0.store.options.queue_bytes as u64 / 2
    }

    /// Appends entries durably, unless the WAL would outgrow `cap_bytes`. Returns the first
    /// sequence.
    async fn append_within(
        &self,
        cap_bytes: u64,
        entries: Vec<WalEntry>,
    ) -> Result<WalSeq, AppendError> {
        let entries_bytes: usize = entries
            .iter()
            .map(|entry| entry.record.bytes() + ROUTE_BYTES + ENTRY_OVERHEAD_BYTES)
            .sum();
        let needed = entries_bytes as u64 + APPEND_OVERHEAD_BYTES;

        // A running deletion or compaction is about to make room.
        let mut used_bytes = self.used_bytes();
        if used_bytes + needed > cap_bytes {
            drop(self.0.delete_lock.lock().await);
            used_bytes = self.used_bytes();
        }

        if used_bytes + needed > cap_bytes {
            return Err(AppendError::Full {
                needed,
                available: cap_bytes.saturating_sub(used_bytes),
            });
        }

        // Nothing is awaited between the check and the submission, so two appends cannot both take
        // the last room.
        let origin = runs::origin(self.0.senders.current());
        let (appended, done) = self
            .0
            .store
            .submit(entry::batch(&entries, entries_bytes), Some(origin))?;
        if let Some(done) = done {
            done.await.unwrap_or_else(|_| {
                Err(AppendError::Closed {
                    reason: "the WAL was dropped".into(),
                })
            })?;
            debug_assert!(
                seq_of(appended.end.0) <= self.end(),
                "entries are confirmed before they are durable"
            );
        }
        Ok(seq_of(appended.base.0))
    }

    /// The sequence after the last durable entry.
    pub fn end(&self) -> WalSeq {
        seq_of(self.0.store.state.borrow().meta.durable().0)
    }

    /// Whether an entry is delivered or dropped.
    pub fn is_done(&self, seq: WalSeq) -> bool {
        let waiting = self.0.waiting();
        seq.0 <= waiting.end && waiting.offsets.count(seq.0.saturating_sub(1)..seq.0) == 0
    }

    /// Marks entries as delivered or dropped. Durable with the next [`Self::checkpoint`]; a crash
    /// before that delivers them again.
    pub fn done(&self, seqs: &[WalSeq]) {
        let mut seqs = seqs.to_vec();
        seqs.sort_unstable();

        let mut done = Vec::new();
        for seq in seqs {
            ranges::push_range(&mut done, seq.0.saturating_sub(1)..seq.0);
        }
        self.0.finish(&done);

        // A busy WAL could reach its cap before the next checkpoint, so finished segments go at
        // once. One task is enough, and a checkpoint repeats what it fails to do.
        if !self.0.is_cleaning.get() && self.has_deletable_segment() {
            self.0.is_cleaning.set(true);
            let inner = self.0.clone();
            cold::spawn(async move {
                if let Err(error) = inner.clean().await {
                    tracing::warn!(
                        %error,
                        "failed to delete finished WAL segments; retrying at the next checkpoint"
                    );
                }
                inner.is_cleaning.set(false);
            })
            .detach();
        }
    }

    /// Marks entries as done durably, after their records were appended for other partitions.
    ///
    /// # Errors
    /// The disk's error. The entries are done all the same, and [`Self::checkpoint`] tries again.
    pub async fn end_rerouted(&self, seqs: &[WalSeq]) -> Result<(), StorageError> {
        self.done(seqs);
        self.0.save_done().await
    }

    /// Makes the deliveries so far durable and deletes segments whose entries are all done. A
    /// segment with lost entries moves to `damaged/` instead, for the operator.
    ///
    /// # Errors
    /// The disk's error; the call may be repeated.
    pub async fn checkpoint(&self) -> Result<(), StorageError> {
        self.0.clean().await?;

        // These need space, so they come after the deletions.
        self.0.save_done().await?;
        self.0.list_waiting_segments().await
    }

    /// The periodic form of [`Self::checkpoint`]. It saves only the frontier, unless an entry has
    /// waited since the previous call. Healthy owners respond out of order too, and that is not
    /// worth a write.
    ///
    /// # Errors
    /// As [`Self::checkpoint`].
    pub async fn checkpoint_lazily(&self) -> Result<(), StorageError> {
        let inner = &self.0;
        let previous_end = inner.checkpoint_end.replace(inner.waiting().end);

        if inner.waiting().frontier() < previous_end {
            return self.checkpoint().await;
        }
        inner.clean().await
    }

    /// The entries that are not done.
    pub fn pending(&self) -> WalPending {
        let mut waiting = self.0.waiting();
        let mut pending = WalPending {
            oldest: waiting.offsets.first().map(seq_of),
            lost: self.0.lost_count.get(),
            ..WalPending::default()
        };

        // The sizes of single entries are not kept in memory, so each counts as the average of its
        // segment.
        for segment in &self.0.store.state.borrow().segments {
            let totals = segment.totals;
            let stored_count = totals.records.saturating_add(totals.missing).max(1);
            let count = waiting.count_in(segment).min(stored_count);

            pending.records = pending.records.saturating_add(count);
            pending.disk_bytes += totals.len;
            pending.bytes +=
                (u128::from(totals.len) * u128::from(count) / u128::from(stored_count)) as u64;
        }
        pending
    }

    /// Whether a checkpoint has work even if no further entry is done.
    pub fn needs_checkpoint(&self) -> bool {
        self.0.has_unsaved_ranges()
            || self.has_deletable_segment()
            || self.0.has_unsaved_end()
            || self.0.may_have_unlisted_entries()
    }

    /// Counts of work.
    pub fn stats(&self) -> LogStats {
        self.0.store.stats()
    }

    /// The reason why the WAL takes no appends, if it has stopped or was closed.
    pub fn failed(&self) -> Option<String> {
        self.0.store.state.borrow().closed.clone()
    }

    /// The WAL's directory.
    pub fn dir(&self) -> PathBuf {
        self.0.store.dir.clone()
    }

    /// Stops appends, waits for those in flight, and saves the WAL's state. Afterwards the WAL
    /// writes nothing, but its entries can still be read and marked as done in memory.
    ///
    /// # Errors
    /// The disk's error; the next open recovers.
    pub async fn close(self) -> Result<(), StorageError> {
        // Close even after a failed checkpoint, because closing waits for I/O in flight.
        let checkpoint = self.checkpoint().await;
        self.0.is_closed.set(true);
        self.0.store.close().await?;
        checkpoint
    }
}

/// Sequences start at 1, because a partition's mark of 0 means that it has stored nothing.
const fn seq_of(offset: u64) -> WalSeq {
    WalSeq(offset + 1)
}

impl Inner {
    /// Comes before each save of done entries. They may include lost ones, and a restart must still
    /// know of the loss.
    async fn prepare_save(&self) -> Result<(), StorageError> {
        if self.is_closed.get() {
            self.store.ensure_open()?;
        }
        self.persist_lost().await
    }

    /// While entries wait for their owner, the frontier stands still and causes no save. Damage in
    /// the last of them would then pass for a torn write.
    fn has_unsaved_end(&self) -> bool {
        self.store.state.borrow().meta.unsaved_end().is_some()
    }

    async fn save_frontier(&self) -> Result<(), StorageError> {
        // Another task's save of the same frontier may not have ended yet.
        drop(self.store.meta_lock.acquire_permit(1).await);

        self.prepare_save().await?;
        debug_assert!(
            self.store.state.borrow().meta.frontier().0 <= self.waiting().frontier(),
            "the frontier has passed a waiting entry"
        );
        if self.store.state.borrow().meta.is_dirty() || self.has_unsaved_end() {
            self.store.persist_meta().await?;
        }
        Ok(())
    }

    /// Saves the frontier, and frees what is no longer needed.
    async fn clean(&self) -> Result<(), StorageError> {
        self.save_frontier().await?;
        self.store.drop_cache_if_all_done();
        self.delete_finished_segments().await?;

        // A cap that was raised because the WAL was full at its opening falls as the WAL drains.
        self.cap.follow(self.store.stats().bytes);
        self.remove_spent_journal().await
    }
}
