//! Validates produced records. A refused record has no side effects and does not fail the rest of its batch.

use super::call::{PendingProduce, ValidatedRecords};
use super::request::{Produce, ProduceCallOptions, Records};
use super::{extras, timestamps};
use crate::faults;
use crate::shard::Shard;
use narad_core::ids::WallMs;
use narad_core::leases::Clock;
use narad_core::meta::{MetaState, Topic};
use narad_storage::{Batch, Record};
use narad_wire::error::{ErrorCode, WireFault};
use std::rc::Rc;

/// Refuses a produce to a partition that does not exist, or by a client to a delayed child topic.
pub(super) fn check_topic(
    state: &MetaState,
    topic: &Topic,
    terms: ProduceCallOptions,
) -> Result<(), WireFault> {
    if let Some((parent, child)) = state.attached_parent(topic)
        && child.delay_ms > 0
        && terms.hops == 0
    {
        let message = format!(
            "{} is a delay child: a record produced to it would not be delayed",
            topic.name
        );
        return Err(WireFault::new(ErrorCode::Refused, message)
            .hint(format!("produce to its parent {}", parent.name)));
    }
    let count = topic.partitions.len();
    match terms.named.filter(|index| index.0 as usize >= count) {
        Some(index) => Err(faults::unknown_partition(topic.name.as_str(), index, count)),
        None => Ok(()),
    }
}

/// The times and permissions against which a produce call's records are validated.
pub(super) struct RecordValidator {
    now: WallMs,
    /// If a record has headers, a delay or a dedup id: the clock to check them with, or why they are refused.
    extras: Option<Result<Clock, Box<WireFault>>>,
}

impl RecordValidator {
    pub(super) async fn prepare(shard: &Shard, request: &Produce) -> Self {
        let mut extras = None;
        if request.has_extras {
            let allowed = shard.allow_extras().await.map_err(Box::new);
            let clock = match &request.records {
                Records::Encoded(_) => shard.ctx.clock.lease_clock(),
                Records::Unchecked(records) => shard.clock_for(records).await,
            };
            extras = Some(allowed.map(|()| clock));
        }
        let now = request.arrived;
        Self { now, extras }
    }

    /// Returns the valid records, and sets an error as the outcome of each invalid one.
    pub(super) fn admit(&self, call: Rc<PendingProduce>, records: Records) -> ValidatedRecords {
        let (batch, indexes) = match records {
            Records::Encoded(batch) if self.passes_whole(&call.topic, &batch) => (batch, None),
            records => {
                let (records, mut indexes) = (records.into_vec(), Vec::new());
                let count = records.len();
                let passed = records
                    .into_iter()
                    .enumerate()
                    .filter_map(|(index, record)| {
                        let checked = self.check(&call, record).inspect(|_| indexes.push(index));
                        checked.map_err(|fault| call.refuse(index, fault)).ok()
                    });
                let batch = Batch::from(passed.collect::<Vec<_>>());
                (batch, Some(indexes).filter(|passed| passed.len() < count))
            }
        };
        ValidatedRecords {
            call,
            batch,
            indexes,
        }
    }

    /// Validates a whole batch by its largest record and its time range, without decoding the records.
    fn passes_whole(&self, topic: &Topic, batch: &Batch) -> bool {
        let (settings, (earliest, latest)) = (&topic.settings, batch.times());
        batch.largest() <= settings.max_record_bytes as usize
            && timestamps::is_valid(earliest, settings, self.now)
            && timestamps::is_valid(latest, settings, self.now)
            && self.extras.as_ref().is_none_or(Result::is_ok)
    }

    /// Refuses a record that exceeds the topic's size limit, has an implausible time, or extras that are not allowed.
    pub(super) fn check(&self, call: &PendingProduce, record: Record) -> Result<Record, WireFault> {
        let (topic, now) = (&call.topic, self.now);
        let (size, limit) = (
            topic.bytes_counted_toward_limit(
                record.key.as_ref().map_or(0, Vec::len),
                record.value.len(),
            ),
            topic.settings.max_record_bytes as usize,
        );
        if size > limit {
            return Err(faults::too_large("bytes of a record", size, limit).hint(
                "split it, or keep it elsewhere and send its name; narad topic alter \
             --max-record-bytes raises a topic's limit, up to 1MiB",
            ));
        }
        if !timestamps::is_valid(record.time, &topic.settings, now) {
            return Err(timestamps::refusal(record.time, &topic.settings, now));
        }
        match self
            .extras
            .as_ref()
            .filter(|_| !record.extras.as_ref().is_empty())
        {
            None => Ok(record),
            Some(Err(fault)) => Err(WireFault::clone(fault)),
            Some(Ok(clock)) => extras::admit(record, call.terms.sender, &topic.settings, *clock),
        }
    }
}
