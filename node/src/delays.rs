//! The partitions that take no more delayed records, as far as this node has heard.
//!
//! An owner notes its own. Another node learns of it from the answer to a dispatch, so what it has accepted until then
//! is stored beyond the limit. A note ends by itself unless it is repeated.

use crate::clock::mono_ms;
use narad_core::defaults::DELAYED_MAX;
use narad_core::ids::{MonoMs, PartitionKey};
use narad_wire::error::{ErrorCode, WireFault};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

/// How long a note counts, in ms. An owner repeats its own more often.
pub(crate) const NOTE_MS: u64 = 20_000;

/// When the note of each such partition ends.
#[derive(Debug, Default)]
pub(crate) struct FullOfDelays(Mutex<HashMap<PartitionKey, MonoMs>>);

impl FullOfDelays {
    fn notes(&self) -> MutexGuard<'_, HashMap<PartitionKey, MonoMs>> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Notes whether a partition is full, and returns whether it has become so.
    pub(crate) fn note(&self, key: PartitionKey, is_full: bool) -> bool {
        let (now, mut notes) = (mono_ms(), self.notes());
        if !is_full {
            notes.remove(&key);
            return false;
        }
        notes.retain(|_, until| *until > now);
        notes.insert(key, now.plus_ms(NOTE_MS)).is_none()
    }

    /// The refusal of a delayed record for this partition, if it is full.
    pub(crate) fn refusal(&self, key: PartitionKey) -> Option<WireFault> {
        self.notes().get(&key).filter(|until| **until > mono_ms())?;
        let message = format!(
            "partition {} takes no more delayed records: {DELAYED_MAX} wait in it, or as many as its node has memory for",
            key.partition
        );
        let hint = "wait until some are done, or add partitions or memory; records without a delay are taken";
        Some(
            WireFault::new(ErrorCode::Refused, message)
                .hint(hint)
                .detail("delayed_records"),
        )
    }
}
