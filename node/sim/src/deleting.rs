//! Deleting what is acked, in every order: one partition whose owner learns of children and
//! settings late, or only by a barrier. Each record has a segment of its own.
//!
//! Invariants: it follows `node/shard/src/upkeep/trim.rs` and `compaction.rs`; the owner goes by
//! the metadata that it has applied, and the checks go by what is committed.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::fanout::{self, Cursor};
use narad_core::ids::{AttachEpoch, Offset, PartitionIndex, TopicId};
use narad_core::leases::Settle;
use narad_core::meta::AttachedChildTopic;
use narad_core::retention::deletable_end_offset;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "deleting",
    models: &[
        ("children", &[(Produces, 2), (Purges, 1), (Children, 2), (Trims, 1)], explore),
        ("delete_acked", &[(Produces, 2), (Consumes, 2), (DeleteSwitches, 2), (Trims, 2)], explore),
        ("feed_only", &[(Produces, 2), (Children, 1), (FeedSwitches, 2), (Trims, 2)], explore),
        ("crashes", &[(Produces, 2), (Consumes, 2), (Purges, 1), (Children, 1), (Trims, 1), (Restarts, 1)], explore),
    ],
    rules: &[
        (Mutation::DeletionWithoutBarrier, "children", Check::Deletion, "a child lacks"),
        (Mutation::DeletionWithoutBarrier, "delete_acked", Check::Deletion, "keeps its records"),
        (Mutation::DeletionWithoutBarrier, "feed_only", Check::Deletion, "without an ack"),
        (Mutation::EndReadAfterBarrier, "children", Check::Deletion, "a child lacks"),
        (Mutation::EndReadAfterBarrier, "delete_acked", Check::Deletion, "keeps its records"),
        (Mutation::EndReadAfterBarrier, "feed_only", Check::Deletion, "without an ack"),
        (Mutation::DeletionIgnoresChildren, "children", Check::Deletion, "a child lacks"),
        (Mutation::DeletionIgnoresAcks, "children", Check::Deletion, "without an ack"),
    ],
};

/// Explores from a topic with `delete_acked`, and with or without `feed_only`.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let firsts = [false, true].map(|feed_only| {
        let mut model = Model::default();
        model.partition.settings.rules.off = off;
        model.committed.delete_acked = true;
        model.committed.feed_only = feed_only;
        model.learn();
        model
    });
    search(&firsts, bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Append,
    Deliver {
        acks: bool,
    },
    Purge,
    /// The child begins at the log's end. The metadata has that offset only if the owner has
    /// answered.
    Attach {
        is_answered: bool,
    },
    SwitchDeleteAcked,
    SwitchFeedOnly,
    /// The owner applies the latest metadata.
    Learn,
    /// The child with this index gets its next record.
    Feed(usize),
    /// The owner reads its high-watermark. Then it passes a barrier, and lets go what it may.
    Look,
    Barrier,
    LetGo,
}

#[derive(Clone, Default, Hash)]
struct Topic {
    delete_acked: bool,
    feed_only: bool,
    children: Vec<Arc<AttachedChildTopic>>,
}

impl Topic {
    fn only_feeds(&self) -> bool {
        self.feed_only && !self.children.is_empty()
    }
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    committed: Topic,
    applied: Topic,
    cursors: Vec<Cursor>,
    /// The high-watermark of a look, and whether its barrier is passed.
    look: Option<(u64, bool)>,
    /// For each child, where it begins, and the first record that it lacks.
    owed: Vec<(u64, u64)>,
    /// By a consumer or a purge, or because the children had them when the topic only fed those.
    acked: BTreeSet<u64>,
    /// The records that compaction has removed from behind the frontier.
    compacted: BTreeSet<u64>,
    /// The ends of the records that have been in the log under each of the two settings.
    under_delete_acked: u64,
    under_feed_only: u64,
}

impl Model {
    fn hwm(&self) -> u64 {
        self.partition.owner.copy.hwm
    }

    fn purge(&mut self, end: Offset) {
        let purged = self.partition.owner.table.leases.purge(end);
        purged.expect("it does not move");
    }

    fn attach(&mut self, is_answered: bool) {
        let id = self.owed.len() as u64 + 1;
        let hwm = self.hwm();
        self.owed.push((hwm, hwm));
        self.committed.children.push(Arc::new(AttachedChildTopic {
            topic: TopicId(id),
            epoch: AttachEpoch(id),
            begins: vec![is_answered.then_some(Offset(hwm))],
            ..AttachedChildTopic::default()
        }));
    }

    fn learn(&mut self) {
        self.applied = self.committed.clone();
        let children = &self.applied.children;
        let hwm = Offset(self.hwm());
        self.cursors = fanout::reconcile_cursors(&self.cursors, children, PartitionIndex(0), hwm);
    }

    /// A child without a cursor finds its beginning by the records' times.
    fn feed(&mut self, index: usize) {
        let child = &self.applied.children[index];
        let (begin, lacks) = &mut self.owed[index];
        let Some(cursor) = self
            .cursors
            .iter_mut()
            .find(|cursor| cursor.epoch == child.epoch)
        else {
            let cursor = Cursor::new(child.topic, child.epoch, Offset(*begin));
            return self.cursors.push(cursor);
        };
        cursor.next = cursor.next.max(Offset(self.partition.owner.copy.start));
        if cursor.next.0 < self.partition.owner.copy.hwm {
            *lacks += u64::from(cursor.next.0 == *lacks);
            cursor.next = cursor.next.plus(1);
        }
    }

