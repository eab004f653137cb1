//! Retention by size, wherever trims, compactions and moves happen to end segments.
//!
//! The model follows `storage/src/store/age.rs`. The partition's own log keeps every record;
//! `segments` says which of them a disk would still have. Barriers and children are in
//! [`crate::deleting`].

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::mutation::Mutation;
use crate::partition::{Event, Partition, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::ids::Offset;
use narad_core::leases::Settle;
use narad_core::retention::SizeLimit;
use std::collections::{BTreeSet, VecDeque};

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "retaining",
    models: &[
        ("trims", &[(Produces, 4), (Consumes, 2), (Trims, 2), (Restarts, 1)], explore),
        ("moves", &[(Produces, 4), (Consumes, 1), (Moves, 1), (Failures, 1)], explore),
    ],
    rules: &[
        (Mutation::SizeLimitIgnoresAcks, "trims", Check::J12, "without a cause"),
        (Mutation::SizeLimitIgnoresAcks, "moves", Check::J12, "without a cause"),
        (Mutation::QuotaCountsSparedSegment, "trims", Check::J12, "for ever"),
    ],
};

const LIMIT: SizeLimit = SizeLimit(4);
const QUOTA_BYTES: u64 = LIMIT.0 + 1;
/// A record is either much smaller than the limit, or most of it.
const RECORD_BYTES: [u64; 2] = [1, 3];

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let mut model = Model::default();
    model.partition.settings.rules.off = off;
    search(&[model], bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce {
        bytes: u64,
    },
    Ack,
    /// A trim or a full segment seals the active segment.
    Seal,
    /// The first segment is rewritten without the records that are done.
    Compact,
    Retain,
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    /// The size of every record that was produced.
    sizes: Vec<u64>,
    /// The sealed segments, each with its end and the offsets that it holds.
    segments: VecDeque<(u64, Vec<u64>)>,
    active: Vec<u64>,
    acked: BTreeSet<u64>,
    /// The log's start, which is durable.
    start: u64,
}

impl Model {
    fn bytes(&self, offsets: &[u64]) -> u64 {
        offsets.iter().map(|at| self.sizes[*at as usize]).sum()
    }

    fn held(&self) -> Vec<u64> {
        let sealed = self.segments.iter().flat_map(|(_, offsets)| offsets);
        sealed.chain(&self.active).copied().collect()
    }

    fn seal(&mut self) {
        if !self.active.is_empty() {
            let offsets = std::mem::take(&mut self.active);
            self.segments.push_back((self.sizes.len() as u64, offsets));
        }
    }

    fn is_first_segment_due(&self) -> bool {
        self.segments.front().is_some_and(|(end, offsets)| {
            let is_done = *end <= self.partition.owner.table.leases.ack_frontier().0
                || self.partition.is_off(Mutation::SizeLimitIgnoresAcks);
            LIMIT.deletes(self.bytes(&self.held()), self.bytes(offsets), is_done)
        })
    }

    fn is_at_quota(&self) -> bool {
        let first = self
            .segments
            .front()
            .map_or(&self.active, |(_, offsets)| offsets);
        let bytes = self.bytes(&self.held());
        let spared = match self.partition.is_off(Mutation::QuotaCountsSparedSegment) {
            true => 0,
            false => LIMIT.spared_bytes(bytes, self.bytes(first)),
        };
        bytes - spared >= QUOTA_BYTES
    }

    fn end_deleted_jobs(&mut self) {
        let leases = &mut self.partition.owner.table.leases;
        leases.mark_done_below(Offset(self.start));
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    /// A promotion loses records for a cause of its own.
    fn allows(&self, event: Event) -> bool {
        event != Event::Promote
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        if event == Event::Move {
            self.seal();
        }
        self.end_deleted_jobs();
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        let sizes = RECORD_BYTES.into_iter().filter(|_| !self.is_at_quota());
        offers.add(Produces, sizes.map(|bytes| Action::Produce { bytes }));
        offers.add(
            Consumes,
            self.partition.has_work(Side::Owner).then_some(Action::Ack),
        );
        offers.add(Trims, [Action::Seal, Action::Compact]);
        offers.free(Action::Retain, self.is_first_segment_due());
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce { bytes } => {
                self.partition.append(self.sizes.len() as u32);
                self.active.push(self.sizes.len() as u64);
                self.sizes.push(bytes);
            }
            Action::Ack => {
                for (offset, _, grant) in self.partition.deliver(Side::Owner, 1, 1_000)? {
                    if self.partition.settle(offset, grant.nonce, Settle::Ack) {
                        self.acked.insert(offset.0);
                    }
                }
            }
            Action::Seal => self.seal(),
            Action::Compact => {
                self.seal();
                if let Some((_, offsets)) = self.segments.front_mut() {
                    offsets.retain(|at| !self.partition.owner.is_done(*at));
                }
            }
            Action::Retain => {
                (self.start, _) = self.segments.pop_front().expect("a segment is due");
                self.end_deleted_jobs();
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let held = self.held();
        for offset in 0..self.sizes.len() as u64 {
            let newer: u64 = self.sizes[offset as usize + 1..].iter().sum();
            if !held.contains(&offset) && !self.acked.contains(&offset) && newer < LIMIT.0 {
                let message =
                    format!("{offset} is deleted without a cause: {newer} bytes are newer");
                return broken(Check::J12, message);
            }
        }
        if self.is_at_quota() && !self.is_first_segment_due() {
            let message = "a quota above the limit refuses produce for ever";
            return broken(Check::J12, message.into());
        }
        Ok(())
    }
}
