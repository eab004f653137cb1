//! The source side of a move. The target side is `narad_mover`.
//!
//! `session` answers the target's calls, from opening the copy session to the freeze and the
//! capture. It reports the partition's write rate. If the copy cannot catch up with that rate,
//! `steering` diverts new records to sibling partitions. `handover` moves the lease table, on both
//! sides, and `standby` has what the target prepares for that. After the ownership change, `retire`
//! deletes the old copy, once `salvage` has saved what only that copy holds.

pub(super) mod handover;
mod requests;
mod retire;
mod salvage;
pub(super) mod session;
mod standby;
mod steering;

pub(super) use requests::{dropped_by_failpoint, handle_move_request};

use handover::HandoverLeaseTables;
use narad_core::ids::{CopyId, Offset, PartitionKey};
use narad_core::meta::EpochEndCause;
use standby::Standby;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A shard's state for partitions that are moving to this node or have moved away.
#[derive(Default)]
pub(super) struct ShardMoveState {
    /// Old partition copies whose leftover records have all been recovered, each with the end of
    /// ownership that the recovery assumed.
    salvaged: RefCell<HashMap<CopyId, EpochEndCause>>,
    /// Old copies that stayed open until the ownership change and hold no records that the target
    /// lacks, so they need no salvage under this epoch end.
    pub(super) handed_over: RefCell<HashMap<CopyId, EpochEndCause>>,
    /// The offset at which an interrupted recovery of an old copy's records resumes. Valid only
    /// while the metadata records the same end of that copy's epoch.
    salvage_at: RefCell<BTreeMap<CopyId, (EpochEndCause, Offset)>>,
    /// Old partition copies with damaged records that could not be salvaged.
    damaged: RefCell<HashSet<CopyId>>,
    /// Partition copies on disk that the metadata does not account for, kept here so that each is
    /// logged once.
    strays: RefCell<HashSet<CopyId>>,
    /// What is known of the partitions that are arriving.
    standbys: RefCell<HashMap<PartitionKey, Standby>>,
    tables: HandoverLeaseTables,
}
