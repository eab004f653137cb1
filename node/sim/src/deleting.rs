//! Deleting what is acked, in every order: one partition whose owner learns of children and settings late, or only by
//! a barrier. Each record has a segment of its own.
//!
//! What this file keeps true: it follows `node/src/shard/upkeep/trim.rs`; the owner goes by the metadata that it has
//! applied, and the checks go by what is committed.

use crate::check::{Check, Violation, broken};
use crate::delivery::{Table, both_clocks};
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use crate::search::{Bounded, Found, search};
use narad_core::fanout::{self, Cursor};
use narad_core::ids::{AttachEpoch, MonoMs, Offset, PartitionIndex, TopicId};
use narad_core::leases::{Handover, Run, Settle};
use narad_core::meta::Child;
use narad_core::retention::deletable_end;
use std::collections::BTreeSet;
use std::sync::Arc;

const NOW: MonoMs = MonoMs(1_000_000);

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// A record is appended.
    Appends,
    /// A consumer gets a record, and acks it or keeps it.
    Deliveries,
    /// The owner purges its log.
    Purges,
    /// A child is attached at the log's end. The metadata has that offset only if the owner has answered.
    Attaches,
    /// `delete_acked` is switched.
    DeleteSwitches,
    /// `feed_only` is switched.
    FeedSwitches,
    /// The owner reads its high-watermark, passes a barrier, and lets go what it may.
    Looks,
    /// It starts again from what it saved when it last purged or deleted.
    Crashes,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Bound` describes the others")]
pub enum Step {
    Append,
    Deliver {
        acks: bool,
    },
    Purge,
    Attach {
        is_answered: bool,
    },
    SwitchDeleteAcked,
    SwitchFeedOnly,
    /// The owner applies the latest metadata.
    Learn,
    /// The child with this index gets its next record.
    Feed(usize),
    Look,
    Barrier,
    LetGo,
    Crash,
}

/// A model's name and bounds.
pub type Setup = (&'static str, &'static [(Bound, u8)]);

/// The models of the suite.
#[rustfmt::skip]
pub const MODELS: &[Setup] = {
    use Bound::*;
    &[
        ("children", &[(Appends, 2), (Purges, 1), (Attaches, 2), (Looks, 1)]),
        ("delete_acked", &[(Appends, 2), (Deliveries, 2), (DeleteSwitches, 2), (Looks, 2)]),
        ("feed_only", &[(Appends, 2), (Attaches, 1), (FeedSwitches, 2), (Looks, 2)]),
        ("crashes", &[(Appends, 2), (Deliveries, 2), (Purges, 1), (Attaches, 1), (Looks, 1), (Crashes, 1)]),
    ]
};

#[derive(Clone, Default, Hash)]
struct Topic {
    delete_acked: bool,
    feed_only: bool,
    children: Vec<Arc<Child>>,
}

impl Topic {
    fn only_feeds(&self) -> bool {
        self.feed_only && !self.children.is_empty()
    }
}

#[derive(Clone, Hash)]
struct Model {
    off: Option<Mutation>,
    committed: Topic,
    applied: Topic,
    copy: Copy,
    table: Table,
    cursors: Vec<Cursor>,
    /// The high-watermark of a look, and whether its barrier is passed.
    look: Option<(u64, bool)>,
    /// For each child, where it begins, and the first record that it lacks.
    owed: Vec<(u64, u64)>,
    /// By a consumer or a purge, or because the children had them when the topic only fed those.
    acked: BTreeSet<u64>,
    /// The ends of the records that have been in the log under each of the two settings.
    under_delete_acked: u64,
    under_feed_only: u64,
}

fn open(copy: &mut Copy, drawn: u64) -> Table {
    Table::open(
        copy,
        (&Handover::Nothing, None),
        drawn,
        both_clocks(NOW),
        None,
    )
}

impl Model {
    fn new(feed_only: bool, off: Option<Mutation>) -> Self {
        let mut copy = Copy::default();
        let topic = Topic {
            delete_acked: true,
            feed_only,
            children: Vec::new(),
        };
        Self {
            off,
            committed: topic.clone(),
            applied: topic,
            table: open(&mut copy, 0),
            copy,
            cursors: Vec::new(),
            look: None,
            owed: Vec::new(),
            acked: BTreeSet::new(),
            under_delete_acked: 0,
            under_feed_only: 0,
        }
    }

    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    fn deliver(&mut self, acks: bool) {
        let leases = &mut self.table.leases;
        let offset = leases.take(NOW, Offset(self.copy.hwm), 1, true)[0].from;
        let grant = leases.grant(offset, NOW, 1_000).expect("it is reserved");
        if acks && leases.settle(offset, grant.nonce, Settle::Ack, NOW).is_ok() {
            self.acked.insert(offset.0);
        }
    }

    fn attach(&mut self, is_answered: bool) {
        let (id, hwm) = (self.owed.len() as u64 + 1, self.copy.hwm);
        self.owed.push((hwm, hwm));
        self.committed.children.push(Arc::new(Child {
            topic: TopicId(id),
            epoch: AttachEpoch(id),
            begins: vec![is_answered.then_some(Offset(hwm))],
            ..Child::default()
        }));
    }

    fn learn(&mut self) {
        self.applied = self.committed.clone();
        let (children, hwm) = (&self.applied.children, Offset(self.copy.hwm));
        self.cursors = fanout::converge(&self.cursors, children, PartitionIndex(0), hwm);
    }

    /// A child without a cursor finds its beginning by the records' times.
    fn feed(&mut self, index: usize) {
        let (child, (begin, lacks)) = (&self.applied.children[index], &mut self.owed[index]);
        let Some(cursor) = self.cursors.iter_mut().find(|one| one.epoch == child.epoch) else {
            let cursor = Cursor::new(child.topic, child.epoch, Offset(*begin));
            return self.cursors.push(cursor);
        };
        cursor.next = cursor.next.max(Offset(self.copy.start));
        if cursor.next.0 < self.copy.hwm {
            *lacks += u64::from(cursor.next.0 == *lacks);
            cursor.next = cursor.next.plus(1);
        }
    }

    fn save(&mut self) {
        self.table
            .save(&mut self.copy, usize::MAX, both_clocks(NOW));
        self.copy.cursors.clone_from(&self.cursors);
    }

    fn deletable_end(&self, acked_end: Offset) -> Offset {
        match self.is_off(Mutation::DeletionIgnoresChildren) {
            true => acked_end,
            false => deletable_end(acked_end, &self.cursors, &self.applied.children),
        }
    }

    fn let_go(&mut self) {
        let (seen, _) = self.look.take().expect("the owner has looked");
        let hwm = Offset(match self.is_off(Mutation::EndReadAfterBarrier) {
            true => self.copy.hwm,
            false => seen,
        });
        if self.applied.only_feeds() {
            let end = self.deletable_end(hwm);
            self.table.leases.purge(end).expect("it does not move");
            let lacked = self.owed.iter().map(|(_, lacks)| *lacks);
            self.acked
                .extend(0..lacked.fold(self.under_feed_only, u64::min));
        }
        if self.applied.delete_acked {
            let end = self.deletable_end(match self.is_off(Mutation::DeletionIgnoresAcks) {
                true => hwm,
                false => self.table.leases.frontier().min(hwm),
            });
            if end.0 > self.copy.start {
                self.copy.segments.0.retain(|(base, _)| *base >= end.0);
                self.copy.start = end.0;
                self.save();
            }
        }
    }

    fn audit(&self) -> Result<(), Violation> {
        for offset in 0..self.copy.hwm {
            let (is_deleted, run) = (offset < self.copy.start, Run::of(Offset(offset)));
            let is_done = self.table.leases.unfinished(run, true, NOW).count() == 0;
            let what = if is_deleted && self.owed.iter().any(|(_, lacks)| *lacks <= offset) {
                "is deleted, and a child lacks it"
            } else if is_deleted && offset >= self.under_delete_acked {
                "is deleted, and the topic keeps its records"
            } else if (is_deleted || is_done) && !self.acked.contains(&offset) {
                "is gone without an ack"
            } else {
                continue;
            };
            return broken(Check::Deletion, format!("{offset} {what}"));
        }
        for (child, (_, lacks)) in self.applied.children.iter().zip(&self.owed) {
            if fanout::find(&self.cursors, child.epoch).is_some_and(|one| one.next.0 > *lacks) {
                return broken(Check::P10, format!("a cursor has passed {lacks}"));
            }
        }
        Ok(())
    }
}

impl Bounded for Model {
    type Step = Step;
    type Bound = Bound;

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![
            Append,
            Purge,
            SwitchDeleteAcked,
            SwitchFeedOnly,
            Learn,
            Crash,
        ];
        steps.extend([true, false].map(|is_answered| Attach { is_answered }));
        steps.extend((0..self.applied.children.len()).map(Feed));
        if self.table.leases.has_work(NOW, Offset(self.copy.hwm)) {
            steps.extend([true, false].map(|acks| Deliver { acks }));
        }
        steps.push(match self.look {
            None => Look,
            Some((_, false)) => Barrier,
            Some((_, true)) => LetGo,
        });
        steps
    }

    fn cost(step: Step) -> Option<Bound> {
        Some(match step {
            Step::Append => Bound::Appends,
            Step::Deliver { .. } => Bound::Deliveries,
            Step::Purge => Bound::Purges,
            Step::Attach { .. } => Bound::Attaches,
            Step::SwitchDeleteAcked => Bound::DeleteSwitches,
            Step::SwitchFeedOnly => Bound::FeedSwitches,
            Step::Look => Bound::Looks,
            Step::Crash => Bound::Crashes,
            Step::Learn | Step::Feed(_) | Step::Barrier | Step::LetGo => return None,
        })
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        let hwm = self.copy.hwm;
        match step {
            Step::Append => self.copy.append(hwm as Record, 1),
            Step::Deliver { acks } => self.deliver(acks),
            Step::Purge => {
                let purged = self.table.leases.purge(Offset(hwm));
                purged.expect("it does not move");
                self.acked.extend(0..hwm);
                self.save();
            }
            Step::Attach { is_answered } => self.attach(is_answered),
            Step::SwitchDeleteAcked => self.committed.delete_acked ^= true,
            Step::SwitchFeedOnly => self.committed.feed_only ^= true,
            Step::Learn => self.learn(),
            Step::Feed(index) => self.feed(index),
            Step::Look => self.look = Some((hwm, self.is_off(Mutation::DeletionWithoutBarrier))),
            Step::Barrier => {
                self.learn();
                self.look = self.look.map(|(hwm, _)| (hwm, true));
            }
            Step::LetGo => self.let_go(),
            Step::Crash => {
                self.table = open(&mut self.copy, self.table.opening + (1 << 32));
                (self.cursors, self.look) = (self.copy.cursors.clone(), None);
                self.learn();
            }
        }
        if self.committed.delete_acked {
            self.under_delete_acked = self.copy.hwm;
        }
        if self.committed.only_feeds() {
            self.under_feed_only = self.copy.hwm;
        }
        Ok(())
    }
}

/// Explores a model breadth first, from a topic with `delete_acked`, and with or without `feed_only`.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore((_, bounds): Setup, off: Option<Mutation>) -> Found<Step> {
    let firsts = [false, true].map(|feed_only| Model::new(feed_only, off));
    search(firsts, bounds, Model::audit)
}
