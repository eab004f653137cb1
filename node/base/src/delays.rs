//! Tracks the partitions that are known to have reached their limit of delayed records.
//!
//! An owner marks its own partitions. Other nodes learn of the limit from a dispatch response, so
//! records that they accepted earlier are stored beyond it. A mark expires unless it is refreshed.
//! While it lasts, a task checks whether its cause is gone, since refused records would never tell.

use crate::clock::mono_ms;
use narad_core::budget::DelayShortage;
use narad_core::defaults::DELAYED_RECORDS_MAX;
use narad_core::ids::{MonoMs, PartitionKey};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// How long a partition stays marked as full, in ms. Its owner refreshes the mark more often.
pub const LIMIT_REACHED_TTL_MS: u64 = 20_000;

/// How often a marked partition is checked, in ms. It bounds how long a refusal can name a cause
/// that is gone.
const RECHECK_MS: u64 = 200;

/// Why a partition takes no more delayed records.
#[derive(Clone, Copy, Debug)]
pub enum DelayedRecordsLimitCause {
    /// The partition holds [`DELAYED_RECORDS_MAX`] delayed records.
    Records,
    /// The owner has no memory for more delayed records.
    Memory(DelayShortage),
    /// A remote owner reported the partition as full, without a reason.
    ReportedByOwner,
}

/// The expiry time and cause of each mark. A mark whose cause is gone stays until it expires, so
/// that a partition which hovers at its limit gets one warning and one task.
type Marks = HashMap<PartitionKey, (MonoMs, Option<DelayedRecordsLimitCause>)>;

/// The partitions that refuse delayed records.
#[derive(Debug, Default)]
pub struct PartitionsAtDelayLimit(Mutex<Marks>);

impl PartitionsAtDelayLimit {
    fn notes(&self) -> MutexGuard<'_, Marks> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Records which limit on delayed records a partition has reached, and returns whether the mark
    /// is new. The caller then [watches](Self::watch) it.
    pub fn set_limit_reached(
        &self,
        key: PartitionKey,
        reached: Option<DelayedRecordsLimitCause>,
    ) -> bool {
        let now = mono_ms();
        let mut notes = self.notes();
        if reached.is_none() {
            notes.entry(key).and_modify(|(_, cause)| *cause = None);
            return false;
        }
        notes.retain(|_, (until, _)| *until > now);
        notes
            .insert(key, (now.plus_ms(LIMIT_REACHED_TTL_MS), reached))
            .is_none()
    }

    /// Calls `recheck` periodically while the partition's mark has a cause. Ends when the mark has
    /// expired, or when `recheck` returns false because the partition has another owner.
    pub async fn watch(&self, key: PartitionKey, recheck: impl AsyncFn() -> bool) {
        loop {
            glommio::timer::sleep(Duration::from_millis(RECHECK_MS)).await;
            let Some((_, cause)) = self.mark(key) else {
                return;
            };
            if cause.is_some() && !recheck().await {
                self.notes().remove(&key);
                return;
            }
        }
    }

    fn mark(&self, key: PartitionKey) -> Option<(MonoMs, Option<DelayedRecordsLimitCause>)> {
        let mark = self.notes().get(&key).copied();
        mark.filter(|(until, _)| *until > mono_ms())
    }

    /// The refusal of a delayed record for this partition, if it is full.
    pub fn refusal_if_full(&self, key: PartitionKey) -> Option<WireFault> {
        let (cause, remedy) = match self.mark(key)?.1? {
            DelayedRecordsLimitCause::Records => (
                format!("{DELAYED_RECORDS_MAX} in it are delayed, leased or exhausted"),
                "spread them over more partitions or topics",
            ),
            DelayedRecordsLimitCause::Memory(DelayShortage::Jobs) => (
                "its node has no memory for more".into(),
                "raise the node's --memory",
            ),
            DelayedRecordsLimitCause::Memory(DelayShortage::Keys) => (
                "its node has no memory for more of them with their keys, which an ordered or \
                 replacing topic has to keep"
                    .into(),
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
            format!("wait until some are done, or {remedy}; records without a delay are taken");
        Some(
            WireFault::new(ErrorCode::Refused, message)
                .hint(hint)
                .detail(Subcode::DelayedRecords),
        )
    }
}
