//! J1 to J3: what consumers were told about the records of one partition, and what follows from it.
//!
//! Invariants: the ledger learns from grants, settlements and faults, never from a table. A record
//! is expected exactly as it was left, unless a fault may have lost its last change. Then it may
//! come again, early or with a lower count, until its next lease makes it exact again.

use super::{Check, Violation};
use crate::delivery::Table;
use crate::disk::{Copy, Record};
use narad_core::defaults::RESTORED_LEASE_GRACE_MS;
use narad_core::ids::{Epoch, MonoMs, Nonce, Offset};
use narad_core::leases::{GrantedLease, OffsetRange, Settle};
use std::collections::BTreeMap;

/// A lease that a consumer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The record's place.
    pub offset: Offset,
    /// The record.
    pub record: Record,
    /// The proof.
    pub nonce: Nonce,
    /// Which of the record's leases it is. Unlike the proof, no fault can repeat this.
    number: u32,
}

/// The state in which a record was left.
#[derive(Clone, Copy, Debug, Hash)]
struct Exact {
    /// Whose table changed it last.
    by: Epoch,
    /// A crash of this epoch's table may lose it.
    unsaved: Option<Epoch>,
    is_acked: bool,
    deliveries: u32,
    lease: Option<Lease>,
    not_before: MonoMs,
    not_after: MonoMs,
    /// Its lease was running when the owner stopped.
    is_owed_grace: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct History {
    grants: u32,
    was_acked: bool,
    /// No state that the record ever had keeps it back for longer.
    latest: MonoMs,
    exact: Option<Exact>,
}

/// See the file's description.
#[derive(Clone, Debug, Default, Hash)]
pub struct Ledger {
    records: BTreeMap<(Offset, Record), History>,
    /// The newest epoch whose owner does not wait for a handover.
    in_charge: Epoch,
    /// Owners before this epoch were passed over. They may go on serving, and promise only that
    /// there is no gap.
    first_bound: Epoch,
}

fn broken<T>(check: Check, key: (Offset, Record), fault: &str) -> Result<T, Violation> {
    let (offset, record) = key;
    let message = format!("record {record} at {offset} {fault}");
    Err(Violation { check, message })
}

impl Exact {
    /// The promise that keeps this state for the owner of `epoch`.
    fn promise(&self, epoch: Epoch) -> Check {
        if self.by == epoch {
            Check::J1
        } else {
            Check::J2
        }
    }
}

impl History {
    fn check_delivery(
        &self,
        key: (Offset, Record),
        epoch: Epoch,
        count: u32,
        now: MonoMs,
    ) -> Result<(), Violation> {
        let Some(exact) = self.exact else {
            return match count > self.grants + 1 {
                true => broken(Check::J1, key, "counts deliveries that it never had"),
                false => Ok(()),
            };
        };

        let fault = if exact.is_acked {
            "comes again after its ack"
        } else if now < exact.not_before && exact.lease.is_some() {
            "goes to a second consumer while its lease runs"
        } else if now < exact.not_before {
            "comes before its retry is due"
        } else if count != exact.deliveries + 1 {
            "has lost count of its deliveries"
        } else {
            return Ok(());
        };
        broken(exact.promise(epoch), key, fault)
    }

    fn check_verdict(&self, lease: Lease, epoch: Epoch, is_valid: bool) -> Result<(), Violation> {
        let key = (lease.offset, lease.record);
        match self
            .exact
            .map(|exact| (exact.promise(epoch), exact.lease == Some(lease)))
        {
            Some((check, false)) if is_valid => {
                broken(check, key, "is settled by a lease that has ended")
            }
            // An ack that one table has lost may have reached the next one.
            Some((check, true)) if !is_valid && !self.was_acked => {
                broken(check, key, "has a lease that is called stale")
            }
            _ => Ok(()),
        }
    }
}

impl Ledger {
    fn exacts(&mut self) -> impl Iterator<Item = &mut Exact> {
        self.records
            .values_mut()
            .filter_map(|history| history.exact.as_mut())
    }

    /// The owner of `epoch` has leased a record. [`Self::audit`] has judged that beforehand.
    pub fn granted(
        &mut self,
        epoch: Epoch,
        offset: Offset,
        record: Record,
        grant: GrantedLease,
    ) -> Lease {
        let history = self.records.entry((offset, record)).or_default();
        history.grants += 1;
        history.latest = history.latest.max(grant.until);

        let nonce = grant.nonce;
        let number = history.grants;
        let lease = Lease {
            offset,
            record,
            nonce,
            number,
        };

        if epoch >= self.first_bound {
            history.exact = Some(Exact {
                by: epoch,
                unsaved: Some(epoch),
                is_acked: false,
                deliveries: grant.deliveries,
                lease: Some(lease),
                not_before: grant.until,
                not_after: grant.until,
                is_owed_grace: false,
            });
        }

        lease
    }

