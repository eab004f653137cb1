//! Following: records that arrive at the target beside its worker's operations.
//!
//! Invariants: they arrive in the log's order, and are not durable until the next sync.

use super::World;
use crate::action::How;
use crate::disk::{Record, len};
use crate::mutation::Mutation;
use narad_core::ids::Offset;
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput};

impl World {
    /// The source of the move into `n`, and the next record that it can send, with its segment.
    pub(super) fn next_followed(&self, n: usize, p: usize) -> Option<(usize, u64, Record)> {
        let part = &self.nodes[n].parts[p];
        let worker = part.worker.as_ref()?;
        let is_late = self.off(Mutation::FollowsIntoPromotion)
            && matches!(worker.pending, Some(InboundMoveEffect::Install { .. }));
        if !worker.machine.is_following() && !is_late {
            return None;
        }

        let staged = &part
            .staging
            .as_ref()
            .filter(|staging| !staging.failed)?
            .segments;
        let (base, records) = staged.0.last()?;
        let end = base + len(records);

        let source = self.source_of(n, p, How::Ok)?;
        let log = &self.served_to(source, n, p)?.segments;
        let durable = log.0.iter().find_map(|(base, records)| {
            let at = usize::try_from(end.checked_sub(*base)?).ok()?;
            Some((source, *base, *records.get(at)?))
        });

        let open = self.nodes[source].parts[p].source.as_ref()?;
        let is_eager = self.off(Mutation::FollowsUnsynced) && log.end(0) == end;
        let unsynced = open.in_flight.get(open.written).filter(|_| is_eager);
        durable.or(unsynced.map(|record| (source, *base, *record)))
    }

    pub(super) fn follow(&mut self, n: usize, p: usize) {
        let Some((source, base, record)) = self.next_followed(n, p) else {
            return;
        };

        self.count.followed += 1;
        // The standby is then newer than the report.
        self.follow_leases(n, p, source, How::Ok);

        let unit = self.setup.record_bytes;
        let blind = self.off(Mutation::R4);
        let staging = self
            .part(n, p)
            .staging
            .as_mut()
            .expect("it has a next record");
        match staging.segments.0.last_mut().filter(|last| last.0 == base) {
            Some((_, records)) => records.push(record),
            None => staging.segments.0.push((base, vec![record])),
        }
        staging.has_followed = true;

        let end = staging.segments.end(0);
        let staged = staging.segments.states(unit, blind);
        self.feed_worker(n, p, InboundMoveInput::Followed { staged });
        self.name_hwm(n, p, source, end);
    }

    /// The stream says whether its source shows the records up to `end`, which it has just brought.
    fn name_hwm(&mut self, n: usize, p: usize, source: usize, end: u64) {
        let source_hwm = self.served_to(source, n, p).map_or(0, |copy| copy.hwm);
        let is_shown = end <= source_hwm;
        if is_shown {
            self.part(n, p).owed.follow_to(end);
        }

        let hwm = Offset(end);
        let input = match self.setup.mutation {
            Some(Mutation::FollowedStayHidden) => return,
            Some(Mutation::StreamNamesHidden) => InboundMoveInput::HwmNamed { hwm },
            Some(Mutation::NamedHwmRaisesGate) => InboundMoveInput::HwmHeard {
                hwm: Offset(source_hwm),
            },
            _ if is_shown => InboundMoveInput::HwmNamed { hwm },
            _ => return,
        };
        self.feed_worker(n, p, input);
    }
}
