//! The store times of segments, and the choice of segments that expire.
//!
//! Appends do not stamp segments. A segment that has grown counts as stored at the next retention
//! pass, which runs only while the clock is trusted.
//!
//! Invariants: a segment never counts as older than it is, whatever times its producers gave.

use super::{Segment, State, Store};
use crate::format::list::SegmentList;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::SegmentId;
use narad_core::retention::SizeLimit;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The store time of a segment that has grown since the last pass: later than any real time.
pub(crate) const JUST_STORED: WallMs = WallMs(u64::MAX);

/// For each segment, an end offset and the time by which all records below it were stored.
pub(crate) type StoreTimes = BTreeMap<SegmentId, (Offset, WallMs)>;

/// The store times in a list. Entries of old releases have none and use the file's modification
/// time in `written`.
pub(super) fn listed(
    list: Option<&SegmentList>,
    written: &BTreeMap<SegmentId, WallMs>,
) -> StoreTimes {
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

    /// The time from which a segment's age counts. Its records get the whole retention after they
    /// are due.
    pub(crate) fn aged_from(&self, segment: &Segment) -> WallMs {
        self.stored_at(segment).max(segment.totals.last_due)
    }

    /// The leading segments below `floor` that were stored and due before `min`, or that a
    /// [`SizeLimit`] of `max_bytes` deletes. The active segment expires only by age.
    pub(crate) fn expiring(
        &self,
        min: Option<WallMs>,
        max_bytes: Option<u64>,
        floor: Offset,
    ) -> &[Segment] {
        let mut total: u64 = self.segments.iter().map(|s| s.totals.len).sum();
        let sealed = self.sealed().len();
        let expired = self.segments.iter().enumerate().take_while(|(i, segment)| {
            let old = min.is_some_and(|min| self.aged_from(segment) < min);
            let is_done = segment.totals.end <= self.meta.frontier() || segment.totals.records == 0;
            let deletes = |max| SizeLimit(max).deletes(total, segment.totals.len, is_done);
            let large = *i < sealed && max_bytes.is_some_and(deletes);
            total -= segment.totals.len;
            segment.totals.end <= floor && (old || large)
        });
        &self.segments[..expired.count()]
    }
}

impl Store {
    /// Records that all current records were stored by `now`.
    pub(crate) fn stamp(self: &Rc<Self>, now: WallMs) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let sealed = state.sealed().len();
        let mut relist = false;
        for (i, segment) in state.segments.iter().enumerate() {
            // A time in the future is `JUST_STORED`, or came from a clock that was ahead.
            if state.stored_at(segment) > now {
                state.stored.insert(segment.id, (segment.totals.end, now));
                relist |= i < sealed;
            }
        }
        let open = state.closed.is_none();
        drop(guard);
        if relist && open {
            self.schedule_list_write();
        }
    }
}
