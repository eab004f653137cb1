//! A produce request, parsed and copied out of its network message.

use super::append::disk_bytes;
use crate::limits::RECORD_MEMORY_OVERHEAD_BYTES;
use narad_base::clock::wall_ms;
use narad_base::faults::{Quantity, check_size_limit};
use narad_core::ids::{PartitionIndex, WallMs};
use narad_core::record::{Fields, Sender};
use narad_core::routing::stable_hash;
use narad_storage::{Batch, Record, RecordRef};
use narad_wire::error::WireFault;
use narad_wire::limits::BATCH_MAX_BYTES;
use std::time::Duration;

pub(super) enum ProduceRecords {
    /// Records that are stored as they are, unless they break a limit of their topic.
    Encoded(Batch),
    /// Records whose headers, delays or dedup ids still have to be validated and completed.
    Unchecked(Vec<Record>),
}

impl ProduceRecords {
    pub(super) fn into_vec(self) -> Vec<Record> {
        match self {
            Self::Encoded(batch) => batch.to_records(),
            Self::Unchecked(records) => records,
        }
    }
}

/// The options that apply to all records of a produce call.
#[derive(Clone, Copy)]
pub struct ProduceCallOptions {
    /// The partition that the client named.
    pub named: Option<PartitionIndex>,
    /// The number of nodes that have forwarded the records.
    pub hops: u8,
    pub sender: Sender,
    /// How long the caller waits from the admission on, if that is known.
    pub timeout_ms: Option<u64>,
}

/// The records of a produce call, and where they are to go.
pub struct ParsedProduceRequest {
    pub topic: String,
    pub options: ProduceCallOptions,
    /// The memory that the produce call takes until it is answered.
    pub cost_bytes: u64,
    /// How long the call has waited for its turn at the disk.
    pub waited: Duration,
    pub(super) records: ProduceRecords,
    pub(super) sizes: Vec<usize>,
    pub(super) has_extras: bool,
    /// Whether the records' keys may spread them over many partitions.
    pub(super) scatters: bool,
    pub(super) arrived: WallMs,
}

impl ParsedProduceRequest {
    /// Checks a produced batch's size in bytes, and timestamps the records that have no time. The
    /// caller has limited their number.
    pub fn new(
        topic: String,
        mut records: Vec<RecordRef<'_>>,
        named: Option<PartitionIndex>,
        hops: u8,
    ) -> Result<Self, WireFault> {
        let count = records.len();
        let arrived = wall_ms();
        let sender = Sender::Producer;

        let mut bytes = 0usize;
        let mut has_keys = false;
        let mut has_extras = false;
        let mut is_encodable = true;
        for record in &mut records {
            bytes = bytes.saturating_add(record.bytes());
            check_size_limit(Quantity::BATCH_BYTES, bytes, BATCH_MAX_BYTES)?;
            has_keys |= record.key.is_some();
            if record.time == WallMs(0) {
                record.time = arrived;
            }
            if !record.extras.is_empty() {
                has_extras = true;
                is_encodable &= record.extras.fields() == Fields::default()
                    && record.extras.check(sender).is_ok();
            }
        }

        let scatters = is_encodable && has_keys && count > 1 && named.is_none();
        let encode_into = |mut batch: Batch| {
            records.iter().for_each(|record| batch.push(*record));
            ProduceRecords::Encoded(batch)
        };

        Ok(Self {
            topic,
            options: ProduceCallOptions {
                named,
                hops,
                sender,
                timeout_ms: None,
            },
            cost_bytes: (bytes + (count + 1) * RECORD_MEMORY_OVERHEAD_BYTES) as u64,
            records: match is_encodable {
                // Records that scatter are copied again into their partitions' frames, so this
                // batch needs no alignment.
                true if scatters => encode_into(Batch::unaligned(count, bytes)),
                true => encode_into(Batch::with_capacity(count, bytes)),
                false => {
                    ProduceRecords::Unchecked(records.iter().map(RecordRef::to_record).collect())
                }
            },
            sizes: records.iter().map(RecordRef::bytes).collect(),
            has_extras,
            scatters,
            arrived,
            waited: Duration::ZERO,
        })
    }

    /// About what the records take on the disk.
    pub fn disk_bytes(&self) -> u64 {
        let count = self.sizes.len();
        let content_bytes = self.cost_bytes as usize - (count + 1) * RECORD_MEMORY_OVERHEAD_BYTES;
        disk_bytes(count, content_bytes) as u64
    }

    /// The hashes of the records' keys.
    pub fn key_hashes(&self) -> Vec<u64> {
        let hash = |record: RecordRef<'_>| record.key.map(stable_hash);
        match &self.records {
            ProduceRecords::Encoded(batch) => batch.iter().filter_map(hash).collect(),
            ProduceRecords::Unchecked(records) => records
                .iter()
                .map(Record::as_ref)
                .filter_map(hash)
                .collect(),
        }
    }
}
