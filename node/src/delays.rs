//! Tracks the partitions that are known to have reached their limit of delayed records.
//!
//! An owner marks its own partitions. Other nodes learn of the limit from a dispatch response, so records that they
//! accepted earlier are stored beyond it. A mark expires unless it is refreshed.

use crate::clock::mono_ms;
use narad_core::defaults::DELAYED_RECORDS_MAX;
use narad_core::ids::{MonoMs, PartitionKey};
use narad_wire::error::{ErrorCode, WireFault};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

/// How long a partition stays marked as full, in ms. Its owner refreshes the mark more often.
pub(crate) const LIMIT_REACHED_TTL_MS: u64 = 20_000;

/// Why a partition takes no more delayed records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DelayedRecordsLimitCause {
    /// The partition holds [`DELAYED_RECORDS_MAX`] delayed records.
    Records,
    /// The owner has no memory for more delayed records.
    Memory,
    /// A remote owner reported the partition as full, without a reason.
    ReportedByOwner,
}

/// The partitions that refuse delayed records, each with the expiry time and cause of that mark.
#[derive(Debug, Default)]
pub(crate) struct PartitionsAtDelayLimit(
    Mutex<HashMap<PartitionKey, (MonoMs, DelayedRecordsLimitCause)>>,
);

impl PartitionsAtDelayLimit {
    fn notes(&self) -> MutexGuard<'_, HashMap<PartitionKey, (MonoMs, DelayedRecordsLimitCause)>> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Records which limit on delayed records a partition has reached, and returns whether the partition has just
    /// become full.
    pub(crate) fn set_limit_reached(
        &self,
        key: PartitionKey,
        reached: Option<DelayedRecordsLimitCause>,
    ) -> bool {
        let (now, mut notes) = (mono_ms(), self.notes());
        let Some(bound) = reached else {
            notes.remove(&key);
            return false;
        };
        notes.retain(|_, (until, _)| *until > now);
        notes
            .insert(key, (now.plus_ms(LIMIT_REACHED_TTL_MS), bound))
            .is_none()
    }

    /// The refusal of a delayed record for this partition, if it is full.
    pub(crate) fn refusal_if_full(&self, key: PartitionKey) -> Option<WireFault> {
        let (_, bound) = *self
            .notes()
            .get(&key)
            .filter(|(until, _)| *until > mono_ms())?;
        let (cause, cure) = match bound {
            DelayedRecordsLimitCause::Records => (
                format!("{DELAYED_RECORDS_MAX} wait in it"),
                "add partitions",
            ),
            DelayedRecordsLimitCause::Memory => (
                "its node has no memory for more".into(),
                "raise the node's --memory",
            ),
            DelayedRecordsLimitCause::ReportedByOwner => (
                "as many wait in it as its owner can keep".into(),
                "send one to its owner, which names the bound",
            ),
        };
        let message = format!(
            "partition {} takes no more delayed records: {cause}",
            key.partition
        );
        let hint =
            format!("wait until some are done, or {cure}; records without a delay are taken");
        Some(
            WireFault::new(ErrorCode::Refused, message)
                .hint(hint)
                .detail("delayed_records"),
        )
    }
}
