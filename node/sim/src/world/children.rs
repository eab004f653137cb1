//! The topic's children and the cursors that feed them.
//!
//! Attachments, cursors and origins are the real ones. A child's own partitions are only what they
//! have received: a cursor reaches them as a dispatcher does, and that is modelled with the parent.

use super::World;
use crate::action::How;
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::fanout::{self, Cursor, DelaySchedule, PartitionMapping};
use narad_core::ids::{
    Offset, PartitionIndex, RaftIndex, StreamId, TopicId, WalId, WalSeq, WallMs,
};
use narad_core::meta::{AttachedChildTopic, ChildAttachmentSpec, Command, MetaState, Reply, Topic};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The delay of each child.
pub(crate) const DELAYS_MS: [u64; 2] = [0, 2_000];
/// Records of a batch: enough for one to be split.
const BATCH: usize = 3;

/// A child under one attachment.
#[derive(Clone, Debug, Default, Hash)]
pub struct Sink {
    /// Records from this number on were produced after the attach.
    pub owed_from: Record,
    /// What it has.
    pub received: BTreeSet<Record>,
    /// Partitions beyond its first two.
    pub grown: u32,
    /// Highest sequence, by partition and origin.
    pub marks: BTreeMap<(PartitionIndex, WalId), WalSeq>,
}

const fn topic_of(c: usize) -> TopicId {
    TopicId(u64::MAX - c as u64)
}

/// Applies a command while its child is a topic.
pub(super) fn with_child(
    state: &mut MetaState,
    index: RaftIndex,
    id: TopicId,
    command: &Command,
) -> Reply {
    let first = state.topics.values().next();
    if let Some(parent) = first {
        let child = Topic {
            id,
            parent: Some(parent.name.clone()),
            children: Vec::new(),
            ..Topic::clone(parent)
        };
        state.topics.insert(id, Arc::new(child));
    }
    let reply = state.apply(index, command);
    state.topics.remove(&id);
    reply
}

impl World {
    /// An operator detaches child `c`, or attaches it at the tail or at the start.
    pub(crate) fn toggle_child(&mut self, c: usize, from_start: bool, how: How) {
        let Some(parent) = self.last().topics.values().next() else {
            return;
        };

        let child = topic_of(c);
        let tail = |p: usize| {
            let view = self.view(p)?;
            let n = self.index_of(&view.owner);
            let (_, copy) = self.serving(n, p).filter(|_| !self.nodes[n].cut)?;
            Some((self.view_of(n, p)?.epoch, Offset(copy.hwm)))
        };

        let asked =
            (0..self.keys.len()).filter(|p| !from_start && self.keys[*p].topic == parent.id);
        let command = match parent.children.iter().find(|known| known.topic == child) {
            Some(known) => Command::DetachChild {
                child,
                epoch: known.epoch,
            },
            None => Command::AttachChild {
                child,
                attachment: ChildAttachmentSpec {
                    parent: parent.id,
                    delay_ms: DELAYS_MS[c],
                    at: WallMs(self.now.0),
                    tails: asked.map(tail).collect(),
                },
            },
        };

        if how == How::Late {
            self.pool.push(command);
        } else {
            self.commit(&command);
        }
    }

    /// An attach was applied.
    pub(super) fn attached(&mut self, parent: TopicId) {
        let epoch = self
            .last()
            .child_topics(parent)
            .last()
            .expect("just attached")
            .epoch;
        let ghost = self.ghost();
        ghost.sinks.insert(
            epoch,
            Sink {
                owed_from: ghost.next_record,
                ..Sink::default()
            },
        );
    }

    /// The cursors in memory and the copy, where a partition is served.
    pub(crate) fn serving(&self, n: usize, p: usize) -> Option<(&[Cursor], &Copy)> {
        let part = &self.nodes[n].parts[p];
        let source = part.source.as_ref().filter(|source| !source.stopped)?;
        Some((
            &source.cursors,
            part.copies.get(&source.side.partition_copy_id().epoch)?,
        ))
    }

    fn stored_since(&self, copy: &Copy, time: WallMs) -> Offset {
        let older = copy.segments.iter().filter(|(at, record)| {
            *at < copy.hwm && self.stored.get(record).is_some_and(|stored| *stored < time)
        });
        // Times are kept by record, and a salvaged one is stored again: only the first run is old
        // for sure.
        Offset(
            copy.start
                + older
                    .zip(copy.start..)
                    .take_while(|((at, _), next)| at == next)
                    .count() as u64,
        )
    }

    /// Brings the cursors of an open copy to what its node has applied.
    pub(super) fn converge_cursors(&mut self, n: usize, p: usize) {
        let Some((old, copy)) = self.serving(n, p) else {
            return;
        };

        let key = self.keys[p];
        let hwm = Offset(copy.hwm);
        let children = self.state_of(n).state.child_topics(key.topic);
        let mut cursors = fanout::reconcile_cursors(old, children, key.partition, hwm);
        for child in children {
            if fanout::find_child_cursor(&cursors, child.epoch).is_none() {
                let from = if self.off(Mutation::SilentOwnerBeginsAtTail) {
                    hwm
                } else {
                    self.stored_since(copy, child.earliest_record_time())
                };
                cursors.push(Cursor::new(child.topic, child.epoch, from));
            }
        }

        if self.off(Mutation::BeginsWhenApplied) {
            for new in cursors
                .iter_mut()
                .filter(|cursor| !old.contains(cursor) && cursor.next > Offset(0))
            {
                new.next = hwm;
            }
        }

        self.part(n, p).source.as_mut().expect("served").cursors = cursors;
    }

