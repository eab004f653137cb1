//! Validates produced records. A refused record has no side effects and does not fail the rest of
//! its batch.

use super::call::{PendingProduce, ValidatedRecords};
use super::request::{ParsedProduceRequest, ProduceCallOptions, ProduceRecords};
use super::{extras, timestamps};
use crate::Shard;
use narad_base::faults::{self, Quantity};
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::{PartitionIndex, WallMs};
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{MetaState, Topic};
use narad_storage::{Batch, Record};
use narad_wire::error::{ErrorCode, LARGE_PAYLOAD_HINT, WireFault};
use std::rc::Rc;

/// Refuses a produce to a partition that does not exist, or by a client to a delayed child topic.
pub(super) fn check_topic_accepts_produce(
    state: &MetaState,
    topic: &Topic,
    options: ProduceCallOptions,
) -> Result<(), WireFault> {
    if options.hops == 0 {
        refuse_delay_child(state, topic)?;
    }
    check_named_partition(topic, options.named)
}

/// Refuses a new record for a delayed child topic.
pub(super) fn refuse_delay_child(state: &MetaState, topic: &Topic) -> Result<(), WireFault> {
    if let Some((parent, child)) = state.attached_parent(topic)
        && child.delay_ms > 0
    {
        let message = format!(
            "{} is a delay child: a record produced to it would not be delayed",
            topic.name
        );
        return Err(WireFault::new(ErrorCode::Refused, message)
            .hint(format!("produce to its parent {}", parent.name)));
    }
    Ok(())
}

/// Refuses a partition that the topic does not have.
pub fn check_named_partition(
    topic: &Topic,
    named: Option<PartitionIndex>,
) -> Result<(), WireFault> {
    let count = topic.partitions.len();
    match named.filter(|index| index.0 as usize >= count) {
        Some(index) => Err(faults::unknown_partition(topic.name.as_str(), index, count)),
        None => Ok(()),
    }
}

/// Refuses a record that exceeds its topic's size limit.
pub fn check_record_size(topic: &Topic, key: Option<&[u8]>, value: &[u8]) -> Result<(), WireFault> {
    let size_bytes = topic.record_size_for_limit(key.unwrap_or_default().len(), value.len());
    let limit_bytes = topic.settings.max_record_bytes as usize;
    if size_bytes <= limit_bytes {
        return Ok(());
    }

    let hint = match size_bytes > RECORD_MAX_BYTES as usize {
        true => LARGE_PAYLOAD_HINT,
        false => {
            "split it, or keep it elsewhere and send its name; narad topic alter \
             --max-record-bytes raises a topic's limit, up to 1MiB"
        }
    };
    Err(faults::too_large(Quantity::Of("bytes", "record"), size_bytes, limit_bytes).hint(hint))
}

/// The times and permissions against which a produce call's records are validated.
pub(super) struct RecordValidator {
    now: WallMs,
    /// If a record has headers, a delay or a dedup id: the clock to check them with, or why they
    /// are refused.
    extras: Option<Result<ClockSnapshot, Box<WireFault>>>,
}

impl RecordValidator {
    pub(super) async fn for_request(shard: &Shard, request: &ParsedProduceRequest) -> Self {
        let mut extras = None;
        if request.has_extras {
            let allowed = shard.ensure_record_extras_enabled().await.map_err(Box::new);
            let clock = match &request.records {
                ProduceRecords::Encoded(_) => shard.ctx.clock.time_for_lease_table(),
                ProduceRecords::Unchecked(records) => shard.read_clock_for_delays(records).await,
            };
            extras = Some(allowed.map(|()| clock));
        }
        let now = request.arrived;
        Self { now, extras }
    }

    /// Returns the valid records, and sets an error as the outcome of each invalid one.
    pub(super) fn filter_valid_records(
        &self,
        call: Rc<PendingProduce>,
        records: ProduceRecords,
    ) -> ValidatedRecords {
        let (batch, indexes) = match records {
            // Usually the whole batch is valid, and no record has to be decoded.
            ProduceRecords::Encoded(batch) if self.passes_whole(&call.topic, &batch) => {
                (batch, None)
            }
            records => {
                let records = records.into_vec();
                let mut indexes = Vec::new();
                let count = records.len();
                let keep_if_valid = |(index, record)| match self.validate_record(&call, record) {
                    Ok(record) => {
                        indexes.push(index);
                        Some(record)
                    }
                    Err(fault) => {
                        call.refuse_record(index, fault);
                        None
                    }
                };
                let records = records.into_iter().enumerate();
                let valid_records: Vec<_> = records.filter_map(keep_if_valid).collect();

                // The original positions are needed only if a record was left out.
                let has_gaps = indexes.len() < count;
                (Batch::from(valid_records), has_gaps.then_some(indexes))
            }
        };

        ValidatedRecords {
            call,
            batch,
            indexes,
        }
    }

    /// Validates a whole batch by its largest record and its time range, without decoding the
    /// records.
    fn passes_whole(&self, topic: &Topic, batch: &Batch) -> bool {
        let settings = &topic.settings;
        let (earliest, latest) = batch.times();
        batch.largest() <= settings.max_record_bytes as usize
            && timestamps::is_valid_record_time(earliest, settings, self.now)
            && timestamps::is_valid_record_time(latest, settings, self.now)
            && self.extras.as_ref().is_none_or(Result::is_ok)
    }

    /// Refuses a record that exceeds the topic's size limit, has an implausible time, or extras
    /// that are not allowed.
    pub(super) fn validate_record(
        &self,
        call: &PendingProduce,
        record: Record,
    ) -> Result<Record, WireFault> {
        let topic = &call.topic;
        let now = self.now;
        check_record_size(topic, record.key.as_deref(), &record.value)?;

        if !timestamps::is_valid_record_time(record.time, &topic.settings, now) {
            return Err(timestamps::invalid_timestamp_error(
                record.time,
                &topic.settings,
                now,
            ));
        }

        if record.extras.as_ref().is_empty() {
            return Ok(record);
        }
        match &self.extras {
            None => Ok(record),
            Some(Err(fault)) => Err(WireFault::clone(fault)),
            Some(Ok(clock)) => extras::validate_and_resolve_extras(
                record,
                call.options.sender,
                &topic.settings,
                *clock,
            ),
        }
    }
}
