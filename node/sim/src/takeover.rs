//! The dedup ids that a move's target prepares, with summaries that are missing, early or outdated.
//! It checks J5 and J10 at the new owner. `ordered.rs` does the same for keys.
//!
//! Invariants: it follows `node/shard/src/partition/dedup/loading.rs`; the checks judge each repeat
//! by the log alone, and never look at a table of ids.

use crate::bound::{Bound, Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::{Record, Segments};
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, Side, id_hash};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::dedup::{DedupRule, DedupTable, PreparedIds};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::leases::{OffsetRange, Settle};
use narad_core::meta::PurgedDedupRange;
use std::collections::BTreeSet;

/// A record is its id times this, plus the number of its produce.
const ID: Record = 100;
/// No id leaves its window here.
const WINDOW_MS: u64 = 60_000;

const MOVES: Bounds = &[
    (Produces, 3),
    (Consumes, 1),
    (Summaries, 2),
    (Follows, 1),
    (Freezes, 1),
];
const PROMOTIONS: Bounds = &[(Produces, 3), (Summaries, 2), (Promotions, 1)];
const SHORTER_LOGS: Bounds = &[(Produces, 3), (Summaries, 2), (Tears, 1), (Moves, 1)];
const PURGES: Bounds = &[(Produces, 3), (Summaries, 2), (Purges, 1), (Moves, 1)];

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "prepared ids",
    models: &[
        ("moves", MOVES, explore),
        ("promotions", PROMOTIONS, explore),
        ("shorter logs", SHORTER_LOGS, explore),
        ("purges", PURGES, explore),
    ],
    rules: &[
        (Mutation::SummariesOfHiddenCount, "promotions", Check::J5, "is dropped"),
        (Mutation::SummariesOutliveSession, "shorter logs", Check::J5, "is dropped"),
        (Mutation::PreparedIdsIgnoreRule, "purges", Check::J5, "is dropped"),
        (Mutation::UncoveredIdsNotRead, "moves", Check::J5, "is stored"),
        (Mutation::UncertainRepeatDropped, "moves", Check::J10, "is dropped"),
    ],
};

/// Explores with a window, and with ids that count until their jobs are done.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let first = |is_until_done| {
        let mut model = Model::default();
        let settings = &mut *model.partition.settings;
        settings.rules.off = off;
        settings.former_serves = true;
        settings.dedup_rule = Some(DedupRule {
            is_until_done,
            ..DedupRule::default()
        });
        model
    };
    search(&[false, true].map(first), bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// A record with this id goes to the owner.
    Produce(u32),
    /// A worker takes a record and acks it.
    Work(Side),
    /// A purge frees the ids of all records so far.
    ForgetIds,
    /// A copy is promoted whose last record is hidden.
    PromoteFenced,
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    /// `None` until a produce needs it.
    table: Option<DedupTable>,
    produced: u32,
    acked: BTreeSet<Record>,
    /// The former owner has lost its partition to a promotion.
    is_cut_off: bool,
}

impl Model {
    fn rule(&self) -> DedupRule {
        let rule = self.partition.settings.dedup_rule;
        rule.expect("the records have ids")
    }

    /// Completes the prepared ids, or an empty table, from the log.
    fn load(&mut self) -> DedupTable {
        let rule = self.rule();
        let ignores_rule = self.partition.is_off(Mutation::PreparedIdsIgnoreRule);
        let adopted = self.partition.adopted.take();
        let adopted = adopted.map(|adopted| adopted.ids.clone());
        let adopted = adopted.filter(|ids| ignores_rule || ids.is_valid_for(rule, WallMs(0)));
        let reads_nothing =
            adopted.is_some() && self.partition.is_off(Mutation::UncoveredIdsNotRead);

        let owner = &self.partition.owner;
        let leases = &owner.table.leases;
        let mut prepared = adopted.unwrap_or_else(|| PreparedIds::new(rule, WallMs(0)));
        while prepared.insert_pending(leases, 1) {}

        let visible = OffsetRange {
            from: Offset(0),
            to: Offset(if reads_nothing { 0 } else { owner.copy.hwm }),
        };
        let unread = prepared.uncovered_within(&[visible]);
        let mut table = prepared.into_table();

        for offset in unread.iter().flat_map(|run| run.from.0..run.to.0) {
            let offset = Offset(offset);
            let id = id_hash(owner.record(offset));
            if rule.is_until_done {
                table.insert_from_log_if_unfinished(id, offset, leases);
            } else if !rule.forgets(offset, id.accepted) {
                table.insert_from_log(id, offset);
            }
        }
        table
    }

