//! Produces salvaged records, and retries until the cluster has confirmed each as durable.

use super::SalvageError;
use narad_base::limits::{SALVAGE_GIVE_UP_MS, SALVAGE_RETRY_PAUSE_MS};
use narad_core::ids::{PartitionIndex, WallMs};
use narad_storage::Record;
use narad_wire::client::Client;
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::Glommio;
use narad_wire::view::TopicView;
use std::time::{Duration, Instant};

/// How long one step of a salvage is retried.
pub(super) struct Patience(Instant);

impl Patience {
    pub(super) fn new() -> Self {
        Self(Instant::now() + Duration::from_millis(SALVAGE_GIVE_UP_MS))
    }

    /// Sleeps before the next retry, or fails with `error` once the time is up.
    pub(super) async fn pause(&self, error: WireError) -> Result<(), SalvageError> {
        if Instant::now() >= self.0 {
            return Err(error.into());
        }

        tracing::debug!(%error, "handing records over: tried again");
        glommio::timer::sleep(Duration::from_millis(SALVAGE_RETRY_PAUSE_MS)).await;
        Ok(())
    }
}

/// Sends the records once, and keeps those that were not stored. Returns why they were not, if a
/// retry may help.
pub(super) async fn produce(
    client: &Client<Glommio>,
    topic: &TopicView,
    named: Option<PartitionIndex>,
    records: &mut Vec<Record>,
) -> Result<Option<WireError>, SalvageError> {
    // A recovery may have lost the topic's growth.
    let named = named.filter(|index| (index.0 as usize) < topic.partitions.len());

    let error = match client.produce_salvaged(&topic.name, records, named).await {
        Ok(outcomes) => keep_untaken(records, outcomes).map(WireError::Fault),
        Err(error) => Some(error),
    };

    let is_final = |fault: &&WireFault| {
        matches!(
            fault.code,
            ErrorCode::TooLarge | ErrorCode::Invalid | ErrorCode::UnknownPartition
        )
    };
    match error.as_ref().and_then(WireError::fault).filter(is_final) {
        Some(fault) => Err(SalvageError::Refused {
            topic: topic.name.clone(),
            fault: Box::new(fault.clone()),
        }),
        None => Ok(error),
    }
}

/// Keeps the records that were not stored, and returns the first error. A record refused for its
/// timestamp is retried without one.
fn keep_untaken<T>(
    records: &mut Vec<Record>,
    outcomes: Vec<Result<T, WireFault>>,
) -> Option<WireFault> {
    let mut first_fault = None;
    let mut timestamp_fault = None;
    let mut outcomes = outcomes.into_iter();
    records.retain_mut(|record| match outcomes.next() {
        Some(Ok(_)) => false,
        Some(Err(fault)) if fault.code == ErrorCode::Invalid && record.time.0 != 0 => {
            // The timestamp is older than the topic's retention, or from a wrong clock. The record
            // was confirmed to its producer, so it is kept and gets a new timestamp on arrival.
            record.time = WallMs(0);
            timestamp_fault.get_or_insert(WireFault {
                code: ErrorCode::Unavailable,
                ..fault
            });
            true
        }
        Some(Err(fault)) => {
            first_fault.get_or_insert(fault);
            true
        }
        None => true,
    });

    if records.is_empty() {
        return None;
    }
    Some(first_fault.or(timestamp_fault).unwrap_or_else(|| {
        WireFault::new(
            ErrorCode::Internal,
            "the node left records without an outcome",
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_taken_is_kept_in_order_with_the_first_reason() {
        let record = |n: u8| Record {
            time: WallMs(1),
            ..Record::new([n])
        };
        let fault = |text: &str| WireFault::new(ErrorCode::Busy, text);
        let mut records: Vec<Record> = (0..4).map(record).collect();
        let outcomes = vec![Ok(()), Err(fault("first")), Ok(()), Err(fault("second"))];
        let reason = keep_untaken(&mut records, outcomes).expect("two are left");
        assert_eq!(reason.message, "first");
        assert_eq!(records, [record(1), record(3)]);
        // An answer that is too short leaves the rest untaken.
        assert!(keep_untaken(&mut records, vec![Ok(())]).is_some());
        assert_eq!(records, [record(3)]);
        assert!(keep_untaken(&mut records, vec![Ok(())]).is_none());
    }

    #[test]
    fn a_record_that_is_too_old_for_its_topic_is_handed_over_as_a_new_one() {
        let mut records = vec![Record {
            time: WallMs(1),
            ..Record::new("kept")
        }];
        let refused = || vec![Err::<(), _>(WireFault::new(ErrorCode::Invalid, "past"))];
        let reason = keep_untaken(&mut records, refused()).expect("once more");
        assert_eq!(
            (reason.code, records[0].time),
            (ErrorCode::Unavailable, WallMs(0))
        );
        // Without a time it was refused for something else, which no repetition mends.
        let reason = keep_untaken(&mut records, refused()).expect("for good");
        assert_eq!(reason.code, ErrorCode::Invalid);
    }
}
