//! What is known of unfinished records beside their state. No delivery depends on it.

use super::details::FailureDetails;
use super::reasons::ReasonTexts;
use super::{Job, OffsetRange, ReasonRef, WaitingJobs};
use crate::budget::MEMORY_PER_RETRY_BYTES;
use crate::defaults::NACK_REASON_MAX_BYTES;
use crate::ids::{Offset, WallMs};
use alloc::collections::BTreeMap;
use alloc::string::String;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Notes {
    pub(super) exhausted_reasons: BTreeMap<Offset, String>,
    pub(super) retry_reasons: ReasonTexts,
    pub(super) details: FailureDetails,
    /// When each record was first leased, which SQS reports. It is neither saved nor moved.
    pub(super) first_leases: BTreeMap<Offset, WallMs>,
}

impl Notes {
    /// Drops the reason and the detail of a job's last failure.
    pub(super) fn forget_failure(&mut self, job: &mut Job) {
        self.retry_reasons.release(core::mem::take(&mut job.reason));
        self.details.remove(job.offset);
    }

    /// Drops the notes of a range, whose jobs the caller then removes from these `queues`.
    pub(super) fn remove_range(&mut self, range: OffsetRange, queues: &[WaitingJobs]) {
        self.details.remove_range(range);
        range.remove_from(&mut self.exhausted_reasons);
        range.remove_from(&mut self.first_leases);

        if !self.retry_reasons.is_empty() {
            for queue in queues {
                let jobs = queue.iter_from_offset(range.from);
                let jobs = jobs.take_while(|job| job.offset < range.to);
                jobs.for_each(|job| self.retry_reasons.release(job.reason));
            }
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.first_leases.len() as u64 * MEMORY_PER_RETRY_BYTES
            + (self.exhausted_reasons.len() * NACK_REASON_MAX_BYTES) as u64
            + self.retry_reasons.memory_bytes()
            + self.details.memory_bytes()
    }

    /// Notes must end with their records, or their memory would leak.
    pub(super) fn check_invariants(
        &self,
        reasons: impl Iterator<Item = ReasonRef>,
        is_done: impl Fn(Offset) -> bool,
    ) {
        let offsets = self.exhausted_reasons.keys().chain(self.details.offsets());
        for offset in offsets.chain(self.first_leases.keys()) {
            assert!(!is_done(*offset), "{offset} is done, and has a note");
        }

        self.retry_reasons.check_invariants(reasons);
        self.details.check_invariants();
    }
}
