//! Where a produced record has been stored.

use narad_base::messages::AppendedOffsets;
use narad_core::dedup::AssignedOffset;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::error::WireFault;

/// The outcome of producing one record.
#[derive(Clone, Debug)]
pub enum ProducedRecordOutcome {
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

impl ProducedRecordOutcome {
    /// The outcome of the record at this index in an append.
    pub(super) fn from_append(
        partition: PartitionIndex,
        appended: &AppendedOffsets,
        index: usize,
    ) -> Self {
        let AssignedOffset {
            offset,
            is_duplicate,
        } = appended.offset_of_record(index);
        Self::Committed {
            partition,
            offset,
            is_duplicate,
        }
    }
}