    /// The cursor of child `c`, ready to send, and the records that are due.
    pub(crate) fn batch(
        &self,
        n: usize,
        p: usize,
        c: usize,
    ) -> Option<(Cursor, Vec<(u64, Record)>)> {
        let (cursors, copy) = self.serving(n, p)?;
        let hwm = Offset(copy.hwm);
        let mut cursor = *cursors
            .iter()
            .find(|cursor| cursor.child == topic_of(c) && cursor.next < hwm)?;
        if self.nodes[n].cut || !self.may_append(n, p) {
            return None;
        }

        let children = self.state_of(n).state.child_topics(self.keys[p].topic);
        let child = children.iter().find(|child| child.epoch == cursor.epoch)?;
        let drawn = if self.off(Mutation::OneStreamForEver) {
            1
        } else {
            self.view_of(n, p)?.epoch.0 << 16 | self.nodes[n].life
        };
        cursor.next = cursor.next.max(Offset(copy.start));
        let cursor = cursor.for_batch(StreamId(drawn as u32), hwm);

        let now = WallMs(self.now.0);
        let due = |(at, record): &(u64, Record)| {
            let stored = self
                .stored
                .get(record)
                .copied()
                .filter(|_| !self.off(Mutation::DelayFromAttach));
            DelaySchedule::default().record_due_time(child, Offset(*at), stored, hwm, now) <= now
        };

        let pending = copy
            .segments
            .iter()
            .filter(|(at, _)| (cursor.next.0..cursor.stream_end.0).contains(at));
        let records: Vec<_> = pending.take(BATCH).take_while(due).collect();
        (!records.is_empty()).then_some((cursor, records))
    }

    /// One batch. `Half`: the child's first partition does not answer. `Fail`: its owner is dead,
    /// and the second takes over.
    pub(crate) fn feed(&mut self, n: usize, p: usize, c: usize, how: How) {
        let Some((mut cursor, records)) = self.batch(n, p, c) else {
            return;
        };

        let spread = PartitionMapping {
            from: self.keys[p].partition,
            parent_partitions: self.setup.partitions,
            child_partitions: 2 + self.ghost.sinks[&cursor.epoch].grown,
        };

        for (at, record) in records.iter().copied() {
            let home = spread.child_partition(Offset(at), Some(&record.to_le_bytes()));
            let to = match (home.0, how) {
                (0, How::Half) => continue,
                (0, How::Fail) => PartitionIndex(1),
                _ => home,
            };
            let origin = match self.setup.mutation {
                Some(Mutation::OriginWithoutHome) => spread.dedup_sender_id(&cursor, to),
                Some(Mutation::OriginWithoutCount) => PartitionMapping {
                    child_partitions: 2,
                    ..spread
                }
                .dedup_sender_id(&cursor, home),
                _ => spread.dedup_sender_id(&cursor, home),
            };

            let sink = self.ghost().sinks.get_mut(&cursor.epoch).expect("attached");
            let mark = sink.marks.entry((to, origin)).or_default();
            let seq = fanout::dedup_sequence_for_offset(Offset(at));
            if is_new_wal_sequence(seq, *mark) {
                *mark = seq;
                let again = !sink.received.insert(record);
                self.check_arrival(record, DELAYS_MS[c], again);
            }
        }

        if matches!(how, How::Ok | How::Fail) || self.off(Mutation::CursorAheadOfChild) {
            cursor.next = cursor.next.plus(records.len() as u64);
        }
        let cursors = &mut self.part(n, p).source.as_mut().expect("served").cursors;
        *cursors
            .iter_mut()
            .find(|old| old.epoch == cursor.epoch)
            .expect("sent from") = cursor;
    }

    /// Whether retention may take the oldest segment while the disk has room.
    pub(super) fn may_expire(&self, n: usize, p: usize) -> bool {
        self.serving(n, p).is_some_and(|(cursors, copy)| {
            let held = fanout::first_offset_needed_by_children(
                cursors,
                self.state_of(n).state.child_topics(self.keys[p].topic),
            );
            self.off(Mutation::RetentionPassesCursors)
                || held.is_none_or(|from| copy.segments.0[1].0 <= from.0)
        })
    }

    /// The frontier of a copy for its salvage by `n`: below what a child lacks.
    pub(super) fn unacked_for_children(&self, n: usize, p: usize, copy: &Copy) -> Offset {
        let children = self
            .state_of(n)
            .state
            .child_topics(self.keys[p].topic)
            .iter()
            .filter(|_| !self.off(Mutation::SalvageSkipsAcked));
        let lacks = |child: &Arc<AttachedChildTopic>| {
            fanout::find_child_cursor(&copy.cursors, child.epoch).map_or_else(
                || self.stored_since(copy, child.earliest_record_time()),
                |cursor| cursor.next,
            )
        };
        children.map(lacks).fold(Offset(copy.frontier), Offset::min)
    }

    /// Whether every owner has sent all that it shows.
    pub(super) fn children_rest(&self) -> bool {
        let mut served = (0..self.keys.len())
            .filter_map(|p| self.serving(self.index_of(&self.view(p)?.owner), p));
        served.all(|(cursors, copy)| {
            cursors
                .iter()
                .all(|cursor| cursor.next.0.max(copy.start) >= copy.hwm)
        })
    }
}
