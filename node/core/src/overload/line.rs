//! The calls that wait for the disk. The next turn goes to the topic that has had the fewest bytes.
//!
//! A topic that begins to wait starts level with the one that was served last. So it goes ahead of
//! a flood, but cannot save up turns while it is quiet.

use crate::ids::TopicId;
use alloc::collections::{BTreeMap, BTreeSet};

/// Names a call in the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    topic: TopicId,
    number: u64,
}

#[derive(Debug)]
pub(super) struct Line<T> {
    /// Each call with its bytes.
    calls: BTreeMap<Place, (u64, T)>,
    bytes: u64,
    next_number: u64,
    /// By topic, since the line was last empty.
    served_bytes: BTreeMap<TopicId, u64>,
    /// The topics that have calls, by their served bytes.
    turns: BTreeSet<(u64, TopicId)>,
    level_bytes: u64,
}

impl<T> Line<T> {
    pub(super) const fn new() -> Self {
        Self {
            calls: BTreeMap::new(),
            bytes: 0,
            next_number: 0,
            served_bytes: BTreeMap::new(),
            turns: BTreeSet::new(),
            level_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn has_topic(&self, topic: TopicId) -> bool {
        self.first_of(topic).is_some()
    }

    fn first_of(&self, topic: TopicId) -> Option<Place> {
        let (place, _) = self.calls.range(Place { topic, number: 0 }..).next()?;
        (place.topic == topic).then_some(*place)
    }

    pub(super) fn push(&mut self, topic: TopicId, bytes: u64, call: T) -> Place {
        // This changes nothing for a topic that has calls, since none of those is below the level.
        let served_bytes = self.served_bytes.entry(topic).or_default();
        *served_bytes = self.level_bytes.max(*served_bytes);
        self.turns.insert((*served_bytes, topic));

        let number = self.next_number;
        let place = Place { topic, number };
        self.next_number += 1;
        self.bytes += bytes;
        self.calls.insert(place, (bytes, call));
        place
    }

    pub(super) fn peek(&self) -> Option<&T> {
        let (_, topic) = self.turns.first()?;
        Some(&self.calls[&self.first_of(*topic)?].1)
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let (level_bytes, topic) = self.turns.pop_first()?;
        let place = self.first_of(topic)?;

        let served_bytes = level_bytes + self.calls[&place].0;
        self.level_bytes = level_bytes;
        self.served_bytes.insert(topic, served_bytes);
        self.turns.insert((served_bytes, topic));

        self.remove(place)
    }

    pub(super) fn remove(&mut self, place: Place) -> Option<T> {
        let (bytes, call) = self.calls.remove(&place)?;
        self.bytes -= bytes;

        if !self.has_topic(place.topic) {
            self.turns
                .remove(&(self.served_bytes[&place.topic], place.topic));
        }
        if self.is_empty() {
            self.served_bytes.clear();
        }
        Some(call)
    }
}
