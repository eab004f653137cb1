//! The ingress WAL of one shard: accepted records that their partition cannot take at the moment.
//!
//! Invariants: an entry is on the disk from its ack until it is reported done. Sequences ascend and
//! are never reused under one [sender](narad_core::senders). A segment at any position is deleted
//! once all its entries are done and none was lost, so an unreachable partition pins only the
//! segments with its entries.
//!
//! The set of done entries is exact while the WAL is open. The disk records only the first pending
//! entry and the rerouted ones, so a crash redelivers the others, and their partitions recognise
//! the duplicates by their marks.

mod deletion;
mod entry;
mod lost;
mod ranges;
mod rerouted;
mod runs;

pub(crate) use entry::known_identity;
#[cfg(feature = "failpoints")]
pub(crate) use entry::{batch as entry_batch, decode_identity, encode_identity};
pub(crate) use lost::DAMAGED;

use crate::disk;
use crate::error::{AppendError, StorageError};
use crate::format::record::Record;
use crate::format::segment::Owner;
use crate::limits::READ_AHEAD_BYTES;
use crate::options::Options;
use crate::store::report::RecoveryReport;
use crate::store::{LogStats, Store};
use entry::{ROUTE_BYTES, identity};
use futures::lock::Mutex;
use narad_core::ids::{Epoch, Offset, PartitionIndex, TopicId, WalId, WalSeq};
use narad_core::senders::WalSenders;
use narad_hooks::cold;
use ranges::RangeSet;
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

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
struct DoneEntries {
    /// Everything below is done.
    low: u64,
    /// Done at or above `low`; deleted segments are done.
    above: RangeSet,
    lost: u64,
    /// The list on the disk lacks some lost entries.
    unlisted: bool,
    cleaning: bool,
}

#[derive(Debug)]
struct Inner {
    store: Rc<Store>,
    id: WalId,
    senders: WalSenders,
    cap_bytes: u64,
    reroute_bytes: u64,
    done: RefCell<DoneEntries>,
    rerouted: rerouted::ReroutedEntries,
    /// Held while segments are deleted, so that a backup can wait for a deletion that has begun.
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

        let mut log_options = options.log.clone();
        log_options.segment_bytes = log_options.segment_bytes.min(options.cap_bytes / 4);
        log_options.max_record_bytes += ROUTE_BYTES;
        let (store, report) =
            Store::open(dir, Owner::Wal(id), Epoch(1), &log_options, None).await?;

        let senders = runs::begin(&store, id).await?;
        let frontier = store.state.borrow().meta.frontier().0;
        let wal = Self(Rc::new(Inner {
            store,
            id,
            senders,
            cap_bytes: options.cap_bytes,
            reroute_bytes: options.reroute_bytes,
            rerouted: rerouted::ReroutedEntries::new(),
            delete_lock: Mutex::default(),
            done: RefCell::new(DoneEntries {
                low: frontier,
                above: RangeSet::default(),
                lost: 0,
                unlisted: false,
                cleaning: false,
            }),
        }));

