//! How a record gets from the log to a consumer.
//!
//! Invariants: it follows `node/shard/src/deliver/leasing.rs` and `scheduling.rs`; an owner knows
//! due times and keys only from its log.

use super::{Owner, Partition, Side};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use crate::mutation::Mutation;
use narad_core::ids::{Nonce, Offset, WallMs};
use narad_core::leases::{DeliveryPolicy, GrantedLease, KeyHash, Purpose, ReserveRequest, Settle};

/// A record with its offset and its new lease.
pub(crate) type Delivered = (Offset, Record, GrantedLease);

impl Owner {
    pub(crate) fn record(&self, offset: Offset) -> Record {
        let found = self.copy.segments.iter().find(|(at, _)| *at == offset.0);
        found.expect("the record is in the log").1
    }

    pub(crate) fn is_done(&self, offset: u64) -> bool {
        let leases = &self.table.leases;
        let mut ahead = leases.done_ranges();
        offset < leases.ack_frontier().0
            || ahead.any(|run| (run.from.0..run.to.0).contains(&offset))
    }
}

impl Partition {
    pub(crate) fn due_time(&self, record: Record) -> Option<WallMs> {
        let mut all = self.settings.due_times.iter();
        all.find_map(|(of, at)| (*of == record).then_some(*at))
    }

    pub(crate) fn key(&self, record: Record) -> u64 {
        self.settings.keys[record as usize % self.settings.keys.len()]
    }

    /// The earlier records of the same key that the owner does not hold for done.
    pub(crate) fn ahead_of(&self, offset: Offset) -> impl Iterator<Item = Record> {
        let key = self.key(self.owner.record(offset));
        let all = self.owner.copy.segments.iter();
        all.filter_map(move |(at, record)| {
            (at < offset.0 && self.key(record) == key && !self.owner.is_done(at)).then_some(record)
        })
    }

    pub(crate) fn append(&mut self, record: Record) {
        self.owner.copy.append(record, u64::MAX);
        self.schedule_from(Side::Owner, Offset(self.owner.copy.hwm - 1));
    }

    fn schedule_from(&mut self, side: Side, first: Offset) {
        let clock = self.clock(side);
        let copy = self.at(side).copy.clone();
        for (offset, record) in copy.segments.iter().filter(|(at, _)| *at >= first.0) {
            if let Some(at) = self.due_time(record) {
                let leases = &mut self.at(side).table.leases;
                leases.schedule_delayed_record(Offset(offset), at, clock);
            }
        }
    }

    pub(crate) fn has_work(&self, side: Side) -> bool {
        let has_work = |at: &Owner| {
            let leases = &at.table.leases;
            let now = self.mono(side);
            let hwm = Offset(at.copy.hwm);
            let has_work = crate::delivery::would_deliver(leases, now, hwm);
            assert!(
                !has_work || !leases.has_nothing_to_deliver(now, hwm),
                "a shard would not ask this table"
            );
            has_work
        };
        self.owners().any(|(of, at)| of == side && has_work(at))
    }

    /// Leases up to `max` ready records, and looks past those that are not due or wait behind their
    /// key.
    pub(crate) fn deliver(
        &mut self,
        side: Side,
        max: usize,
        visibility_ms: u64,
    ) -> Result<Vec<Delivered>, Violation> {
        let hwm = Offset(self.at(side).copy.hwm);
        let mut delivered = Vec::new();

        // A round indexes or defers a record, and neither happens twice.
        for _ in 0..=2 * hwm.0 {
            let has_indexed = self.index_keys(side, max);
            let mut has_deferred = false;
            for offset in self.reserve(side, max) {
                if offset >= hwm {
                    broken(Check::J1, format!("offset {offset} is beyond the log"))?;
                } else if self.defer(side, offset) {
                    has_deferred = true;
                } else if let Some(delivery) = self.grant(side, offset, visibility_ms) {
                    delivered.push(delivery);
                } else {
                    assert!(self.settings.rules.policy.runs, "the record is reserved");
                }
            }

            if !delivered.is_empty() || !(has_deferred || has_indexed) {
                return Ok(delivered);
            } else if !has_indexed
                && let Some(first) = self.at(side).table.leases.first_undelivered(hwm)
            {
                self.schedule_from(side, first);
            }
        }

        broken(Check::J3, "the search for a record does not end".into()).map(|()| delivered)
    }