    /// A visible record with the same id that is in force.
    fn original_of(&self, record: Record) -> Option<Record> {
        let rule = self.rule();
        let owner = &self.partition.owner;
        let is_in_force = |at| match rule.is_until_done {
            true => !owner.is_done(at),
            false => !rule.forgets(Offset(at), id_hash(record).accepted),
        };

        let mut visible = (0..).zip(owner.copy.shown_from(0));
        let found = visible.find(|(at, other)| other / ID == record / ID && is_in_force(*at));
        found.map(|(_, original)| original)
    }

    /// Whether the owner takes the record for a repeat; `None` if the record has to wait.
    fn judge(&mut self, record: Record) -> Option<bool> {
        let mut table = self.table.take().unwrap_or_else(|| self.load());
        let partition = &self.partition;
        let mut leases = partition.owner.table.leases.clone();
        if partition.is_off(Mutation::UncertainRepeatDropped) {
            leases.give_up_handover(partition.mono(Side::Owner));
        }

        let ids = [Some(id_hash(record))];
        let base = Offset(partition.owner.copy.end());
        let admitted = match self.rule().is_until_done {
            true => table.deduplicate_against_unfinished(&ids, base, &leases, true),
            false => table.deduplicate_batch(&ids, base, WINDOW_MS, true),
        };

        let is_repeat = admitted.ok().map(|(slots, ticket)| {
            table.finish_append(ticket, true);
            slots[0].is_duplicate
        });
        self.table = Some(table);
        is_repeat
    }

    fn produce(&mut self, id: u32) -> Result<(), Violation> {
        self.produced += 1;
        let record = id * ID + self.produced;
        let Some(is_repeat) = self.judge(record) else {
            return Ok(());
        };

        match (is_repeat, self.original_of(record)) {
            (true, None) => broken(Check::J5, format!("the new record {record} is dropped")),
            (false, Some(original)) => broken(
                Check::J5,
                format!("record {record} is stored beside {original}"),
            ),
            (true, Some(original))
                if self.rule().is_until_done && self.acked.contains(&original) =>
            {
                broken(
                    Check::J10,
                    format!("record {record} is dropped for {original}"),
                )
            }
            (true, Some(_)) => Ok(()),
            (false, None) => {
                // The append shows the hidden records, whose ids count from then on.
                let copy = &self.partition.owner.copy;
                self.table.take_if(|_| copy.hwm < copy.end());
                self.partition.append(record);
                Ok(())
            }
        }
    }

    fn work(&mut self, side: Side) -> Result<(), Violation> {
        let now = self.partition.mono(side);
        for (offset, record, grant) in self.partition.deliver(side, 1, 1_000)? {
            let table = &mut self.partition.at(side).table;
            table.settle(offset, grant.nonce, Settle::Ack, now);
            self.acked.insert(record);
        }
        Ok(())
    }

    fn forget_ids(&mut self) {
        let forgotten = Some(PurgedDedupRange {
            partition: PartitionIndex(0),
            epoch: self.partition.owner.epoch,
            end: Offset(self.partition.owner.copy.hwm),
            at: WallMs(1),
        });

        let rule = self.rule();
        self.partition.settings.dedup_rule = Some(DedupRule { forgotten, ..rule });
        self.table = None;
    }

    fn promote_fenced(&mut self) {
        let records = Vec::from_iter(self.partition.owner.copy.shown_from(0));
        let end = records.len() as u64;

        let (_, copy) = self.partition.session();
        copy.segments = Segments(vec![(0, records)]);
        copy.hwm = end - 1;
        copy.fence = Some((end - 1, end));
        self.undergo(Event::Promote);
    }
}

impl Feature for Model {
    type Action = Action;
    const UNCOUNTED: &[Bound] = &[Failures];

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);

        if matches!(
            event,
            Event::Restart(_) | Event::Move | Event::Flip | Event::Promote
        ) {
            self.table = None;
        }
        if matches!(
            event,
            Event::Restart(End::TornTail) | Event::GiveUp | Event::Promote
        ) {
            self.acked.clear();
            self.is_cut_off |= self.partition.former.is_some();
        }
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        let partition = &self.partition;
        let has_records = partition.owner.copy.hwm > 0;

        if !partition.is_frozen {
            offers.add(Produces, [1, 2].map(Produce));
        }
        offers.add(Consumes, [Work(Side::Owner)]);
        if partition.former.is_some() && !self.is_cut_off {
            offers.add(Consumes, [Work(Side::Other)]);
        }
        offers.add(Purges, (!self.rule().is_until_done).then_some(ForgetIds));
        offers.add(Promotions, has_records.then_some(PromoteFenced));
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce(id) => self.produce(id)?,
            Action::Work(side) => self.work(side)?,
            Action::ForgetIds => self.forget_ids(),
            Action::PromoteFenced => self.promote_fenced(),
        }
        Ok(())
    }

    /// Every produce is checked as it happens.
    fn audit(&self) -> Result<(), Violation> {
        Ok(())
    }
}
