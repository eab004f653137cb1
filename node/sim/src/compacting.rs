//! Compaction step by step, with a power cut, a lost journal, a failed read or a move between any two steps.
//!
//! The model follows `node/src/shard/upkeep/compaction.rs` and `storage/src/store/compact.rs`. The partition's own log keeps
//! every record; `files` says which of them a disk would still have. Barriers and children are in [`crate::deleting`].

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, START, Settings, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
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
    ],
    rules: &[
        (Mutation::CompactionBeforeSave, "power cuts", Check::Deletion, "ack is not saved"),
        (Mutation::CompactionSkipsUnreadable, "power cuts", Check::Deletion, "without an ack"),
        (Mutation::CompactedNamedBeforeSync, "power cuts", Check::Deletion, "without an ack"),
        (Mutation::ReplacedDeletedBeforeRename, "power cuts", Check::Deletion, "in 0 segments"),
        (Mutation::RecoveryKeepsReplaced, "power cuts", Check::Deletion, "in 2 segments"),
        (Mutation::CompactionRaisesFrontier, "moves", Check::Deletion, "without an ack"),
        (Mutation::CopyWithoutCompacted, "moves", Check::Deletion, "in 0 segments"),
    ],
};

const RECORDS: u64 = 3;

/// Explores from three segments of one record each, of which the first or the second is due tomorrow.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let firsts = [0, 1].map(|delayed| {
        let mut settings = Settings::default();
        (settings.rules.off, settings.due_times) =
            (off, vec![(delayed, WallMs(START.0 + 86_400_000))]);
        let mut model = Model {
            partition: Partition::new(settings, 0),
            ..Model::default()
        };
        for offset in (0..RECORDS).map(Offset) {
            model.partition.append(offset.0 as u32);
            let file = File {
                end: offset.plus(1),
                records: vec![offset.0],
                is_synced: true,
            };
            model.files.insert(
                SegmentId {
                    base: offset,
                    epoch: Epoch(1),
                },
                file,
            );
        }
        model
    });
    search(&firsts, bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Deliver {
        acks: bool,
    },
    /// Notes the unfinished records from this segment up to that offset.
    Begin(SegmentId, Offset),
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
    acked: BTreeSet<u64>,
    /// Saved acks may be unknown, after a lost journal or during a handover.
    may_lack_acks: bool,
}

impl Model {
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
            }
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> &Partition {
        &self.partition
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        self.writing = None;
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
        } else if self.partition.owner.table.asking.is_none() {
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
            Action::Begin(first, end) => {
                let kept = self
                    .partition
                    .owner
                    .table
                    .leases
                    .unfinished_ranges(OffsetRange {
                        from: first.base,
                        to: end,
                    });
                let records = kept
                    .flat_map(|run| run.from.0..run.to.0)
                    .filter(|at| !self.is_removed(*at))
                    .collect();
                let file = File {
                    end,
                    records,
                    is_synced: false,
                };
                self.writing = first.next_generation().map(|id| (id, file, Step::SaveAcks));
            }
            Action::FailRead => match &mut self.writing {
                Some((_, file, _))
                    if self.partition.is_off(Mutation::CompactionSkipsUnreadable) =>
                {
                    file.records.pop();
                }
                _ => self.writing = None,
            },
            Action::Continue => self.continue_writing(),
            Action::Delete(id) => drop(self.files.remove(&id)),
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for offset in 0..RECORDS {
            let (is_removed, is_done) = (
                self.is_removed(offset),
                self.partition.owner.is_done(offset),
            );
            let covering = self
                .segments()
                .filter(|(id, file)| (id.base.0..file.end.0).contains(&offset));
            let what = match covering.count() {
                1 if (is_removed || is_done) && !self.acked.contains(&offset) => {
                    "is gone without an ack".into()
                }
                1 if is_removed && !is_done && !self.may_lack_acks => {
                    "is removed, and its ack is not saved".into()
                }
                1 => continue,
                count => format!("is in {count} segments"),
            };
            return broken(Check::Deletion, format!("{offset} {what}"));
        }
        Ok(())
    }
}
