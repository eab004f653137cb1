//! The source side of a move. The target side is `crate::mover`.
//!
//! `session` answers the target's calls, from opening the copy session to the freeze and the
//! capture. It reports the partition's write rate. If the copy cannot
//! catch up with that rate, `steering` diverts new records to sibling partitions. `handover` moves
//! the lease table, on both sides. After the flip, `retire` salvages and deletes the old copy.

pub(super) mod handover;
mod retire;
pub(super) mod session;
mod steering;
