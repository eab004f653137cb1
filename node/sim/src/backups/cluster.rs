//! The cluster that is backed up: the ways of one early job, and of a later one that raises marks.

use narad_core::dispatch::is_new_wal_sequence;
use narad_core::fanout::{Cursor, PartitionMapping, dedup_sequence_for_offset};
use narad_core::ids::{Offset, PartitionIndex, StreamId, WalId, WalSeq};
use std::ops::Range;

pub(super) const WAL: usize = 0;
/// The partition for which the jobs were produced.
pub(super) const HOME: usize = 1;
/// Its sibling, its dead-letter topic, or the partition of its child that it feeds.
const OTHER: usize = 2;
/// The child's partition that is fed while the owner of `OTHER` counts as dead.
const DETOUR: usize = 3;
pub(super) const STORES: usize = 4;

/// Enough for a job to leave its partition and to come back.
const HOPS: u8 = 2;
const LIVE_STREAM: StreamId = StreamId(1);
const RESTORED_STREAM: StreamId = StreamId(2);

/// How jobs leave `HOME`. Salvages, dispatches, acks and deletions happen in all flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Reroutes,
    /// With redrives.
    DeadLetters,
    Feeds,
}

impl Flow {
    pub(super) const fn stores(self) -> Range<usize> {
        match self {
            Self::Reroutes | Self::DeadLetters => WAL..DETOUR,
            Self::Feeds => WAL..STORES,
        }
    }
}

#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Record {
    is_early: bool,
    /// The log that an entry of the WAL is for.
    to: usize,
    origin: Option<(WalId, WalSeq)>,
}

/// A log or the WAL. Each record has a segment of its own, and marks outlive their segments.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Store {
    pub(super) records: Vec<Record>,
    /// A bit for each offset.
    pub(super) done: u8,
    pub(super) deleted: u8,
}

impl Store {
    fn pending(&self) -> impl Iterator<Item = (usize, Record)> {
        let records = self.records.iter().copied().enumerate();
        records.filter(|(offset, _)| (self.done | self.deleted) >> offset & 1 == 0)
    }

    fn has_early_job(&self) -> bool {
        self.pending().any(|(_, record)| record.is_early)
    }

