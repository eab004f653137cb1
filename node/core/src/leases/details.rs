//! The stack traces of failed deliveries. They are hints, which are neither saved nor moved.
//!
//! A detail is much larger than a reason. Many jobs usually fail in the same way, so they share one
//! text.
//!
//! Invariants: a detail ends with its failure's [reason](super::reasons); a text is kept once, and
//! exactly while a job has it; retries cannot take the room of records that are about to die.

use super::{LeaseTable, OffsetRange, Queue};
use crate::budget::{MEMORY_PER_REASON_BYTES, MEMORY_PER_RETRY_BYTES};
use crate::defaults::{NACK_DETAIL_MAX_BYTES, RETRY_DETAILS_MAX_BYTES};
use crate::ids::Offset;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// The details of a table's jobs.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct FailureDetails {
    by_job: BTreeMap<Offset, Arc<str>>,
    /// Each text, with the number of jobs that have it.
    texts: BTreeMap<Arc<str>, u32>,
    memory_bytes: u64,
}

fn text_memory_bytes(text: &str) -> u64 {
    text.len() as u64 + MEMORY_PER_REASON_BYTES
}

impl FailureDetails {
    /// Gives a job that has no detail this one, unless all would then take more than `max_bytes`.
    fn insert(&mut self, offset: Offset, text: &str, max_bytes: u64) {
        let known = self.texts.get_key_value(text).map(|(text, _)| text.clone());
        let more_bytes = match known {
            Some(_) => MEMORY_PER_RETRY_BYTES,
            None => MEMORY_PER_RETRY_BYTES + text_memory_bytes(text),
        };
        if self.memory_bytes + more_bytes > max_bytes {
            return;
        }

        let text = known.unwrap_or_else(|| text.into());
        *self.texts.entry(text.clone()).or_default() += 1;
        self.by_job.insert(offset, text);
        self.memory_bytes += more_bytes;
    }

    pub(super) fn remove(&mut self, offset: Offset) {
        let Some(text) = self.by_job.remove(&offset) else {
            return;
        };
        self.memory_bytes -= MEMORY_PER_RETRY_BYTES;

        let jobs = self.texts.get_mut(&text).expect("a job has its text");
        *jobs -= 1;
        if *jobs == 0 {
            self.texts.remove(&text);
            self.memory_bytes -= text_memory_bytes(&text);
        }
    }

    pub(super) fn remove_range(&mut self, run: OffsetRange) {
        while let Some((&offset, _)) = self.by_job.range(run.from..run.to).next() {
            self.remove(offset);
        }
    }

    pub(super) const fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = &Offset> {
        self.by_job.keys()
    }

    pub(super) fn check_invariants(&self) {
        let job_count: u32 = self.texts.values().sum();
        assert_eq!(job_count as usize, self.by_job.len());

        let text_bytes: u64 = self.texts.keys().map(|text| text_memory_bytes(text)).sum();
        let memory_bytes = text_bytes + u64::from(job_count) * MEMORY_PER_RETRY_BYTES;
        assert_eq!(
            self.memory_bytes, memory_bytes,
            "details are charged wrongly"
        );
    }
}

impl LeaseTable {
    /// Keeps the detail that a nack or a reject has just given, if there is room.
    pub fn record_failure_detail(&mut self, offset: Offset, detail: &str) {
        let Some(job) = self.jobs.find_in(&Queue::ALL, offset) else {
            return;
        };
        if !job.may_have_reason() || detail.is_empty() || self.limits.allowance.is_out_of_memory {
            return;
        }

        let max_bytes = match self.limits.policy.is_at_delivery_limit(&job) {
            true => 2 * RETRY_DETAILS_MAX_BYTES,
            false => RETRY_DETAILS_MAX_BYTES,
        };
        let detail = &detail[..detail.floor_char_boundary(NACK_DETAIL_MAX_BYTES)];
        self.jobs.notes.details.remove(offset);
        self.jobs.notes.details.insert(offset, detail, max_bytes);
    }

    /// The detail of the last failure of a record that is not leased.
    pub fn failure_detail(&self, offset: Offset) -> Option<&str> {
        let detail = self.jobs.notes.details.by_job.get(&offset)?;
        (!self.jobs.is_leased(offset)).then_some(detail)
    }
}
