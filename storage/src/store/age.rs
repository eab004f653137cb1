//! When segments were stored, and which of them retention takes.
//!
//! Appends read no clock. A segment that has grown counts as stored at the next look of retention, which comes only
//! while the clock is believed.
//!
//! What this file keeps true: a segment never counts as older than it is, whatever times its producers gave.

use super::state::{Segment, State, Store};
use crate::format::list::SegmentList;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::SegmentId;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The time of a segment that has grown since the last look: later than any.
pub(crate) const JUST_STORED: WallMs = WallMs(u64::MAX);

/// For each segment: up to which offset its records were stored by when.
pub(crate) type Stored = BTreeMap<SegmentId, (Offset, WallMs)>;

/// What a list says. Segments of releases that noted nothing go by when their files were last `written`.
pub(super) fn listed(list: Option<&SegmentList>, written: &BTreeMap<SegmentId, WallMs>) -> Stored {
    let entries = list.into_iter().flat_map(|list| &list.entries);
    let noted = entries.filter_map(|entry| {
        let time = if entry.stored.0 == 0 {
            *written.get(&entry.id)?
        } else {
            entry.stored
        };
        Some((entry.id, (entry.totals.end, time)))
    });
    noted.collect()
}

impl State {
    pub(crate) fn stored_at(&self, segment: &Segment) -> WallMs {
        match self.stored.get(&segment.id) {
            Some((end, time)) if *end == segment.totals.end => *time,
            _ => JUST_STORED,
        }
    }

    /// The segments from the front, up to `floor`, that were stored before `min` or make the log larger than `max_bytes`.
    /// The active one goes for its age only.
    pub(crate) fn expiring(
        &self,
        min: Option<WallMs>,
        max_bytes: Option<u64>,
        floor: Offset,
    ) -> &[Segment] {
        let mut total: u64 = self.segments.iter().map(|s| s.totals.len).sum();
        let sealed = self.segments.len() - usize::from(self.active);
        let going = self.segments.iter().enumerate().take_while(|(i, segment)| {
            let old = min.is_some_and(|min| self.stored_at(segment) < min);
            let large = *i < sealed && max_bytes.is_some_and(|max| total > max);
            total -= segment.totals.len;
            segment.totals.end <= floor && (old || large)
        });
        &self.segments[..going.count()]
    }
}

impl Store {
    /// Everything that is here was stored by `now`.
    pub(crate) fn stamp(self: &Rc<Self>, now: WallMs) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let sealed = state.segments.len() - usize::from(state.active);
        let mut relist = false;
        for (i, segment) in state.segments.iter().enumerate() {
            // A time that has not come yet is of a clock that was ahead.
            if state.stored_at(segment) > now {
                state.stored.insert(segment.id, (segment.totals.end, now));
                relist |= i < sealed;
            }
        }
        let open = state.closed.is_none();
        drop(guard);
        if relist && open {
            self.list_later();
        }
    }
}