    fn save(&mut self) {
        self.partition.save(Side::Owner, usize::MAX);
        self.partition.owner.copy.cursors.clone_from(&self.cursors);
    }

    fn deletable_end(&self, acked_end: Offset) -> Offset {
        match self.partition.is_off(Mutation::DeletionIgnoresChildren) {
            true => acked_end,
            false => deletable_end_offset(acked_end, &self.cursors, &self.applied.children),
        }
    }

    fn let_go(&mut self) {
        let (seen, _) = self.look.take().expect("the owner has looked");
        let hwm = Offset(match self.partition.is_off(Mutation::EndReadAfterBarrier) {
            true => self.hwm(),
            false => seen,
        });

        if self.applied.only_feeds() {
            self.purge(self.deletable_end(hwm));
            let lacked = self.owed.iter().map(|(_, lacks)| *lacks);
            self.acked
                .extend(0..lacked.fold(self.under_feed_only, u64::min));
        }

        if self.applied.delete_acked {
            let end =
                self.deletable_end(match self.partition.is_off(Mutation::DeletionIgnoresAcks) {
                    true => hwm,
                    false => self.partition.owner.table.leases.ack_frontier().min(hwm),
                });
            if end.0 > self.partition.owner.copy.start {
                let copy = &mut self.partition.owner.copy;
                copy.segments.0.retain(|(base, _)| *base >= end.0);
                copy.start = end.0;
                self.save();
            }

            let behind =
                (end.0..self.deletable_end(hwm).0).filter(|at| self.partition.owner.is_done(*at));
            for offset in behind.collect::<Vec<_>>() {
                self.save();
                self.compacted.insert(offset);
            }
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    /// The owner starts again from what it saved when it last purged or deleted.
    fn allows(&self, event: Event) -> bool {
        event == Event::Restart(End::Crash)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        self.cursors = self.partition.owner.copy.cursors.clone();
        self.look = None;
        self.learn();
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        use Action::*;
        offers.add(Produces, [Append]);
        offers.add(Purges, [Purge]);
        offers.add(DeleteSwitches, [SwitchDeleteAcked]);
        offers.add(FeedSwitches, [SwitchFeedOnly]);
        offers.free(Learn, true);
        let both = [true, false];
        offers.add(Children, both.map(|is_answered| Attach { is_answered }));
        (0..self.applied.children.len()).for_each(|child| offers.free(Feed(child), true));
        if self.partition.has_work(Side::Owner) {
            offers.add(Consumes, both.map(|acks| Deliver { acks }));
        }
        match self.look {
            None => offers.add(Trims, [Look]),
            Some((_, has_passed)) => offers.free(if has_passed { LetGo } else { Barrier }, true),
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        let hwm = self.hwm();
        match action {
            Action::Append => self.partition.owner.copy.append(hwm as Record, 1),
            Action::Deliver { acks } => {
                let (offset, _, grant) = self.partition.deliver(Side::Owner, 1, 1_000)?[0];
                if acks && self.partition.settle(offset, grant.nonce, Settle::Ack) {
                    self.acked.insert(offset.0);
                }
            }
            Action::Purge => {
                self.purge(Offset(hwm));
                self.acked.extend(0..hwm);
                self.save();
            }
            Action::Attach { is_answered } => self.attach(is_answered),
            Action::SwitchDeleteAcked => self.committed.delete_acked ^= true,
            Action::SwitchFeedOnly => self.committed.feed_only ^= true,
            Action::Learn => self.learn(),
            Action::Feed(index) => self.feed(index),
            Action::Look => {
                self.look = Some((hwm, self.partition.is_off(Mutation::DeletionWithoutBarrier)))
            }
            Action::Barrier => {
                self.learn();
                self.look = self.look.map(|(hwm, _)| (hwm, true));
            }
            Action::LetGo => self.let_go(),
        }

        if self.committed.delete_acked {
            self.under_delete_acked = self.hwm();
        }
        if self.committed.only_feeds() {
            self.under_feed_only = self.hwm();
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for offset in 0..self.hwm() {
            let is_deleted =
                offset < self.partition.owner.copy.start || self.compacted.contains(&offset);
            let is_done = self.partition.owner.is_done(offset);
            let fault = if is_deleted && self.owed.iter().any(|(_, lacks)| *lacks <= offset) {
                "is deleted, and a child lacks it"
            } else if is_deleted && offset >= self.under_delete_acked {
                "is deleted, and the topic keeps its records"
            } else if (is_deleted || is_done) && !self.acked.contains(&offset) {
                "is gone without an ack"
            } else {
                continue;
            };
            return broken(Check::Deletion, format!("{offset} {fault}"));
        }

        for (child, (_, lacks)) in self.applied.children.iter().zip(&self.owed) {
            if fanout::find_child_cursor(&self.cursors, child.epoch)
                .is_some_and(|cursor| cursor.next.0 > *lacks)
            {
                return broken(Check::P10, format!("a cursor has passed {lacks}"));
            }
        }
        Ok(())
    }
}
