//! Reads the WAL into the partitions' queues.
//!
//! The *cursor* follows the WAL's end, and passes each record once. It does not stop at a full
//! queue, because a single stuck partition would then block every record behind it. The full queue
//! remembers where it overflowed instead, and gets those records from a [refill](super::refills).
//!
//! One read is in flight at a time. The cursor and the refills take turns, so a new record waits
//! for one read of a backlog at most.

use super::queue::PartitionSendQueue;
use super::{
    DispatchEffect, QUEUED_MAX, RECORDS_PER_WAL_READ, Tally, WalDispatchMachine, WalRecordSummary,
};
use crate::ids::{MonoMs, PartitionKey, WalSeq};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// A read of the WAL that is in flight.
#[derive(Clone, Debug, Hash)]
pub(super) struct OpenRead {
    from: WalSeq,
    /// The queues that have gone back since the read began. The read may return records that they
    /// have finished meanwhile, so it must not refill them.
    pub(super) rewound: BTreeSet<PartitionKey>,
}

impl WalDispatchMachine {
    const fn is_full(&self) -> bool {
        !self.queued.is_below(QUEUED_MAX)
    }

    pub(super) fn wants_read(&self) -> bool {
        self.reading.is_none() && (self.unread || self.refills.next(self.is_full()).is_some())
    }

    pub(super) fn request_read(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if !self.wants_read() || now < self.read_at {
            return;
        }

        // After a start, new records lie behind the whole backlog, so the cursor takes every turn.
        let is_cursors_turn =
            self.unread && (self.has_refilled_last || self.cursor < self.recovered_end);
        let refill = self
            .refills
            .next(self.is_full())
            .filter(|_| !is_cursors_turn);
        self.has_refilled_last = refill.is_some();

        let from = match refill {
            Some((group, from)) => {
                self.refills.last_served = Some(group.clone());
                from
            }
            None => {
                // Clearing this at the read's end would forget records that arrive meanwhile.
                self.unread = false;
                self.cursor
            }
        };

        self.reading = Some(OpenRead {
            from,
            rewound: BTreeSet::new(),
        });
        effects.push(DispatchEffect::Read {
            from,
            max: RECORDS_PER_WAL_READ,
        });
    }

    /// Adds the records of a finished WAL read to their partitions' queues.
    pub(super) fn on_read(
        &mut self,
        entries: &[WalRecordSummary],
        exhausted: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let Some(read) = self.reading.take() else {
            return;
        };
        let read_end = match entries.last() {
            Some(last) if !exhausted => WalSeq(last.seq.0 + 1),
            _ => self.cursor,
        };
        self.unread |= read_end > self.cursor;

        // A refill that reaches the cursor goes on with new records.
        let (old, new) = entries.split_at(entries.partition_point(|entry| entry.seq < self.cursor));
        let mut changed_queues = self.refill(&read, old, read_end.min(self.cursor));

        for entry in new {
            debug_assert!(entry.seq >= self.cursor, "the WAL was read out of order");

            let has_room = !self.is_full();
            let new_queue = || PartitionSendQueue::in_doubt_below(self.recovered_end);
            let queue = self.queues.entry(entry.key).or_insert_with(new_queue);
            if queue.offer_new(*entry, has_room) {
                self.queued.add(Tally::of_record(entry.bytes));
            }

            self.cursor = WalSeq(entry.seq.0 + 1);
            changed_queues.insert(entry.key);
        }

        for key in changed_queues {
            self.reschedule(key, effects);
        }
    }

    /// Queues the records below `end` that were read again. Returns the refilled queues.
    fn refill(
        &mut self,
        read: &OpenRead,
        entries: &[WalRecordSummary],
        end: WalSeq,
    ) -> BTreeSet<PartitionKey> {
        let takers: BTreeSet<PartitionKey> = self
            .refills
            .takers(&(read.from..end), self.is_full())
            .filter(|key| !read.rewound.contains(key))
            .collect();

        for entry in entries.iter().filter(|entry| takers.contains(&entry.key)) {
            let queue = self.queues.get_mut(&entry.key).expect("it has overflow");
            if entry.seq >= queue.known_to {
                queue.push(*entry);
                self.queued.add(Tally::of_record(entry.bytes));
            }
        }

        for key in &takers {
            let queue = self.queues.get_mut(key).expect("it has overflow");
            queue.known_to = end;
            queue.refilled = queue.queued;
        }
        takers
    }
}