        wal.restore_rerouted().await;
        wal.0.advance();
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
        self.append_within(self.0.cap_bytes, entries).await
    }

    /// As [`Self::append`], for entries of this WAL that are rerouted to another partition. They
    /// may exceed the cap a little, so that a WAL full of undeliverable entries can drain. The
    /// caller then reports the old entries done.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub async fn append_rerouted(&self, entries: Vec<WalEntry>) -> Result<WalSeq, AppendError> {
        let cap_bytes = self.0.cap_bytes.saturating_add(self.0.reroute_bytes);
        self.append_within(cap_bytes, entries).await
    }

    fn used_bytes(&self) -> u64 {
        let state = self.0.store.state.borrow();
        let bytes: u64 = state.segments.iter().map(|s| s.totals.len).sum();
        bytes + state.queue.bytes() as u64
    }

    /// Whether `bytes` more still leave half of the cap and of the queue for records that have no
    /// other destination.
    pub fn has_spare_room(&self, bytes: u64) -> bool {
        let state = self.0.store.state.borrow();
        state.closed.is_none()
            && self.used_bytes() + bytes <= self.0.cap_bytes / 2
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
            .map(|entry| entry.record.bytes() + ROUTE_BYTES + 16)
            .sum();
        let needed = entries_bytes as u64 + 4096;
        let used_bytes = self.used_bytes();
        if used_bytes + needed > cap_bytes {
            return Err(AppendError::Full {
                needed,
                available: cap_bytes.saturating_sub(used_bytes),
            });
        }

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
        }
        Ok(seq_of(appended.base.0))
    }

    /// Durable entries that are not done, from `from` on, ascending: at most `max_records`, and at
    /// most `max_bytes` of content but always one.
    pub async fn read(
        &self,
        from: WalSeq,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Vec<(WalSeq, WalEntry)>, StorageError> {
        let mut entries = Vec::new();
        let mut total_bytes = 0;
        let mut next = Offset(from.0.saturating_sub(1).max(self.0.done.borrow().low));
        while entries.len() < max_records {
            let room_bytes = max_bytes
                .saturating_sub(total_bytes)
                .clamp(1, READ_AHEAD_BYTES);
            let room_records = max_records - entries.len();
            let mut batch = self.0.store.read(next, room_records, room_bytes).await?;
            if self.0.skips_pending(next.0, &batch) {
                // A read error may be transient, so entries count as lost only if a second read
                // misses them too.
                self.0.store.drop_read_aheads();
                batch = self.0.store.read(next, room_records, room_bytes).await?;
            }

            let mut expected_offset = next.0;
            let end = batch.next.0;
            for (offset, record) in batch.records {
                // Offsets that the read has skipped are damaged or deleted.
                self.0.record_lost(expected_offset, offset.0);
                expected_offset = offset.0 + 1;
                if self.0.is_done(offset.0) {
                    continue;
                }

                let record_bytes = record.bytes();
                if total_bytes > 0 && total_bytes + record_bytes > max_bytes {
                    return Ok(entries);
                }
                match WalEntry::from_record(record.get()) {
                    Some(entry) => entries.push((seq_of(offset.0), entry)),
                    None => self.0.record_lost(offset.0, offset.0 + 1),
                }
                total_bytes += record_bytes;
            }

            self.0.record_lost(expected_offset, end);
            if batch.next == next {
                break;
            }
            next = batch.next;
        }
        Ok(entries)
    }

    /// The sequence after the last durable entry.
    pub fn end(&self) -> WalSeq {
        seq_of(self.0.store.state.borrow().meta.durable().0)
    }

    /// Whether an entry is delivered or dropped.
    pub fn is_done(&self, seq: WalSeq) -> bool {
        self.0.is_done(seq.0.saturating_sub(1))
    }

    /// Marks entries as delivered or dropped. Durable with the next [`Self::checkpoint`]; a crash
    /// before that delivers them again.
    pub fn done(&self, seqs: &[WalSeq]) {
        let durable_end = self.0.store.state.borrow().meta.durable().0;
        {
            let mut done = self.0.done.borrow_mut();
            for seq in seqs {
                let Some(offset) = seq.0.checked_sub(1) else {
                    continue;
                };
                if offset >= done.low && offset < durable_end {
                    done.above.add(offset, offset + 1);
                }
            }
        }

        self.0.advance();
        if self.has_deletable_segment() {
            let mut done = self.0.done.borrow_mut();
            // Only one cleaning runs at a time.
            if !std::mem::replace(&mut done.cleaning, true) {
                drop(done);
                let wal = self.clone();
                cold::spawn(async move {
                    if let Err(error) = wal.clean().await {
                        tracing::warn!(%error, "WAL not cleaned up");
                    }
                    wal.0.done.borrow_mut().cleaning = false;
                })
                .detach();
            }
        }
    }

    /// Makes the deliveries so far durable and deletes segments whose entries are all done. A
    /// segment with lost entries moves to `damaged/` instead, for the operator.
    ///
    /// # Errors
    /// The disk's error; the call may be repeated.
    pub async fn checkpoint(&self) -> Result<(), StorageError> {
        let inner = &self.0;
        inner.persist_lost().await?;
        if inner.store.state.borrow().meta.is_dirty() {
            inner.store.persist_meta().await?;
        }
        inner.store.drop_cache_if_all_done();
        inner.delete_finished_segments().await?;

        // This needs space, so it comes after the deletions.
        self.save_rerouted().await
    }

    /// The background form of [`Self::checkpoint`]. It starts no further step after a close,
    /// because the WAL may have been reopened.
    async fn clean(&self) -> Result<(), StorageError> {
        let inner = &self.0;
        let over = || inner.store.state.borrow().closed.is_some();
        if !over() {
            inner.persist_lost().await?;
        }
        if !over() && inner.store.state.borrow().meta.is_dirty() {
            inner.store.persist_meta().await?;
        }
        inner.delete_finished_segments().await
    }

    /// The entries that are not done.
    pub fn pending(&self) -> WalPending {
        self.0.pending()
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

    /// Stops appends, waits for those in flight, and saves the WAL's state.
    ///
    /// # Errors
    /// The disk's error; the next open recovers.
    pub async fn close(self) -> Result<(), StorageError> {
        // Close even after a failed checkpoint, because closing waits for I/O in flight.
        let checkpoint = self.checkpoint().await;
        self.0.store.close().await?;
        checkpoint
    }
}

const fn seq_of(offset: u64) -> WalSeq {
    WalSeq(offset + 1)
}

impl Inner {
    fn is_done(&self, offset: u64) -> bool {
        let done = self.done.borrow();
        offset < done.low || done.above.end_of(offset).is_some()
    }

    /// Moves the frontier past done entries and deleted segments.
    fn advance(&self) {
        let mut state = self.store.state.borrow_mut();
        let mut done = self.done.borrow_mut();
        loop {
            let low = done.low;
            if let Some(end) = done.above.end_of(low) {
                done.low = end;
                continue;
            }
            let at = state.segments.partition_point(|s| s.totals.end.0 <= low);
            let next = state
                .segments
                .get(at)
                .map_or(state.meta.durable().0, |s| s.id.base.0);
            if next <= low {
                break;
            }
            done.low = next;
        }
        let low = done.low;
        done.above.drop_below(low);
        state.meta.raise_frontier(Offset(low));
    }

    fn undone(done: &DoneEntries, base: u64, end: u64) -> u64 {
        let from = base.max(done.low);
        if from >= end {
            return 0;
        }
        end - from - done.above.count(from, end)
    }

    fn pending(&self) -> WalPending {
        let state = self.store.state.borrow();
        let done = self.done.borrow();
        let mut out = WalPending {
            lost: done.lost,
            ..WalPending::default()
        };
        for s in &state.segments {
            let undone = Self::undone(&done, s.id.base.0, s.totals.end.0);
            let all = (s.totals.end.0 - s.id.base.0).max(1);
            out.records += undone;
            out.disk_bytes += s.totals.len;
            out.bytes += (u128::from(s.totals.len) * u128::from(undone) / u128::from(all)) as u64;
        }
        out.oldest = (out.records > 0).then(|| seq_of(done.low));
        out
    }
}