    fn append_unless_seen(&mut self, record: Record, sender: WalId, seq: WalSeq) {
        let origins = self.records.iter().filter_map(|record| record.origin);
        let seqs = origins
            .filter(|origin| origin.0 == sender)
            .map(|origin| origin.1);

        if is_new_wal_sequence(seq, seqs.max().unwrap_or_default()) {
            let origin = Some((sender, seq));
            self.records.push(Record { origin, ..record });
        }
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Cluster {
    pub(super) stores: [Store; STORES],
    pub(super) cursor: Cursor,
    pub(super) has_detoured: bool,
    /// The early job is only in an old copy.
    pub(super) awaits_salvage: bool,
    /// The topic of `HOME` is deleted, or its child detached.
    pub(super) is_disconnected: bool,
    /// The early job is acked, or was given up with its topic.
    pub(super) is_finished: bool,
    has_later_job: bool,
    hops: u8,
}

impl Cluster {
    pub(super) fn with_early_job() -> Self {
        Self {
            awaits_salvage: true,
            ..Self::default()
        }
    }

    fn after(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }

    pub(super) fn next(&self, flow: Flow, may_delete: [bool; STORES]) -> Vec<Self> {
        let mut all = Vec::new();
        if self.awaits_salvage {
            return vec![self.after(Self::salvage)];
        }
        if self.is_disconnected {
            return all;
        }
        if !self.has_later_job {
            all.push(self.after(Self::produce_later_job));
        }

        for log in [HOME, OTHER] {
            if let Some((at, _)) = self.stores[WAL]
                .pending()
                .find(|(_, entry)| entry.to == log)
            {
                all.push(self.after(|next| next.dispatch(at)));
                if flow == Flow::Reroutes && self.hops < HOPS {
                    all.push(self.after(|next| next.pass_on(WAL, at, WAL)));
                }
            }
        }

        match flow {
            Flow::Reroutes | Flow::DeadLetters => self.settle(flow, &mut all),
            Flow::Feeds => self.advance_feed(&mut all),
        }
        if flow != Flow::Reroutes {
            all.push(self.after(Self::disconnect));
        }

        for store in flow.stores().filter(|store| may_delete[*store]) {
            all.push(self.after(|next| next.stores[store].deleted = next.stores[store].done));
        }
        all
    }

    fn accept(&mut self, is_early: bool) {
        self.stores[WAL].records.push(Record {
            is_early,
            to: HOME,
            origin: None,
        });
    }

    fn salvage(&mut self) {
        self.awaits_salvage = false;
        self.accept(true);
    }

    fn produce_later_job(&mut self) {
        self.has_later_job = true;
        self.accept(false);
    }

    fn dispatch(&mut self, at: usize) {
        let entry = self.stores[WAL].records[at];
        self.stores[entry.to].append_unless_seen(entry, WalId(1), WalSeq(at as u64 + 1));
        self.stores[WAL].done |= 1 << at;
    }

    /// A reroute, a dead letter or a redrive: stores the job for the other log, and then ends it.
    fn pass_on(&mut self, from: usize, at: usize, into: usize) {
        let record = self.stores[from].records[at];
        let to = opposite(record.to);
        self.stores[into].records.push(Record {
            to,
            origin: None,
            ..record
        });

        self.stores[from].done |= 1 << at;
        self.hops += 1;
    }

    fn settle(&self, flow: Flow, all: &mut Vec<Self>) {
        for log in [HOME, OTHER] {
            for (at, record) in self.stores[log].pending() {
                all.push(self.after(|next| {
                    next.stores[log].done |= 1 << at;
                    next.is_finished |= record.is_early;
                }));

                if flow == Flow::DeadLetters && record.is_early && self.hops < HOPS {
                    all.extend(
                        [WAL, opposite(log)]
                            .map(|into| self.after(|next| next.pass_on(log, at, into))),
                    );
                }
            }
        }
    }

    fn advance_feed(&self, all: &mut Vec<Self>) {
        all.push(self.after(|next| next.begin_batch(LIVE_STREAM)));
        if self.cursor.next < self.cursor.stream_end {
            all.extend([false, true].map(|is_detour| self.after(|next| next.feed(is_detour))));
        }
    }

    fn parent_end(&self) -> Offset {
        Offset(self.stores[HOME].records.len() as u64)
    }

    fn begin_batch(&mut self, stream: StreamId) {
        self.cursor = self.cursor.for_batch(stream, self.parent_end());
    }

    /// Copies one record to the child. The parent only feeds it, so the record is then done there.
    fn feed(&mut self, is_detour: bool) {
        let offset = self.cursor.next;
        let mapping = PartitionMapping {
            from: PartitionIndex(0),
            parent_partitions: 1,
            child_partitions: 2,
        };
        let sender = mapping.dedup_sender_id(&self.cursor, PartitionIndex(0));

        if self.stores[HOME].deleted >> offset.0 & 1 == 0 {
            let record = self.stores[HOME].records[offset.0 as usize];
            let child = &mut self.stores[if is_detour { DETOUR } else { OTHER }];
            child.append_unless_seen(record, sender, dedup_sequence_for_offset(offset));
        }

        self.stores[HOME].done |= 1 << offset.0;
        self.cursor.next = offset.plus(1);
        self.has_detoured |= is_detour;
    }

    fn disconnect(&mut self) {
        self.is_disconnected = true;
        self.is_finished |= !self.stores[OTHER..].iter().any(Store::has_early_job);
    }

    /// Runs a restored cluster until nothing is on its way.
    pub(super) fn delivers_early_job(mut self, flow: Flow, feeds_detour: bool) -> bool {
        for (at, _) in Vec::from_iter(self.stores[WAL].pending()) {
            self.dispatch(at);
        }

        while flow == Flow::Feeds && !self.is_disconnected && self.cursor.next < self.parent_end() {
            self.begin_batch(RESTORED_STREAM);
            self.feed(feeds_detour);
        }

        let first_served = if self.is_disconnected { OTHER } else { HOME };
        self.stores[first_served..].iter().any(Store::has_early_job)
    }
}

const fn opposite(log: usize) -> usize {
    if log == HOME { OTHER } else { HOME }
}
