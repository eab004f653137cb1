//! Chooses which part of the WAL is read again, and for which queues.
//!
//! The records of an owner's partitions lie mixed in the WAL. If each queue were refilled by
//! itself, that part of the WAL would be read once for each partition. So an owner's queues form a
//! *group*, which is refilled from the position of its hindmost queue. Every queue that the read
//! reaches takes all of its records, and the next read waits until the group has room again. The
//! queues thus meet, and then pass through the WAL together.
//!
//! Groups take turns, so a slow owner delays no other. The queues with a backlog from an outage
//! form a group of their own, so they do not delay a burst of new records either.

use super::Tally;
use super::types::REFILL_WINDOW;
use crate::ids::{NodeId, PartitionKey, WalSeq};
use alloc::collections::{BTreeMap, BTreeSet};
use core::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct GroupId {
    /// `None` for deleted topics, whose records are read only to be discarded.
    pub(super) owner: Option<NodeId>,
    pub(super) has_backlog: bool,
}

/// A queue's part in its group.
#[derive(Clone, Debug, Hash)]
pub(super) struct Member {
    pub(super) group: GroupId,
    /// Where the queue's overflow begins, if it has any.
    pub(super) overflow_from: Option<WalSeq>,
    /// The queue's records that count against the group's window.
    pub(super) held: Tally,
}

#[derive(Clone, Debug, Default, Hash)]
struct Group {
    overflows: BTreeSet<(WalSeq, PartitionKey)>,
    held: Tally,
}

impl Group {
    const fn has_room(&self, is_dispatcher_full: bool) -> bool {
        self.held.records == 0 || (!is_dispatcher_full && self.held.is_below(REFILL_WINDOW))
    }
}

/// The queues that need a refill, or still hold records from one.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Refills {
    members: BTreeMap<PartitionKey, Member>,
    groups: BTreeMap<GroupId, Group>,
    pub(super) last_served: Option<GroupId>,
}

impl Refills {
    /// Adds a queue, after it was [removed](Self::remove).
    pub(super) fn add(&mut self, key: PartitionKey, member: Member) {
        let group = self.groups.entry(member.group.clone()).or_default();
        group.held.add(member.held);
        group
            .overflows
            .extend(member.overflow_from.map(|from| (from, key)));

        self.members.insert(key, member);
    }

    pub(super) fn remove(&mut self, key: PartitionKey) {
        let Some(member) = self.members.remove(&key) else {
            return;
        };

        let group = self.groups.get_mut(&member.group).expect("it was added");
        group.held.subtract(member.held);
        if let Some(from) = member.overflow_from {
            group.overflows.remove(&(from, key));
        }

        if group.overflows.is_empty() && group.held.records == 0 {
            self.groups.remove(&member.group);
        }
    }

    /// The group whose turn it is, and where its read begins.
    pub(super) fn next(&self, is_dispatcher_full: bool) -> Option<(&GroupId, WalSeq)> {
        self.groups
            .iter()
            .filter(|(_, group)| group.has_room(is_dispatcher_full))
            .filter_map(|(id, group)| Some((id, group.overflows.first()?.0)))
            .min_by_key(|(id, _)| Some(*id) <= self.last_served.as_ref())
    }

    /// The queues that can take their records from a read of these sequence numbers. A queue whose
    /// overflow begins before the read must take nothing, or it would leave out records.
    pub(super) fn takers(
        &self,
        read: &Range<WalSeq>,
        is_dispatcher_full: bool,
    ) -> impl Iterator<Item = PartitionKey> {
        self.groups
            .values()
            .filter(move |group| !read.is_empty() && group.has_room(is_dispatcher_full))
            .flat_map(|group| &group.overflows)
            .filter(|(from, _)| read.contains(from))
            .map(|(_, key)| *key)
    }
}
