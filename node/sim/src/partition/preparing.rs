//! How a move's target prepares dedup ids and keys, and what the new owner takes over of them.
//!
//! Invariants: it follows `node/shard/src/partition/prepared.rs` and `moves/standby.rs`; summaries
//! may run ahead of the copy that is promoted.

use super::{Partition, Side};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use crate::mutation::Mutation;
use narad_core::dedup::{IdSummaries, PreparedIds, TimestampedIdHash};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{KeyHash, KeySummary, LeaseTable, OffsetRange, PreparedKeys, Readiness};

/// What a target has prepared in one session.
#[derive(Clone, Default, Hash)]
pub(crate) struct Prepared {
    pub ids: PreparedIds,
    keys: PreparedKeys,
    /// The first offset that the mover has not staged.
    staged_end: u64,
}

/// The hash of a record's id, which is its hundreds. All records are accepted at the same time.
pub(crate) fn id_hash(record: Record) -> TimestampedIdHash {
    TimestampedIdHash {
        fingerprint: [(record / 100).into(), 0],
        accepted: WallMs(1),
    }
}

impl Partition {
    fn key_summary(&self, offset: u64, record: Record) -> KeySummary {
        KeySummary {
            offset: Offset(offset),
            key: Some(KeyHash([self.key(record), 0])),
            due: self.due_time(record),
            arrival: narad_core::leases::Arrival::Stored(super::START),
        }
    }

    pub(super) fn summarise(&mut self, has_gap: bool) {
        self.session();
        let mut prepared = self.prepared.take().unwrap_or_default();
        let end = self.owner.copy.hwm;
        let from = (prepared.staged_end + u64::from(has_gap)).min(end);
        let records = Vec::from_iter((from..).zip(self.owner.copy.shown_from(from)));
        prepared.staged_end = end;

        if let Some(rule) = self.settings.dedup_rule {
            let mut summaries = IdSummaries::new(rule, WallMs(0), 0);
            let ids = records
                .iter()
                .map(|(at, record)| (Offset(*at), id_hash(*record)));
            summaries.ids =
                Vec::from_iter(ids.filter(|(at, id)| summaries.wants(*at, id.accepted)));
            summaries
                .covered
                .extend((from < end).then_some(OffsetRange {
                    from: Offset(from),
                    to: Offset(end),
                }));
            prepared.ids.add(summaries);
        }

        if self.settings.rules.policy.ordered {
            let keys = records
                .iter()
                .map(|(at, record)| self.key_summary(*at, *record));
            let keys = Vec::from_iter(keys);
            let skips_gap = self.is_off(Mutation::IndexSkipsGap);
            let standby = &mut self.session().0.table.leases;

            prepared.keys.add(&keys, standby);
            for summary in keys.iter().filter(|_| skips_gap) {
                crate::delivery::index_key(standby, summary.offset, summary.key);
            }
        }

        self.prepared = Some(prepared);
        self.use_summaries();
    }

    /// Uses only two summaries of each kind, so that some are left for the new owner.
    pub(super) fn use_summaries(&mut self) {
        let clock = self.clock(Side::Other);
        if let Some(prepared) = &mut self.prepared
            && let Some((standby, _)) = &mut self.target
        {
            let leases = &mut standby.table.leases;
            prepared.ids.insert_pending(leases, 2);
            prepared.keys.index_on_standby(leases, clock, 2);
        }
    }

    /// Gives the new owner what was prepared, cut to its log.
    pub(super) fn adopt(&mut self) {
        let end = match self.is_off(Mutation::SummariesOfHiddenCount) {
            true => Offset(self.owner.copy.end()),
            false => Offset(self.owner.copy.hwm),
        };

        self.adopted = self.prepared.take();
        if let Some(adopted) = &mut self.adopted {
            adopted.ids.truncate_to(end);
            adopted.keys.truncate_to(end);
        }
    }

    pub(super) fn index_adopted_keys(&mut self, max: usize) -> bool {
        let clock = self.clock(Side::Owner);
        self.adopted.as_mut().is_some_and(|adopted| {
            let leases = &mut self.owner.table.leases;
            adopted.keys.index_at_owner(leases, clock, max)
        })
    }

    /// Checks that a table with an adopted key index offers what one with a rebuilt index would.
    /// A FIFO queue's index is never adopted.
    pub(crate) fn check_adopted_index(&self) -> Result<(), Violation> {
        let table = &self.owner.table;
        let is_settled = table.pending_handover.is_none() && !table.leases.policy().runs;
        if self.adopted.is_none() || !is_settled {
            return Ok(());
        }

        let mut rebuilt = table.leases.clone();
        rebuilt.forget_keys();

        let [adopted, rebuilt] =
            [table.leases.clone(), rebuilt].map(|leases| self.offers_of(leases));
        if adopted != rebuilt {
            let message = format!("the adopted index offers {adopted:?}, and not {rebuilt:?}");
            return broken(Check::J6, message);
        }
        Ok(())
    }

    /// The number of records behind their keys, and the table's readiness if the log ended after
    /// each of its records. That shows which record it would deliver first.
    fn offers_of(&self, mut leases: LeaseTable) -> (u64, Vec<Readiness>) {
        let hwm = self.owner.copy.hwm;
        let now = self.mono(Side::Owner);
        self.read_all_keys(&mut leases);

        let behind_key = leases.backlog_breakdown(now, Offset(hwm)).behind_key;
        let readiness = (1..=hwm).map(|end| leases.readiness(Offset(end), || now).0);
        (behind_key, readiness.collect())
    }

    fn read_all_keys(&self, leases: &mut LeaseTable) {
        let clock = self.clock(Side::Owner);
        for (offset, record) in (0..).zip(self.owner.copy.shown_from(0)) {
            let summary = self.key_summary(offset, record);
            crate::delivery::index_key(leases, summary.offset, summary.key);
            if let Some(due) = summary.due {
                leases.schedule_delayed_record(summary.offset, due, clock);
            }
        }
    }
}
