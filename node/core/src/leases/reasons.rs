//! Why the last delivery of a waiting record failed.
//!
//! Retries mostly share a few texts, so a job has only a [`ReasonRef`] to one. An exhausted
//! record's text is [kept apart](super::exhausted), so retries cannot take its room.
//!
//! Invariants: a reason ends with its record's next lease, unless that is given back; a text is
//! kept exactly while a job refers to it; an update has the texts of its own jobs, each once, and
//! no others.

use super::job::LastLease;
use super::{Job, JobStateChange, LeaseTable, Queue, ReasonRef};
use crate::budget::MEMORY_PER_REASON_BYTES;
use crate::defaults::{NACK_REASON_MAX_BYTES, RETRY_REASONS_MAX, RETRY_REASONS_MAX_BYTES};
use crate::ids::Offset;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The failure reason of a delivery that was neither acked nor nacked.
const SILENCE: &str = "the lease ended without an ack or a nack";
/// The default failure reason of a reject.
const REJECT: &str = "rejected by its consumer";

/// Why a record's last delivery failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// The consumer's text, or ours for an expired lease.
    Text(String),
    /// The consumer gave a text, and there was no room for it.
    NotKept,
}

const _: () = assert!(RETRY_REASONS_MAX + 2 <= u16::MAX as usize);

pub(super) fn cut_to_limit(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(NACK_REASON_MAX_BYTES)]
}

/// The different reasons of a table's retries.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ReasonTexts {
    /// Each text, with the number of jobs that refer to it.
    slots: Vec<Option<(Arc<str>, u32)>>,
    free_slots: Vec<usize>,
    by_text: BTreeMap<Arc<str>, usize>,
    text_bytes: usize,
}

impl ReasonTexts {
    /// Refers to a text once more. A new one is kept only within the bounds, and if the table
    /// `may_grow`.
    fn acquire(&mut self, text: &str, may_grow: bool) -> ReasonRef {
        let text = cut_to_limit(text);
        if let Some(&index) = self.by_text.get(text) {
            self.slots[index].as_mut().expect("a text has its slot").1 += 1;
            return ReasonRef::at(index);
        }
        if !may_grow
            || self.by_text.len() == RETRY_REASONS_MAX
            || self.text_bytes + text.len() > RETRY_REASONS_MAX_BYTES
        {
            return ReasonRef::NOT_KEPT;
        }
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let text = Arc::<str>::from(text);
        self.text_bytes += text.len();
        self.by_text.insert(text.clone(), index);
        self.slots[index] = Some((text, 1));
        ReasonRef::at(index)
    }

    pub(super) fn release(&mut self, reason: ReasonRef) {
        let Some(index) = reason.index() else { return };
        let (text, jobs) = self.slots[index].as_mut().expect("a job has its text");
        *jobs -= 1;
        if *jobs > 0 {
            return;
        }
        self.text_bytes -= text.len();
        self.by_text.remove(&**text);
        self.slots[index] = None;
        self.free_slots.push(index);
        if self.by_text.is_empty() {
            *self = Self::default();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn get(&self, reason: ReasonRef) -> Option<&str> {
        Some(&self.slots[reason.index()?].as_ref()?.0)
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.text_bytes as u64 + self.slots.len() as u64 * MEMORY_PER_REASON_BYTES
    }

    /// Compares each text's count with the `reasons` of all jobs.
    pub(super) fn check_invariants(&self, reasons: impl Iterator<Item = ReasonRef>) {
        let mut job_counts = alloc::vec![0; self.slots.len()];
        for index in reasons.filter_map(ReasonRef::index) {
            job_counts[index] += 1;
        }

        for (slot, job_count) in self.slots.iter().zip(job_counts) {
            let noted_count = slot.as_ref().map_or(0, |(_, count)| *count);
            assert_eq!(noted_count, job_count, "a reason's jobs are miscounted");
        }

        let text_bytes: usize = self.by_text.keys().map(|text| text.len()).sum();
        assert_eq!(self.text_bytes, text_bytes, "reasons are charged wrongly");
    }

    /// Returns the texts that an update's jobs have, and makes those jobs refer to that list.
    pub(super) fn extract_for(&self, changes: &mut [JobStateChange]) -> Vec<String> {
        let mut texts = Vec::new();
        let mut listed = BTreeMap::new();
        if self.slots.is_empty() {
            return texts;
        }
        for change in changes {
            if let JobStateChange::Job(job) = change
                && let Some(text) = self.get(job.reason)
            {
                job.reason = *listed.entry(job.reason).or_insert_with(|| {
                    texts.push(text.into());
                    ReasonRef::at(texts.len() - 1)
                });
            }
        }
        texts
    }
}

impl Job {
    /// Whether the job can have a consumer's reason: its last lease may have ended in a nack or a
    /// reject.
    pub(super) const fn may_have_reason(&self) -> bool {
        self.deliveries > 0 && matches!(self.last_lease, LastLease::Settled | LastLease::Rejected)
    }
}

impl LeaseTable {
    /// Keeps the reason that a nack or a reject has just given.
    pub fn record_failure_reason(&mut self, offset: Offset, reason: &str) {
        if self.jobs[Queue::Exhausted].get(offset).is_some()
            && self.store_exhausted_reason(offset, reason)
        {
            return;
        }
        let job = self.jobs.find_in(&Queue::RETURNED, offset);
        if let Some(job) = job.filter(|job| job.may_have_reason() && !reason.is_empty()) {
            let texts = &mut self.jobs.notes.retry_reasons;
            texts.release(job.reason);
            let reason = texts.acquire(reason, !self.limits.allowance.is_out_of_memory);
            self.jobs.set_reason(offset, reason);
        }
    }

    /// Why the last delivery of a record that is not leased has failed, if that is known.
    pub fn failure_reason(&self, offset: Offset) -> Option<FailureReason> {
        let is_leased = self.jobs.is_leased(offset);
        let job = self.jobs.get(offset).filter(|_| !is_leased)?;
        match job.reason {
            ReasonRef::NOT_KEPT => Some(FailureReason::NotKept),
            _ => Some(FailureReason::Text(self.reason_text(&job)?.into())),
        }
    }

    pub(super) fn reason_text(&self, job: &Job) -> Option<&str> {
        let own = self.jobs.notes.exhausted_reasons.get(&job.offset);
        own.map(String::as_str)
            .or_else(|| self.jobs.notes.retry_reasons.get(job.reason))
            .or(job.is_rejected().then_some(REJECT))
            .or((job.silences > 0).then_some(SILENCE))
    }

    /// Takes over the reason of a job in an update that has these `texts`.
    pub(super) fn adopt_reason(&mut self, reason: ReasonRef, texts: &[String]) -> ReasonRef {
        let may_grow = !self.limits.allowance.is_out_of_memory;
        match reason.index().map(|index| texts.get(index)) {
            Some(Some(text)) => self.jobs.notes.retry_reasons.acquire(text, may_grow),
            Some(None) => ReasonRef::NOT_KEPT,
            None => reason,
        }
    }
}
