//! The calls that wait for the disk. The flow that has had the fewest bytes goes next.
//!
//! A flow that begins to wait starts level with the one that was served last. So it goes ahead of
//! a flood, but cannot save up credit while it is quiet.
//!
//! Within a flow the oldest call goes first, with one exception. Callers that name no timeout often
//! have one, and in a long line the oldest is the one about to hang up. Its records would be stored
//! and then sent again. So once such a caller has hung up, the newest goes first, unless the oldest
//! has waited for longer than that caller did.

use super::CallTimeout;
use crate::ids::{MonoMs, TopicId};
use alloc::collections::{BTreeMap, BTreeSet};

/// A call with a shorter timeout waits for about a second at most.
const SHORT_TIMEOUT_MS: u64 = 4_000;
/// It takes up to this long to notice that a caller has hung up.
const HANG_UP_NOTICED_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimeoutClass {
    Short,
    Long,
    Unlimited,
}

/// The calls to one topic that have similar timeouts. Behind more patient calls, a call would run
/// out of time before it is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow(TopicId, TimeoutClass);

impl Flow {
    /// The flow of a call.
    pub const fn new(topic: TopicId, timeout: CallTimeout) -> Self {
        let class = match timeout.ms() {
            Some(..=SHORT_TIMEOUT_MS) => TimeoutClass::Short,
            Some(_) => TimeoutClass::Long,
            None => TimeoutClass::Unlimited,
        };
        Self(topic, class)
    }
}

/// Names a call in the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    flow: Flow,
    number: u64,
}

#[derive(Debug)]
struct Entry<T> {
    bytes: u64,
    joined: MonoMs,
    call: T,
}

/// What is known of a flow since the line was last empty.
#[derive(Debug, Default)]
struct History {
    served_bytes: u64,
    waiting_bytes: u64,
    hung_up_after_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Line<T> {
    entries: BTreeMap<Place, Entry<T>>,
    bytes: u64,
    next_number: u64,
    histories: BTreeMap<Flow, History>,
    /// The flows that have calls, by their served bytes.
    waiting_flows: BTreeSet<(u64, Flow)>,
    level_bytes: u64,
    /// When the line was last empty; `None` while it is.
    occupied_since: Option<MonoMs>,
}

impl<T> Line<T> {
    pub(super) const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes: 0,
            next_number: 0,
            histories: BTreeMap::new(),
            waiting_flows: BTreeSet::new(),
            level_bytes: 0,
            occupied_since: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) const fn occupied_since(&self) -> Option<MonoMs> {
        self.occupied_since
    }

    /// The most bytes that leave the line until this flow's calls have, if no others come.
    pub(super) fn bytes_until_served(&self, flow: Flow) -> u64 {
        let history = self.histories.get(&flow);
        let own_bytes = history.map_or(0, |history| history.waiting_bytes);
        let flow_count = self.waiting_flows.len() as u64;
        own_bytes.saturating_mul(flow_count).min(self.bytes)
    }

    pub(super) fn has(&self, flow: Flow) -> bool {
        self.entries_of(flow).next().is_some()
    }

    fn entries_of(&self, flow: Flow) -> impl DoubleEndedIterator<Item = (&Place, &Entry<T>)> {
        let place = |number| Place { flow, number };
        self.entries.range(place(0)..=place(u64::MAX))
    }

    pub(super) fn push(&mut self, flow: Flow, bytes: u64, call: T, joined: MonoMs) -> Place {
        // This changes nothing for a flow that has calls, since none of those is below the level.
        let history = self.histories.entry(flow).or_default();
        history.served_bytes = self.level_bytes.max(history.served_bytes);
        history.waiting_bytes += bytes;
        self.waiting_flows.insert((history.served_bytes, flow));
        self.occupied_since.get_or_insert(joined);

        let number = self.next_number;
        let place = Place { flow, number };
        self.next_number += 1;
        self.bytes += bytes;
        self.entries.insert(
            place,
            Entry {
                bytes,
                joined,
                call,
            },
        );
        place
    }

    /// The call that goes next.
    pub(super) fn peek(&self, now: MonoMs) -> Option<(Place, &T)> {
        let (_, flow) = self.waiting_flows.first()?;
        let (mut place, mut entry) = self.entries_of(*flow).next()?;

        if let Some(hung_up_after_ms) = self.histories[flow].hung_up_after_ms
            && now.since(entry.joined) <= hung_up_after_ms + HANG_UP_NOTICED_MS
        {
            (place, entry) = self.entries_of(*flow).next_back()?;
        }
        Some((*place, &entry.call))
    }

    /// Takes out the call that [`Self::peek`] has named.
    pub(super) fn serve(&mut self, place: Place) -> Option<T> {
        let history = self.histories.get_mut(&place.flow)?;
        self.waiting_flows
            .remove(&(history.served_bytes, place.flow));

        self.level_bytes = history.served_bytes;
        history.served_bytes += self.entries[&place].bytes;
        self.waiting_flows
            .insert((history.served_bytes, place.flow));

        self.remove(place)
    }

    /// Takes out a call that has not been served.
    pub(super) fn leave(&mut self, place: Place, now: MonoMs) -> Option<T> {
        let waited_ms = now.since(self.entries.get(&place)?.joined);
        if place.flow.1 == TimeoutClass::Unlimited {
            self.histories.get_mut(&place.flow)?.hung_up_after_ms = Some(waited_ms);
        }
        self.remove(place)
    }

    fn remove(&mut self, place: Place) -> Option<T> {
        let entry = self.entries.remove(&place)?;
        self.bytes -= entry.bytes;
        self.histories.get_mut(&place.flow)?.waiting_bytes -= entry.bytes;

        if !self.has(place.flow) {
            self.waiting_flows
                .remove(&(self.histories[&place.flow].served_bytes, place.flow));
        }
        if self.is_empty() {
            self.histories.clear();
            self.occupied_since = None;
        }
        Some(entry.call)
    }
}
