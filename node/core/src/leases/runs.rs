//! Delivers several records of one key in one response (a *run*), as an SQS FIFO queue does.
//!
//! A run begins with the key's first unfinished record, its *head*. Each later record (a
//! *follower*) has its own lease and delivery count.
//!
//! Invariants: a follower is leased only in an answer that has every earlier unfinished record of
//! its key; a follower that comes back waits until it is the head, or joins the head's next run.

use super::{Job, KeyHash, LeaseTable, OffsetRange};
use crate::ids::{MonoMs, Offset};
use alloc::vec::Vec;

impl LeaseTable {
    /// Reserves records like [`Self::reserve_for_delivery`]. If the policy allows same-key batches,
    /// takes all it can of one key before the next.
    pub fn reserve_same_key_batches(
        &mut self,
        now: MonoMs,
        hwm: Offset,
        max: usize,
        batch_is_empty: bool,
    ) -> Vec<OffsetRange> {
        if !self.policy.runs {
            return self.reserve_for_delivery(now, hwm, max, batch_is_empty);
        }

        // Each turn reserves one record, and then those of its key that wait behind it.
        let mut offsets = Vec::new();
        while offsets.len() < max
            && let Some(head_range) = self
                .reserve_for_delivery(now, hwm, 1, batch_is_empty && offsets.is_empty())
                .pop()
        {
            offsets.push(head_range.from);
            if self
                .policy
                .needs_isolated_delivery(&self.held[&head_range.from].job)
            {
                break;
            }

            let room = self.fresh_room().min(self.rate_allowance(now));
            let room = room.min(max - offsets.len());
            offsets.extend(self.reserve_followers(head_range.from, hwm, room, now));
        }

        offsets.sort_unstable();
        OffsetRange::from_sorted_offsets(offsets)
    }

    /// Reserves the records that follow a key's first unfinished record, up to the first that is
    /// not ready.
    fn reserve_followers(
        &mut self,
        head: Offset,
        hwm: Offset,
        max: usize,
        now: MonoMs,
    ) -> Vec<Offset> {
        let Some((key, queue)) = self.keys.key_queue_behind(head) else {
            return Vec::new();
        };

        let is_ready = |job: &Job| {
            job.due <= now
                && !self.policy.is_at_delivery_limit(job)
                && !self.policy.needs_isolated_delivery(job)
        };
        let unfinished = queue.filter(|offset| {
            self.keys.is_batched_behind_head(*offset) || self.unseen.contains(*offset)
        });
        // A record that came back from an earlier batch has a job; any other is fresh.
        let ready = unfinished.map_while(|offset| match self.keys.is_batched_behind_head(offset) {
            true => self.behind.get(offset).copied().filter(is_ready),
            false => {
                let is_due = self.later.get(offset).is_none_or(|job| job.due <= now);
                (offset < hwm && is_due).then(|| Job::fresh(offset, now))
            }
        });
        let jobs: Vec<Job> = ready.take(max).collect();

        let mut predecessor = head;
        for &job in &jobs {
            self.unseen.remove(OffsetRange::single_offset(job.offset));
            self.later.remove(job.offset);
            self.take_job(job.offset);
            self.insert_reservation(job);
            self.keys
                .add_batched_behind_head(job.offset, key, Some(predecessor));
            predecessor = job.offset;
        }

        jobs.iter().map(|job| job.offset).collect()
    }

    /// Whether a reserved record must be withheld, because the previous record of its key was
    /// deferred, unreadable or did not fit the response.
    pub(super) fn is_predecessor_unleased(&self, offset: Offset) -> bool {
        let is_leased = |at| self.held.get(&at).is_some_and(|held| held.since.is_some());
        self.keys.is_batched_behind_head(offset)
            && !self
                .keys
                .predecessor_in_batch(offset)
                .is_some_and(is_leased)
    }

    /// Keeps the lease and delivery count of a restored job that is not the first of its key.
    /// Returns whether it had either.
    pub(super) fn restore_job_behind_head(&mut self, offset: Offset, key: KeyHash) -> bool {
        let waiting = self.waiting.get(offset).filter(|job| job.deliveries > 0);
        let is_kept = self.policy.runs
            && (waiting.is_some()
                || self.held.contains_key(&offset)
                || self.exhausted.get(offset).is_some());
        if is_kept {
            self.keys.add_batched_behind_head(offset, key, None);
            if let Some(job) = self.waiting.remove(offset) {
                self.behind.insert(job);
            }
        }
        is_kept
    }
}