    /// The owner of `epoch` has judged a lease.
    ///
    /// # Errors
    /// The verdict breaks a promise.
    pub fn settled(
        &mut self,
        epoch: Epoch,
        lease: Lease,
        how: Settle,
        is_valid: bool,
        now: MonoMs,
    ) -> Result<(), Violation> {
        let history = self
            .records
            .entry((lease.offset, lease.record))
            .or_default();
        let is_bound = epoch >= self.first_bound;
        if is_bound {
            history.check_verdict(lease, epoch, is_valid)?;
        }
        if !is_valid {
            return Ok(());
        }

        let (due, lease) = match how {
            Settle::Ack => (now, None),
            Settle::Nack { delay_ms } => (now.plus_ms(delay_ms), None),
            Settle::Extend { visibility_ms } => (now.plus_ms(visibility_ms), Some(lease)),
            Settle::AckInTime
            | Settle::Undeliver
            | Settle::Abandon
            | Settle::Postpone { .. }
            | Settle::Reject => {
                unreachable!("no simulated consumer does that")
            }
        };

        history.was_acked |= how == Settle::Ack;
        history.latest = history.latest.max(due);
        if let Some(exact) = history.exact.as_mut().filter(|_| is_bound) {
            exact.by = epoch;
            exact.unsaved = Some(epoch);
            exact.is_acked = how == Settle::Ack;
            exact.lease = lease;
            exact.not_before = due;
            exact.not_after = due;
        }

        Ok(())
    }

    /// The owner of `epoch` has saved all that it had to.
    pub fn saved(&mut self, epoch: Epoch) {
        for exact in self.exacts() {
            exact.unsaved.take_if(|by| *by == epoch);
        }
    }

    /// The table of `epoch` is gone, with what it had not saved.
    pub fn stopped(&mut self, epoch: Epoch, now: MonoMs) {
        let is_in_charge = self.in_charge == epoch;
        for history in self.records.values_mut() {
            history.exact.take_if(|exact| exact.unsaved == Some(epoch));
            if let Some(exact) = history.exact.as_mut().filter(|_| is_in_charge) {
                exact.is_owed_grace = exact.lease.is_some() && now < exact.not_before;
            }
        }
    }

    /// The log of `epoch` has lost its records from `end` on, and perhaps saved changes with them.
    /// Its table lives on.
    pub fn shortened(&mut self, epoch: Epoch, end: Offset) {
        for ((offset, _), history) in &mut self.records {
            history.exact.take_if(|_| *offset >= end);
        }
        for exact in self.exacts() {
            exact.unsaved = Some(epoch);
        }
    }

    /// The owner of `epoch` has opened its table.
    pub fn opened(&mut self, epoch: Epoch, table: &Table, now: MonoMs) {
        if table.pending_handover.is_some() {
            return;
        } else if epoch != self.in_charge {
            return self.lost(epoch, now);
        }
        let grace = now.plus_ms(RESTORED_LEASE_GRACE_MS);
        self.records
            .values_mut()
            .for_each(|history| history.latest = history.latest.max(grace));
        for exact in self.exacts().filter(|exact| exact.lease.is_some()) {
            exact.not_after = exact.not_after.max(grace);
            if std::mem::take(&mut exact.is_owed_grace) {
                exact.not_before = exact.not_before.max(grace);
            }
        }
    }

    /// The owner of `epoch` goes on from what it has: it is promoted, has given up, or has lost a
    /// part of its log.
    pub fn lost(&mut self, epoch: Epoch, now: MonoMs) {
        self.in_charge = self.in_charge.max(epoch);
        self.first_bound = self.in_charge;
        for history in self.records.values_mut() {
            history.exact = None;
            history.latest = history.latest.max(now.plus_ms(RESTORED_LEASE_GRACE_MS));
        }
    }

    /// The owner of `epoch` has had the last answer of its handover.
    pub fn handed_over(&mut self, epoch: Epoch) {
        self.in_charge = self.in_charge.max(epoch);
        for exact in self.exacts().filter(|exact| exact.by < epoch) {
            exact.unsaved = Some(epoch);
            exact.is_owed_grace = false;
        }
    }

