//! Ids that count until their jobs are done, and cancels, over the real tables of ids and leases.
//! It checks J10.
//!
//! Invariants: it follows `node/shard/src/partition/dedup/until_done.rs` and `produce/relay.rs`;
//! the checks never look at the table of ids.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::{Record, Segments};
use crate::mutation::Mutation;
use crate::partition::{End, Event, Owner, Partition, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::dedup::{DedupTable, TimestampedIdHash};
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{DeliveryPolicy, Settle};
use std::collections::BTreeSet;

/// A record is its id times this, plus the number of its produce.
const ID: Record = 100;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "until done",
    models: &[
        ("restarts", &[(Produces, 3), (Consumes, 1), (Cancels, 2), (Restarts, 1)], explore),
        ("reopenings", &[(Produces, 3), (Consumes, 1), (Cancels, 1), (Reopenings, 1)], explore),
        ("moves", &[(Produces, 2), (Consumes, 2), (Cancels, 1), (Freezes, 1), (Restarts, 1)], explore),
        ("promotions", &[(Produces, 2), (Consumes, 1), (Cancels, 1), (Follows, 1), (Promotions, 1), (Failures, 1)], explore),
        ("exhausted jobs", &[(Produces, 3), (Verdicts, 2), (Cancels, 1), (Restarts, 1)], explore),
        ("relays", &[(Produces, 1), (FailedWrites, 1), (Consumes, 2), (Cancels, 1)], explore),
    ],
    rules: &[
        (Mutation::IdsMissKeptRecords, "restarts", Check::J10, "unfinished"),
        (Mutation::CancelBeforeIdsAreRead, "restarts", Check::J10, "a cancel leaves"),
        (Mutation::CancelNotSaved, "restarts", Check::J10, "after its cancel"),
        (Mutation::UncertainRepeatDropped, "moves", Check::J10, "is dropped"),
        (Mutation::CutOffOwnerCancels, "promotions", Check::J10, "after its cancel"),
        (Mutation::IdsMissShownRecords, "promotions", Check::J10, "a cancel leaves"),
        (Mutation::ExhaustedJobKeepsId, "exhausted jobs", Check::J10, "is dropped"),
        (Mutation::UnknownRelayTakesWal, "relays", Check::J10, "stored twice"),
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let mut first = Model::default();
    first.partition.settings.rules.off = off;
    first.partition.settings.former_serves = true;
    let policy = &mut first.partition.settings.rules.policy;
    policy.max_deliveries = Some(u32::MAX);
    first.partition.owner.table.leases.set_policy(*policy);
    first.table = Some(DedupTable::new(WallMs(0)));
    search(&[first], bounds)
}

fn fingerprint(id: u32) -> TimestampedIdHash {
    TimestampedIdHash {
        fingerprint: [id.into(), 0],
        accepted: WallMs(1),
    }
}

fn read_ids(owner: &Owner, from: u64) -> DedupTable {
    let mut table = DedupTable::new(WallMs(0));
    for (offset, record) in (from..).zip(owner.copy.shown_from(from)) {
        table.insert_from_log_if_unfinished(
            fingerprint(record / ID),
            Offset(offset),
            &owner.table.leases,
        );
    }
    table
}

fn unfinished(owner: &Owner, id: u32) -> impl Iterator<Item = Record> {
    let all = (0..).zip(owner.copy.shown_from(0));
    all.filter_map(move |(at, record)| (record / ID == id && !owner.is_done(at)).then_some(record))
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// A record with this id goes to the owner, or else into a WAL.
    Produce(u32),
    /// The same, and the relaying node gets no answer.
    RelayUnheard,
    /// The WAL sends its first record.
    Dispatch,
    /// The owner has read the ids from its log.
    ReadIds,
    /// A worker takes a record and acks it.
    Work(Side),
    /// A worker takes a record and rejects it. The dead-letter topic is missing, so the record
    /// stays.
    Reject,
    Cancel(Side, u32),
    /// A copy is promoted whose last record is hidden.
    PromoteFenced,
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    /// `None` while it is being read.
    table: Option<DedupTable>,
    produced: u32,
    wal: Vec<Record>,
    /// The former owner has lost its partition to a promotion.
    is_cut_off: bool,
    /// What workers have acked or rejected, and no failure has brought back.
    ended: BTreeSet<Record>,
    /// What workers have ever rejected.
    rejected: BTreeSet<Record>,
    /// What producers were told is cancelled.
    cancelled: BTreeSet<Record>,
}

impl Model {
    /// Returns whether the owner has stored or dropped the record.
    fn append(&mut self, record: Record) -> Result<bool, Violation> {
        let partition = &self.partition;
        let owner = &self.partition.owner;
        let Some(table) = self.table.as_mut().filter(|_| !partition.is_frozen) else {
            return Ok(false);
        };

        let mut leases = owner.table.leases.clone();
        if partition.is_off(Mutation::UncertainRepeatDropped) {
            leases.give_up_handover(partition.mono(Side::Owner));
        }
        if partition.is_off(Mutation::ExhaustedJobKeepsId) {
            leases.set_policy(DeliveryPolicy::default());
        }

        let id = Some(fingerprint(record / ID));
        let end = owner.copy.end();
        let Ok((slots, ticket)) =
            table.deduplicate_against_unfinished(&[id], Offset(end), &leases, true)
        else {
            return Ok(false);
        };
        table.finish_append(ticket, true);

        let runnable = unfinished(owner, record / ID).find(|other| !self.rejected.contains(other));
        if slots[0].is_duplicate {
            let first = owner.record(slots[0].offset);
            if first / ID != record / ID
                || self.ended.contains(&first)
                || self.cancelled.contains(&first)
            {
                broken(
                    Check::J10,
                    format!("record {record} is dropped for {first}"),
                )?;
            }
        } else if let Some(first) = runnable {
            broken(
                Check::J10,
                format!("record {record} is stored beside the unfinished {first}"),
            )?;
        } else {
            if owner.copy.hwm < end && !partition.is_off(Mutation::IdsMissShownRecords) {
                self.table = None;
            }
            self.partition.append(record);
        }

        Ok(true)
    }

    fn produce(&mut self, id: u32, is_sent_again: bool) -> Result<(), Violation> {
        self.produced += 1;
        let record = id * ID + self.produced;
        if !self.append(record)? || is_sent_again {
            self.wal.push(record);
        }
        Ok(())
    }

    fn work(&mut self, side: Side, how: Settle) -> Result<(), Violation> {
        for (offset, record, grant) in self.partition.deliver(side, 1, 1_000)? {
            if self.cancelled.contains(&record) {
                return broken(
                    Check::J10,
                    format!("record {record} is delivered after its cancel"),
                );
            }
            let now = self.partition.mono(side);
            self.partition
                .at(side)
                .table
                .settle(offset, grant.nonce, how, now);
            self.rejected
                .extend((how == Settle::Reject).then_some(record));
            self.ended.insert(record);
        }
        Ok(())
    }

    fn cancel(&mut self, side: Side, id: u32) -> Result<(), Violation> {
        let now = self.partition.mono(side);
        let owner = self.partition.at(side);
        let table = match (side, &mut self.table) {
            (Side::Owner, Some(table)) => table,
            (Side::Owner, None) => &mut DedupTable::new(WallMs(0)),
            (Side::Other, _) => &mut read_ids(owner, 0),
        };

        let hwm = Offset(owner.copy.hwm);
        let Some(ended) =
            table.cancel_by_dedup_id(fingerprint(id), hwm, &mut owner.table.leases, now)
        else {
            return Ok(());
        };

        if let Some(left) = unfinished(owner, id).next() {
            return broken(
                Check::J10,
                format!("a cancel leaves record {left} unfinished"),
            );
        }

        self.cancelled
            .extend(ended.iter().map(|job| owner.record(job.offset)));
        if !self.partition.is_off(Mutation::CancelNotSaved) {
            self.partition.save(side, usize::MAX);
        }
        Ok(())
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn allows(&self, event: Event) -> bool {
        event != Event::Restart(End::LostJournal)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        if matches!(
            event,
            Event::Restart(_) | Event::Reopen { .. } | Event::Flip | Event::Promote
        ) {
            self.table = None;
        }
        if matches!(event, Event::Restart(End::Crash) | Event::Promote) {
            self.ended.clear();
        }
        // A promotion may bring back what was cancelled before it, as it may with a purge.
        if event == Event::Promote {
            self.cancelled.clear();
            self.is_cut_off = true;
        }
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let partition = &self.partition;
        let has_ids = self.table.is_some();

        offers.add(Produces, [1, 2].map(Produce));
        offers.add(FailedWrites, [RelayUnheard]);
        offers.free(Dispatch, !self.wal.is_empty());
        offers.free(ReadIds, !has_ids);
        offers.add(Consumes, [Work(Side::Owner)]);
        offers.add(Verdicts, [Reject]);
        offers.add(
            Promotions,
            (partition.owner.copy.hwm > 0).then_some(PromoteFenced),
        );

        if partition.former.is_some() && !self.is_cut_off {
            offers.add(Consumes, [Work(Side::Other)]);
        }
        if !partition.is_frozen && (has_ids || partition.is_off(Mutation::CancelBeforeIdsAreRead)) {
            offers.add(Cancels, [1, 2].map(|id| Cancel(Side::Owner, id)));
        }
        if self.is_cut_off && partition.is_off(Mutation::CutOffOwnerCancels) {
            offers.add(Cancels, [Cancel(Side::Other, 1)]);
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce(id) => self.produce(id, false)?,
            Action::RelayUnheard => {
                self.produce(1, self.partition.is_off(Mutation::UnknownRelayTakesWal))?
            }
            Action::Dispatch => {
                if self.append(self.wal[0])? {
                    self.wal.remove(0);
                }
            }
            Action::ReadIds => {
                let owner = &self.partition.owner;
                let front = (0..owner.copy.hwm).rfind(|at| owner.is_done(*at));
                let from = front.filter(|_| self.partition.is_off(Mutation::IdsMissKeptRecords));
                self.table = Some(read_ids(owner, from.unwrap_or(0)));
            }
            Action::Work(side) => self.work(side, Settle::Ack)?,
            Action::Reject => self.work(Side::Owner, Settle::Reject)?,
            Action::Cancel(side, id) => self.cancel(side, id)?,
            Action::PromoteFenced => {
                let records: Vec<_> = self.partition.owner.copy.shown_from(0).collect();
                let end = records.len() as u64;
                let (_, copy) = self.partition.session();
                copy.segments = Segments(vec![(0, records)]);
                copy.hwm = end - 1;
                copy.fence = Some((end - 1, end));
                self.undergo(Event::Promote);
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let mut seen = BTreeSet::new();
        match self
            .partition
            .owner
            .copy
            .shown_from(0)
            .find(|record| !seen.insert(*record))
        {
            Some(record) => broken(
                Check::J10,
                format!("record {record} of one call is stored twice"),
            ),
            None => Ok(()),
        }
    }
}
