//! Finds the records that a partition's log lacks between its recovered segments, and behind them.
//!
//! A partition loses segments only at its front, so any other gap is damage. In a WAL, gaps are the
//! normal result of deletion, and [`super::missing`] finds the losses.

use super::opening::Recovery;
use super::report::Damage;
use crate::format::meta::Meta;
use crate::format::segment::file_name;
use narad_core::ids::Offset;
use narad_core::manifest::SegmentId;

impl Recovery<'_> {
    /// Reports gaps and overlaps between segments.
    pub(crate) fn check_order(&mut self) {
        if !self.owner_is_partition() {
            return;
        }
        for index in 1..self.segments.len() {
            let next_base = self.segments[index].id.base;
            let previous = &mut self.segments[index - 1];
            let end = previous.totals.end;
            if end < next_base {
                self.report.damage.push(Damage {
                    segment: previous.id,
                    at: previous.totals.len,
                    from: end,
                    until: next_base,
                });
                previous.totals.missing += next_base.0 - end.0;
                previous.totals.end = next_base;
            } else if end > next_base {
                self.report.notes.push(format!(
                    "{}: its records from {next_base} on are in the next segment as well; that one counts",
                    file_name(previous.id)
                ));
                previous.totals.end = next_base;
            }
        }
    }

    /// Reports the records that the meta file knows of beyond the last segment. The list may not
    /// have named their file yet.
    pub(crate) fn check_end(&mut self, meta: &Meta) {
        let last_end = self.segments.last().map_or(Offset(0), |s| s.totals.end);
        let from = last_end.max(meta.start);
        if !self.owner_is_partition() || meta.durable_end <= from {
            return;
        }

        // A listed file that is gone was reported, but only as far as it had grown by then.
        let mut reported = self.report.damage.iter_mut();
        if let Some(damage) = reported.rfind(|damage| damage.until > from) {
            damage.until = damage.until.max(meta.durable_end);
            return;
        }

        self.report.damage.push(Damage {
            segment: SegmentId {
                base: from,
                epoch: meta.epoch,
            },
            at: 0,
            from,
            until: meta.durable_end,
        });
    }
}