    fn index_keys(&mut self, side: Side, max: usize) -> bool {
        if side == Side::Owner && self.index_adopted_keys(max) {
            return true;
        }

        let Owner { copy, table, .. } = self.at(side);
        let hwm = copy.hwm;
        let policy = table.leases.policy();
        let Some(first) = table.leases.next_key_index_offset(Offset(hwm), max) else {
            return false;
        };
        if self.is_off(Mutation::IndexStopsAtWaitingKey) && self.ahead_of(first).count() > 0 {
            return false;
        }
        let runs = policy.runs && !self.is_off(Mutation::FollowersStartAnew);
        for offset in (first.0..hwm).take(max).map(Offset) {
            let record = self.at(side).record(offset);
            let key = self.key(record);
            let leases = &mut self.at(side).table.leases;
            leases.set_policy(DeliveryPolicy { runs, ..policy });
            crate::delivery::index_key(leases, offset, Some(KeyHash([key, 0])));
            leases.set_policy(policy);
        }
        true
    }

    /// The first half of a delivery: takes the records that are then read.
    pub(crate) fn reserve(&mut self, side: Side, max: usize) -> Vec<Offset> {
        let clock = self.clock(side);
        let off = self.settings.rules.off;
        let ignores_keys = std::mem::take(&mut self.ignores_keys);
        let Owner { copy, table, .. } = self.at(side);
        if off != Some(Mutation::TableIgnoresClock) {
            table.set_clock(clock);
        }
        let is_hasty =
            off == Some(Mutation::FreshBeforeHandover) && table.pending_handover.is_some();
        let fresh_end = Offset(if ignores_keys { 0 } else { copy.hwm });
        let request = ReserveRequest::new(clock.mono, fresh_end, max);
        let runs = match ignores_keys || is_hasty {
            true => table.leases.without_order(|leases| leases.reserve(request)),
            false => table.leases.reserve(ReserveRequest {
                purpose: Purpose::SameKeyBatches,
                ..request
            }),
        };
        let offsets = runs.iter().flat_map(|run| run.from.0..run.to.0);
        offsets.map(Offset).collect()
    }

    fn defer(&mut self, side: Side, offset: Offset) -> bool {
        let record = self.at(side).record(offset);
        let Some(at) = self.due_time(record) else {
            return false;
        };
        let clock = self.clock(side);
        let off = self.settings.rules.off;
        let leases = &mut self.at(side).table.leases;
        if off == Some(Mutation::NotDueWaitsAsRetry) && at > clock.wall {
            leases.release_reservation(offset, clock.mono.plus_ms(at.0 - clock.wall.0));
            return true;
        }
        off != Some(Mutation::DueOnlyInTable) && leases.defer_if_not_due(offset, at, clock)
    }

    /// The second half of a delivery: leases a record for so many ms, if it is still reserved.
    pub(crate) fn grant(&mut self, side: Side, offset: Offset, for_ms: u64) -> Option<Delivered> {
        let now = self.mono(side);
        let owner = self.at(side);
        let grant = owner.table.leases.grant(offset, now, for_ms)?;
        Some((offset, owner.record(offset), grant))
    }

    /// Settles a lease at the owner, and returns whether it was valid.
    pub(crate) fn settle(&mut self, offset: Offset, nonce: Nonce, how: Settle) -> bool {
        let now = self.mono(Side::Owner);
        self.owner.table.settle(offset, nonce, how, now) == Some(true)
    }
}
