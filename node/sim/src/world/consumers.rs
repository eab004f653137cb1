//! Consumers: they take records under leases of the real table, and ack or give them back, late and
//! at the wrong node as well.
//!
//! Invariants: a record counts as consumed only when the table took its ack; leases
//! outlive the owner that gave them, as consumers do.

use super::{ConsumerLease, World};
use crate::check::Check;
use crate::disk::Record;
use crate::hash::Hash128;
use crate::limits::HELD_MAX;
use narad_core::ids::Offset;
use narad_core::leases::Settle;

/// How long a consumer has for a record, in ms: most stretches of time are longer.
const VISIBILITY_MS: u64 = 5_000;
/// How long every other record waits when it is given back, in ms.
const DELAY_MS: u64 = 7_000;

impl World {
    /// A number that is drawn at random, in reality. Only consumers could tell two of them apart.
    pub(super) fn draw(&mut self) -> u64 {
        if !self.setup.allow.consume {
            return 0;
        }
        let ghost = self.ghost();
        ghost.draws += 1;
        u64::try_from(Hash128::of(&ghost.draws) & u128::from(u64::MAX)).expect("masked")
    }

    /// Whether a consumer gets a record of `p` from `n`.
    pub fn deliverable(&self, n: usize, p: usize) -> bool {
        let part = &self.nodes[n].parts[p];
        let Some(source) = part.source.as_ref().filter(|s| s.side.may_consume()) else {
            return false;
        };
        let copy = part.copies.get(&source.side.partition_copy_id().epoch);
        let hwm = copy.map(|copy| Offset(copy.hwm));
        hwm.is_some_and(|hwm| crate::delivery::would_deliver(&source.table.leases, self.now, hwm))
            && self.held.len() < HELD_MAX
    }

    pub(crate) fn deliver(&mut self, n: usize, p: usize) {
        if !self.deliverable(n, p) {
            return;
        }

        let now = self.now;
        let part = self.part(n, p);
        let source = part.source.as_mut().expect("looked at above");
        let epoch = source.side.partition_copy_id().epoch;
        let copy = &part.copies[&epoch];
        let runs = source
            .table
            .leases
            .reserve_for_delivery(now, Offset(copy.hwm), 1, true);
        let Some(offset) = runs.first().map(|run| run.from) else {
            return;
        };

        let record = copy.segments.iter().find(|(at, _)| *at == offset.0);
        let grant = source.table.leases.grant(offset, now, VISIBILITY_MS);
        let Some(((_, record), grant)) = record.zip(grant) else {
            self.violate(Check::P4, format!("offset {offset} of p{p} is not there"));
            return;
        };
        if !self.ghost().nonces.insert(grant.nonce.0) {
            self.violate(
                Check::P4,
                format!("a lease's proof repeats at {offset} of p{p}"),
            );
        }

        let lease = self.ledger(p).granted(epoch, offset, record, grant);
        self.held.push(ConsumerLease { p, lease });
        self.audit(p);
    }

    /// The consumer that holds the lease acks it or gives it back at `n`, which may have never
    /// heard of it. It keeps a lease that `n` cannot judge now.
    pub(crate) fn settle_lease(&mut self, n: usize, at: usize, acks: bool) {
        let now = self.now;
        let ConsumerLease { p, lease } = self.held[at];
        let delay_ms = u64::from(lease.record % 2) * DELAY_MS;
        let how = if acks {
            Settle::Ack
        } else {
            Settle::Nack { delay_ms }
        };

        let part = self.part(n, p);
        let source = part.source.as_mut();
        let Some(source) = source.filter(|source| source.side.may_consume()) else {
            return;
        };
        let epoch = source.side.partition_copy_id().epoch;

        // A frozen source leaves leases beyond its log to the next owner.
        let is_beyond = |copy: &crate::disk::Copy| lease.offset.0 >= copy.hwm;
        if source.side.is_frozen() && part.copies.get(&epoch).is_some_and(is_beyond) {
            return;
        }

        let Some(is_valid) = source.table.settle(lease.offset, lease.nonce, how, now) else {
            return;
        };
        self.held.remove(at);
        if acks && is_valid {
            self.ghost().consumed.insert(lease.record);
        }

        if !is_valid && self.ghost.retained.contains(&lease.record) {
            return;
        }
        if let Err(violation) = self.ledger(p).settled(epoch, lease, how, is_valid, now) {
            self.violate(violation.check, violation.message);
        }
        self.audit(p);
    }

    /// Every record that an owner shows and no consumer has acked, and that the owner would not
    /// deliver however long one waits.
    pub(crate) fn undeliverable(&self, n: usize, p: usize) -> Option<Record> {
        let part = &self.nodes[n].parts[p];
        let source = part.source.as_ref()?;
        let copy = part.copies.get(&source.side.partition_copy_id().epoch)?;
        let mut leases = source.table.leases.clone();
        let later = self.now.plus_ms(2 * VISIBILITY_MS);

        // A suspected poison record comes in a response of its own.
        let mut runs = Vec::new();
        loop {
            let response = leases.reserve_for_delivery(later, Offset(copy.hwm), usize::MAX, true);
            if response.is_empty() {
                break;
            }
            runs.extend(response);
        }

        let mut shown = copy.segments.iter().filter(|(at, _)| *at < copy.hwm);
        let stuck = shown.find(|(at, record)| {
            let taken = runs.iter().any(|run| run.from.0 <= *at && *at < run.to.0);
            !taken && !self.ghost.consumed.contains(record) && !self.ghost.retained.contains(record)
        });
        stuck.map(|(_, record)| record)
    }
}
