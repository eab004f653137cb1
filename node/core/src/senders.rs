//! The ids under which an ingress WAL sends its records.
//!
//! A partition drops every sequence at or below its *mark*: the highest that it has had from the
//! same sender. A disk that went back in time uses sequences again, and cannot know that. So each
//! *run* of a WAL, from one opening to the next, is a new sender with a random id. A record keeps
//! the id of the run that accepted it, and so is still recognised when it is sent twice.
//!
//! Every run would leave one more mark in every partition. Therefore the upper half of an id names
//! a *slot*, and a partition keeps only the newest mark of each slot. A run takes a slot whose
//! records will not be sent again.
//!
//! Invariants: a mark that is dropped too early costs duplicates, never a record.

use crate::ids::{WalId, WalSeq};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

/// The latest runs keep their slots even when all their records are delivered, since a call may
/// arrive late, and a backup may send the records again.
pub const RECENT_RUNS_KEPT: usize = 3;

impl WalId {
    const fn slot(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Whether a partition's mark of this sender makes its older mark of `earlier` needless. The
    /// slot 0 stands for none.
    pub const fn succeeds(self, earlier: Self) -> bool {
        self.slot() != 0 && self.slot() == earlier.slot() && self.0 != earlier.0
    }
}

/// The records that a WAL has accepted between two openings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WalRun {
    /// The id under which they are sent.
    pub sender: WalId,
    /// Their sequences.
    pub seqs: Range<WalSeq>,
}

/// The sender of each record of an open WAL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WalSenders {
    identity: WalId,
    /// In the order of their sequences. The last is the current one.
    runs: Vec<WalRun>,
}

impl WalSenders {
    /// Begins a run behind the `earlier` ones. `pending` reaches from the first record that is not
    /// durably done to the end of the WAL.
    pub fn begin_run(
        identity: WalId,
        earlier: Vec<WalRun>,
        pending: Range<WalSeq>,
        random: u32,
    ) -> Self {
        let mut runs = earlier;
        runs.sort_by_key(|run| run.seqs.start);

        let delivered_count = runs
            .iter()
            .take_while(|run| run.seqs.end <= pending.start)
            .count();
        runs.drain(..delivered_count.min(runs.len().saturating_sub(RECENT_RUNS_KEPT)));

        let taken_slots: BTreeSet<u32> = runs.iter().map(|run| run.sender.slot()).collect();
        let slot = (1..=u32::MAX)
            .map(|distance| identity.slot().wrapping_add(distance))
            .find(|slot| *slot != 0 && !taken_slots.contains(slot))
            .expect("a WAL has fewer runs than there are slots");

        runs.push(WalRun {
            sender: WalId(u64::from(slot) << 32 | u64::from(random)),
            seqs: pending.end..WalSeq(u64::MAX),
        });
        Self { identity, runs }
    }

    /// The run that accepts new records.
    pub fn current(&self) -> &WalRun {
        self.runs.last().expect("it begins with one")
    }

    /// The id under which a record is sent. Releases before 0.18.0 knew no runs, and have sent
    /// their records under the WAL's identity.
    pub fn of(&self, seq: WalSeq) -> WalId {
        let begun_count = self.runs.partition_point(|run| run.seqs.start <= seq);
        let run = self.runs[..begun_count].last();

        run.filter(|run| run.seqs.contains(&seq))
            .map_or(self.identity, |run| run.sender)
    }
}
