//! Compaction step by step, with a power cut, a lost journal, a failed read or a move between any
//! two steps.
//!
//! The model follows `node/shard/src/upkeep/compaction.rs` and `storage/src/store/compact.rs`. The
//! partition's own log keeps every record; `files` says which of them a disk would still have.
//! Barriers and children are in [`crate::deleting`].

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, START, Settings, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::compaction::{CompactionPlanner, PlanningContext, SegmentUsage};
use narad_core::ids::{Epoch, Offset, WallMs};
use narad_core::leases::{OffsetRange, Settle};
use narad_core::manifest::SegmentId;
use std::collections::{BTreeMap, BTreeSet};

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "compacting",
    models: &[
        ("power cuts", &[(Consumes, 2), (Trims, 2), (Restarts, 1), (FailedWrites, 1)], explore),
        ("moves", &[(Consumes, 2), (Trims, 2), (Moves, 1), (Failures, 1)], explore),
        ("keys", &[(Consumes, 2), (Trims, 2), (Restarts, 1), (FailedWrites, 1)], explore_ordered),
    ],
    rules: &[
        (Mutation::CompactionBeforeSave, "power cuts", Check::Deletion, "ack is not saved"),
        (Mutation::CompactionSkipsUnreadable, "power cuts", Check::Deletion, "without an ack"),
        (Mutation::CompactedNamedBeforeSync, "power cuts", Check::Deletion, "without an ack"),
        (Mutation::ReplacedDeletedBeforeRename, "power cuts", Check::Deletion, "in 0 segments"),
        (Mutation::RecoveryKeepsReplaced, "power cuts", Check::Deletion, "in 2 segments"),
        (Mutation::CompactionRaisesFrontier, "moves", Check::Deletion, "without an ack"),
        (Mutation::CopyWithoutCompacted, "moves", Check::Deletion, "in 0 segments"),
        (Mutation::CompactionLeavesOlderOfKey, "keys", Check::J6, "comes again"),
        (Mutation::CompactionReadsAcksAgain, "keys", Check::J6, "comes again"),
    ],
};

const RECORDS: u64 = 3;

/// Explores with the first or the second record due tomorrow.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    search(&[0, 1].map(|delayed| Model::new(delayed, &[], off)), bounds)
}

