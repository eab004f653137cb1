//! Where a produced record has been stored.

use crate::messages::Appended;
use narad_core::dedup::Slot;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::error::WireFault;

/// The outcome of producing one record.
#[derive(Clone, Debug)]
pub(crate) enum Placed {
    /// Appended to a partition.
    Committed {
        partition: PartitionIndex,
        offset: Offset,
        /// The record is a duplicate of the one already stored at `offset`.
        is_duplicate: bool,
    },
    /// Durable in the ingress WAL; delivered to its partition's owner later.
    Accepted,
    /// Not stored, or not known to be. Boxed to keep outcomes small: every record has one, and
    /// refusals are rare.
    Refused(Box<WireFault>),
}

impl Placed {
    /// The outcome of the record at this index in an append.
    pub(super) fn of(partition: PartitionIndex, appended: &Appended, index: usize) -> Self {
        let Slot {
            offset,
            is_duplicate,
        } = appended.slot(index);
        Self::Committed {
            partition,
            offset,
            is_duplicate,
        }
    }
}
