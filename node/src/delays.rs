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

/// Why a partition takes no more delayed records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bound {
    /// [`DELAYED_MAX`] wait in it.
    Records,
    /// Its node has no memory for more.
    Memory,
    /// Another node owns it, and has not said why.
    OfOwner,
}

/// When the note of each such partition ends, and its cause.
#[derive(Debug, Default)]
pub(crate) struct FullOfDelays(Mutex<HashMap<PartitionKey, (MonoMs, Bound)>>);

impl FullOfDelays {
    fn notes(&self) -> MutexGuard<'_, HashMap<PartitionKey, (MonoMs, Bound)>> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Notes the bound that a partition has reached, and returns whether it has become full.
    pub(crate) fn note(&self, key: PartitionKey, reached: Option<Bound>) -> bool {
        let (now, mut notes) = (mono_ms(), self.notes());
        let Some(bound) = reached else {
            notes.remove(&key);
            return false;
        };
        notes.retain(|_, (until, _)| *until > now);
        notes.insert(key, (now.plus_ms(NOTE_MS), bound)).is_none()
    }

    /// The refusal of a delayed record for this partition, if it is full.
    pub(crate) fn refusal(&self, key: PartitionKey) -> Option<WireFault> {
        let (_, bound) = *self
            .notes()
            .get(&key)
            .filter(|(until, _)| *until > mono_ms())?;
        let (cause, cure) = match bound {
            Bound::Records => (format!("{DELAYED_MAX} wait in it"), "add partitions"),
            Bound::Memory => (
                "its node has no memory for more".into(),
                "raise the node's --memory",
            ),
            Bound::OfOwner => (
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
