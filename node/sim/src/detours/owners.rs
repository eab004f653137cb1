//! The partitions at the far end of a detour, and the checks of what they store and deliver.

use narad_core::dispatch::is_new_wal_sequence;
use narad_core::ids::{MonoMs, Nonce, Offset, PartitionIndex, WalSeq};
use narad_core::leases::{LeaseTable, RateShare};
use std::collections::{BTreeMap, BTreeSet};

/// The rate of the topic, in the walks where it has one. Each partition's burst is one record.
pub(super) const RATE_PER_S: u32 = 4;

/// What ties a record to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tie {
    None,
    Key(u8),
    DedupId(u8),
    OrderedKey(u8),
}

/// Records are numbered in the order of their confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) number: usize,
    pub(super) tie: Tie,
}

impl Record {
    fn repeats(self, other: Self) -> bool {
        matches!(self.tie, Tie::DedupId(_)) && self.tie == other.tie
    }
}

#[derive(Default)]
pub(super) struct Owners {
    /// The appends of all partitions, in their order.
    stored: Vec<(PartitionIndex, Record)>,
    marks: BTreeMap<PartitionIndex, WalSeq>,
    tables: BTreeMap<u32, LeaseTable>,
    delivered_at: Vec<MonoMs>,
    /// The records that a death or a crash may have doubled.
    pub(super) excused: BTreeSet<usize>,
}

impl Owners {
    pub(super) fn append(&mut self, partition: PartitionIndex, record: Record) {
        let mut stored = self.stored.iter();
        if !stored.any(|(at, other)| *at == partition && record.repeats(*other)) {
            self.stored.push((partition, record));
        }
    }

    pub(super) fn append_batch(&mut self, partition: PartitionIndex, batch: &[(WalSeq, Record)]) {
        for (seq, record) in batch {
            let mark = self.marks.entry(partition).or_default();
            if is_new_wal_sequence(*seq, *mark) {
                *mark = *seq;
                self.append(partition, *record);
            }
        }
    }

    /// Delivers all that a partition's share of the rate allows.
    pub(super) fn deliver(&mut self, share: RateShare, now: MonoMs) {
        let stored = self.stored.iter().filter(|(at, _)| at.0 == share.index);
        let end = Offset(stored.count() as u64);
        let new_table = || LeaseTable::new(Offset(0), Nonce(1));
        let table = self.tables.entry(share.index).or_insert_with(new_table);
        table.set_rate(Some(share), now);

        for range in table.reserve_for_delivery(now, end, usize::MAX, true) {
            for offset in range.from.0..range.to.0 {
                // Nothing is acked and leases are short, so there is always a backlog.
                let lease = table.grant(Offset(offset), now, 1);
                self.delivered_at.extend(lease.map(|_| now));
            }
        }
    }

    pub(super) fn check(&self, confirmed: &[Record]) -> Result<(), String> {
        for (index, (partition, record)) in self.stored.iter().enumerate() {
            for (earlier_partition, earlier) in &self.stored[..index] {
                let is_ordered =
                    matches!(record.tie, Tie::OrderedKey(_)) && earlier.tie == record.tie;

                if record.repeats(*earlier) {
                    return Err(format!("J5: the id of {record:?} is stored again"));
                } else if is_ordered
                    && (earlier_partition != partition || earlier.number > record.number)
                {
                    return Err(format!("J6: {record:?} does not follow {earlier:?}"));
                } else if earlier == record && !self.excused.contains(&record.number) {
                    return Err(format!("doubled: {record:?}"));
                }
            }
        }

        for record in confirmed {
            let mut stored = self.stored.iter();
            if !stored.any(|(_, other)| other == record || record.repeats(*other)) {
                return Err(format!("lost: {record:?}"));
            }
        }

        self.check_rate()
    }

    fn check_rate(&self) -> Result<(), String> {
        let burst = self.tables.len() as u64;

        for (first, from) in self.delivered_at.iter().enumerate() {
            for (count, until) in (1..).zip(&self.delivered_at[first..]) {
                let span_ms = until.since(*from);
                if count > burst + span_ms * u64::from(RATE_PER_S) / 1_000 {
                    return Err(format!("J13: {count} deliveries in {span_ms} ms"));
                }
            }
        }
        Ok(())
    }
}