    /// An answer was under way for so long. Times travel as time left, so they are later by as
    /// much.
    pub fn delayed(&mut self, age_ms: u64) {
        self.records
            .values_mut()
            .for_each(|history| history.latest = history.latest.plus_ms(age_ms));
        self.exacts()
            .for_each(|exact| exact.not_after = exact.not_after.plus_ms(age_ms));
    }

    fn history(&self, key: (Offset, Record)) -> History {
        self.records.get(&key).copied().unwrap_or_default()
    }

    /// Tries on copies of a table what consumers could do with it. Records for which `is_deleted`
    /// holds are nobody's.
    ///
    /// # Errors
    /// The first promise that they would see broken.
    pub fn audit(
        &self,
        epoch: Epoch,
        table: &Table,
        copy: &Copy,
        is_deleted: impl Fn(Record) -> bool,
        now: MonoMs,
    ) -> Result<(), Violation> {
        let from = Offset(0);
        let to = table.leases.ack_frontier();
        let done: Vec<OffsetRange> = table
            .leases
            .done_ranges()
            .chain([OffsetRange { from, to }])
            .collect();
        if done.iter().any(|run| run.to.0 > copy.hwm) {
            let message = format!("offsets beyond the high-watermark {} are done", copy.hwm);
            return Err(Violation {
                check: Check::J1,
                message,
            });
        }

        let mut open = Vec::new();
        for (at, record) in copy.segments.iter().filter(|(at, _)| *at < copy.hwm) {
            let key = (Offset(at), record);
            if !covers(&done, key.0) {
                open.push(key);
            } else if !self.history(key).was_acked && !is_deleted(record) {
                return broken(Check::J1, key, "is done, and nobody has acked it");
            }
        }

        if epoch < self.first_bound {
            return Ok(());
        }

        self.audit_deliveries(epoch, table, Offset(copy.hwm), open.clone(), now)?;
        for (key, history) in open.iter().map(|key| (*key, self.history(*key))) {
            if let Some(lease) = history.exact.and_then(|exact| exact.lease)
                && let Some(is_valid) = table.clone().settle(key.0, lease.nonce, Settle::Ack, now)
            {
                history.check_verdict(lease, epoch, is_valid)?;
            }
        }
        Ok(())
    }

    /// Takes all that is due, now and then at every time at which a record may or must become due.
    fn audit_deliveries(
        &self,
        epoch: Epoch,
        table: &Table,
        hwm: Offset,
        mut open: Vec<(Offset, Record)>,
        mut now: MonoMs,
    ) -> Result<(), Violation> {
        let due_by = |history: History| {
            history
                .exact
                .map_or(history.latest, |exact| exact.not_after)
        };
        let mut leases = table.leases.clone();

        while !open.is_empty() {
            let runs = leases.reserve_for_delivery(now, hwm, usize::MAX, true);
            let mut next = None;
            for (key, history) in open.iter().map(|key| (*key, self.history(*key))) {
                let is_fresh = |end| history.grants == 0 && key.0 >= end;
                let is_served = table
                    .pending_handover
                    .as_ref()
                    .is_none_or(|pending| is_fresh(pending.end));
                if covers(&runs, key.0) {
                    let grant = leases.grant(key.0, now, 1).expect("it is reserved");
                    history.check_delivery(key, epoch, grant.deliveries, now)?;
                    leases.mark_done(OffsetRange::single_offset(key.0));
                } else if !is_served || leases.is_closed() {
                    // Another table is responsible for it.
                } else if now < due_by(history) {
                    let early = history.exact.map(|exact| MonoMs(exact.not_before.0 - 1));
                    let at = early.filter(|at| *at > now).unwrap_or(due_by(history));
                    next = Some(next.map_or(at, |next: MonoMs| next.min(at)));
                } else if !runs.is_empty() {
                    // The bound of leases may be what keeps it back.
                    next = Some(now);
                } else if leases.backlog_breakdown(now, hwm).in_flight
                    < u64::from(leases.policy().max_leases)
                {
                    return broken(Check::J3, key, "is due, and is held back");
                }
            }

            open.retain(|key| !covers(&runs, key.0));
            let Some(next) = next else { break };
            now = next;
        }
        Ok(())
    }
}

fn covers(runs: &[OffsetRange], offset: Offset) -> bool {
    runs.iter().any(|run| run.from <= offset && offset < run.to)
}