/// Explores an ordered topic, in which two records of one key follow the delayed record of another.
fn explore_ordered(bounds: Bounds, off: Option<Mutation>) -> Found {
    search(&[Model::new(0, &[0, 1, 1], off)], bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Deliver {
        acks: bool,
    },
    /// Notes the unfinished records from this segment up to that offset.
    Begin(SegmentId, Offset),
    /// The same for a plan in which each segment is a range of its own.
    BeginEach,
    FailRead,
    Continue,
    /// The deletion of one replaced file becomes durable.
    Delete(SegmentId),
}

#[derive(Clone, Copy, Hash, PartialEq)]
enum Step {
    SaveAcks,
    WriteAndSync,
    Rename,
}

#[derive(Clone, Hash)]
struct File {
    end: Offset,
    records: Vec<u64>,
    is_synced: bool,
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    files: BTreeMap<SegmentId, File>,
    /// The segment that is being written, and its next step.
    writing: Option<(SegmentId, File, Step)>,
    /// The segments that are written after it, the last one first.
    planned: Vec<(SegmentId, File)>,
    acked: BTreeSet<u64>,
    /// Saved acks may be unknown, after a lost journal or during a handover.
    may_lack_acks: bool,
}

impl Model {
    /// Three segments of one record each. A topic with `keys` is ordered.
    fn new(delayed: Record, keys: &'static [u64], off: Option<Mutation>) -> Self {
        let mut settings = Settings {
            due_times: vec![(delayed, WallMs(START.0 + 86_400_000))],
            keys,
            ..Settings::default()
        };
        settings.rules.off = off;
        settings.rules.policy.ordered = !keys.is_empty();

        let mut model = Self {
            partition: Partition::new(settings, 0),
            ..Self::default()
        };

        for offset in (0..RECORDS).map(Offset) {
            model.partition.append(offset.0 as u32);
            let base = offset;
            let epoch = Epoch(1);
            let file = File {
                end: offset.plus(1),
                records: vec![offset.0],
                is_synced: true,
            };
            model.files.insert(SegmentId { base, epoch }, file);
        }
        model
    }

    /// The segment that would replace a range now.
    fn compacted(&self, offsets: OffsetRange) -> Option<(SegmentId, File)> {
        let (first, _) = self.segments().find(|(id, _)| id.base == offsets.from)?;
        let kept = self.partition.owner.table.leases.unfinished_ranges(offsets);
        let kept = kept.flat_map(|run| run.from.0..run.to.0);
        let file = File {
            end: offsets.to,
            records: kept.filter(|at| !self.is_removed(*at)).collect(),
            is_synced: false,
        };
        Some((first.next_generation()?, file))
    }

    fn usage(&self, id: SegmentId, file: &File) -> SegmentUsage {
        let is_unfinished = |at: &&u64| !self.partition.owner.is_done(**at);
        SegmentUsage {
            id,
            end: file.end,
            bytes: file.records.len() as u64,
            records: file.records.len() as u64,
            unfinished: file.records.iter().filter(is_unfinished).count() as u64,
            stored: START,
        }
    }

    fn begin(&mut self, mut plan: Vec<OffsetRange>) {
        if self.partition.settings.rules.policy.ordered
            && !self.partition.is_off(Mutation::CompactionLeavesOlderOfKey)
        {
            let segments: Vec<_> = self
                .segments()
                .map(|(id, file)| self.usage(*id, file))
                .collect();
            let conditions = PlanningContext {
                is_short_of_space: true,
                ..PlanningContext::default()
            };
            plan = CompactionPlanner::default().in_key_order(&plan, &segments, conditions);
        }
        self.planned = plan
            .into_iter()
            .map_while(|offsets| self.compacted(offsets))
            .collect();
        self.planned.reverse();
        self.begin_next();
    }

    fn begin_next(&mut self) {
        let mut next = self.planned.pop();
        if self.partition.is_off(Mutation::CompactionReadsAcksAgain) {
            next = next.and_then(|(id, file)| {
                self.compacted(OffsetRange {
                    from: id.base,
                    to: file.end,
                })
            });
        }
        self.writing = next.map(|(id, file)| (id, file, Step::SaveAcks));
    }

    /// The files that a recovery uses.
    fn segments(&self) -> impl Iterator<Item = (&SegmentId, &File)> + Clone {
        let keeps_all = self.partition.is_off(Mutation::RecoveryKeepsReplaced);
        self.files
            .iter()
            .filter(move |(id, _)| keeps_all || !self.is_replaced(**id))
    }

    fn is_replaced(&self, id: SegmentId) -> bool {
        self.files
            .iter()
            .any(|(by, file)| by.replaces(file.end, id))
    }

    fn is_removed(&self, offset: u64) -> bool {
        self.segments()
            .all(|(_, file)| !file.records.contains(&offset))
    }

    fn deliver(&mut self, acks: bool) -> Result<(), Violation> {
        for (offset, record, grant) in self.partition.deliver(Side::Owner, 1, 1_000)? {
            if self.partition.due_time(record).is_some() {
                return broken(Check::J4, format!("{offset} comes before its time"));
            } else if self.is_removed(offset.0) {
                self.partition
                    .owner
                    .table
                    .leases
                    .mark_done(OffsetRange::single_offset(offset));
            } else if acks && self.partition.settle(offset, grant.nonce, Settle::Ack) {
                self.acked.insert(offset.0);
            }
        }
        Ok(())
    }

    fn continue_writing(&mut self) {
        let (id, mut file, step) = self.writing.take().expect("a compaction runs");
        match step {
            Step::SaveAcks => {
                if !self.partition.is_off(Mutation::CompactionBeforeSave) {
                    self.partition.save(Side::Owner, usize::MAX);
                }
                self.writing = Some((id, file, Step::WriteAndSync));
            }
            Step::WriteAndSync => {
                file.is_synced = !self.partition.is_off(Mutation::CompactedNamedBeforeSync);
                if self.partition.is_off(Mutation::ReplacedDeletedBeforeRename) {
                    self.files.retain(|old, _| !id.replaces(file.end, *old));
                }
                self.writing = Some((id, file, Step::Rename));
            }
            Step::Rename => {
                if self.partition.is_off(Mutation::CompactionRaisesFrontier) {
                    self.partition.owner.table.leases.mark_done_below(file.end);
                }
                self.files.insert(id, file);
                self.begin_next();
            }
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        self.writing = None;
        self.planned = Vec::new();
        self.may_lack_acks |= matches!(event, Event::Restart(End::LostJournal) | Event::Move);
        let omits = event == Event::Move && self.partition.is_off(Mutation::CopyWithoutCompacted);
        let found = self
            .segments()
            .filter(|(id, _)| !(omits && id.is_compacted()));
        self.files = found.map(|(id, file)| (*id, file.clone())).collect();
        for file in self.files.values_mut().filter(|file| !file.is_synced) {
            file.records.clear();
        }
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        if self.partition.has_work(Side::Owner) {
            offers.add(Consumes, [true, false].map(|acks| Action::Deliver { acks }));
        }
        self.files
            .keys()
            .for_each(|id| offers.free(Action::Delete(*id), self.is_replaced(*id)));

        if let Some((_, _, step)) = &self.writing {
            offers.free(Action::Continue, true);
            offers.add(
                FailedWrites,
                (*step == Step::WriteAndSync).then_some(Action::FailRead),
            );
        } else if self.partition.owner.table.pending_handover.is_none() {
            let is_ordered = self.partition.settings.rules.policy.ordered;
            offers.add(Trims, is_ordered.then_some(Action::BeginEach));
            for (first, _) in self.segments() {
                let lasts = self.segments().filter(|(last, _)| *last >= first);
                offers.add(
                    Trims,
                    lasts.map(|(_, last)| Action::Begin(*first, last.end)),
                );
            }
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Deliver { acks } => self.deliver(acks)?,
            Action::Begin(first, to) => self.begin(vec![OffsetRange {
                from: first.base,
                to,
            }]),
            Action::BeginEach => {
                let ranges = self
                    .segments()
                    .map(|(id, file)| self.usage(*id, file).offset_range());
                self.begin(ranges.collect());
            }
            Action::FailRead => match &mut self.writing {
                Some((_, file, _))
                    if self.partition.is_off(Mutation::CompactionSkipsUnreadable) =>
                {
                    file.records.pop();
                }
                _ => {
                    self.writing = None;
                    self.planned = Vec::new();
                }
            },
            Action::Continue => self.continue_writing(),
            Action::Delete(id) => {
                self.files.remove(&id);
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let comes_again =
            |offset| !self.is_removed(offset) && !self.partition.owner.is_done(offset);
        if self.partition.settings.rules.policy.ordered && comes_again(1) && self.is_removed(2) {
            return broken(
                Check::J6,
                "1 comes again, and 2 of its key is removed".into(),
            );
        }

        for offset in 0..RECORDS {
            let is_removed = self.is_removed(offset);
            let is_done = self.partition.owner.is_done(offset);
            let covering = self
                .segments()
                .filter(|(id, file)| (id.base.0..file.end.0).contains(&offset));
            let fault = match covering.count() {
                1 if (is_removed || is_done) && !self.acked.contains(&offset) => {
                    "is gone without an ack".into()
                }
                1 if is_removed && !is_done && !self.may_lack_acks => {
                    "is removed, and its ack is not saved".into()
                }
                1 => continue,
                count => format!("is in {count} segments"),
            };
            return broken(Check::Deletion, format!("{offset} {fault}"));
        }
        Ok(())
    }
}
