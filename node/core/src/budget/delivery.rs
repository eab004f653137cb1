//! Divides the share for delivery state between jobs, the indexes of keys and gaps.
//!
//! The rule: **whatever the indexes hold, a purge leaves or a move brings, every partition can
//! deliver a due job, and small topics can store their ids and delays.** An index costs up to ten
//! times as much as the jobs in it, and is built long after they were admitted. So each byte counts
//! in one of four accounts, and neither indexes nor gaps can fill that of the jobs.
//!
//! Each use has one limit, a percentage of the share. A limit works like every
//! [share](MemoryShareUsage::may_reserve): one partition can reach seven tenths of it, and all
//! together nine tenths.
//!
//! | use                           | is compared with           | limit | one | all |
//! | ----------------------------- | -------------------------- | ----- | --- | --- |
//! | first deliveries              | the jobs                   | 100   | 70  | 90  |
//! | new dedup ids and delays      | the jobs                   | 75    | 52  | 67  |
//! | reserving delayed jobs' keys  | the jobs                   | 67    | 47  | 60  |
//! | an ordered topic's keys       | the jobs and the indexes   | 100   | 70  | 90  |
//! | keys that a consumer needs    | all that is read ahead     | 40    | 28  | 36  |
//! | keys that are read ahead      | all that is read ahead     | 25    | 17  | 22  |
//! | records kept for later        | all that is read ahead     | 18    | 12  | 16  |
//! | gaps that a key's purge adds  | the gaps                   | 36    | 25  | 32  |
//!
//! What is read ahead is a part of the indexes' account: the indexes of fair and replacing topics,
//! and the records that any topic keeps for later deliveries.
//!
//! Within an account, a use that can wait stops before one that cannot, and leaves it the rest. So
//! *all* of the lower limit stays below *one* of the higher. That gives 75 from 100, 25 from 40,
//! and 18 from 25. The 40 lets an index grow beside crowded jobs, as 36 and 62 are below 100. The
//! 36 is a choice: it gives one partition's gaps a quarter of the share. The accounts together may
//! exceed the share, since no byte is ever taken back.
//!
//! The shard has two more limits, each with its reason: for the ids that it loads after a start,
//! and for what a move's target prepares.
//!
//! An ordered topic cannot pass a waiting job without knowing its key. So such a job *reserves* the
//! memory for its key among the jobs, and an index uses its reservation first. Delayed records are
//! refused once the reservation cannot grow.
//!
//! The fourth account, the *overdraft*, has no limit, since it holds what cannot be refused. Those
//! are the keys of stored delayed jobs without a reservation, behind which a ready job could wait
//! for days, and the jobs that a partition brings from a move or a start. If those filled their
//! account, all partitions would stop. So they count only until it is *crowded*, at 62 %, and so do
//! reservations. That is above the 60 % that reservations reach by themselves, and below the 67 %
//! at which a small topic refuses records. An overdraft returns to the jobs as room becomes free.
//! Until then it counts against new ids and delays of its own partition, and against nothing else.
//!
//! `leases/tests/shared_budget.rs` checks the rule.

use super::{MEMORY_PER_GAP_BYTES, MemoryShareUsage};
use crate::defaults::GAPS_MAX;

/// The limit for new delayed records and dedup ids. The rest is kept for deliveries.
pub const DELAY_AND_DEDUP_MEMORY_PERCENT: u64 = 75;
const RESERVATION_MEMORY_PERCENT: u64 = 67;
const CROWDED_MEMORY_PERCENT: u64 = 62;
const _: () = {
    assert!(RESERVATION_MEMORY_PERCENT * 9 / 10 < CROWDED_MEMORY_PERCENT);
    assert!(CROWDED_MEMORY_PERCENT < DELAY_AND_DEDUP_MEMORY_PERCENT * 9 / 10);
};
const INDEX_MEMORY_PERCENT: u64 = 40;
const READ_AHEAD_MEMORY_PERCENT: u64 = 25;
const KEPT_RECORDS_MEMORY_PERCENT: u64 = 18;
const GAPS_MEMORY_PERCENT: u64 = 36;
const _: () = {
    assert!(DELAY_AND_DEDUP_MEMORY_PERCENT * 9 < 100 * 7);
    assert!(READ_AHEAD_MEMORY_PERCENT * 9 < INDEX_MEMORY_PERCENT * 7);
    assert!(KEPT_RECORDS_MEMORY_PERCENT * 9 < READ_AHEAD_MEMORY_PERCENT * 7);
    assert!(INDEX_MEMORY_PERCENT * 9 / 10 + CROWDED_MEMORY_PERCENT < 100);
};
/// An index below this size may use the last tenth of a limit, so that other topics' backlogs do
/// not turn off a small topic's replacing or fairness. It holds 500 keys, or 25,000 jobs.
const SMALL_INDEX_BYTES: u64 = 256 << 10;
/// The keys that an index may take for a consumer when it has no room: enough to share a read, and
/// about as much memory as an open log takes anyway.
pub(crate) const FEW_KEYS: usize = 32;

/// What a partition holds, and what the keys of its waiting jobs need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableMemory {
    /// The leases, the waiting jobs and the dedup ids.
    pub job_bytes: u64,
    /// The index of keys.
    pub index_bytes: u64,
    /// The records that are kept from reads for later deliveries.
    pub kept_bytes: u64,
    /// The gaps between the records that were never delivered.
    pub gap_bytes: u64,
    /// Whether the topic reads keys that no consumer has asked for.
    pub reads_ahead: bool,
    /// In an ordered topic, what the keys of its delayed jobs and retries take once indexed.
    pub waiting_key_bytes: u64,
    /// The part of that which is for delayed jobs.
    pub delayed_key_bytes: u64,
    /// The part of the index that is for delayed jobs, and so may be an overdraft.
    pub delayed_index_bytes: u64,
    /// The partition is still loading what it had before a move or a start.
    pub is_arriving: bool,
}

impl TableMemory {
    /// The same, without a reservation for keys that are not indexed yet. A move's target may have
    /// to drop its index, and should not keep memory from its own partitions before it needs it.
    #[must_use]
    pub fn as_far_as_indexed(self) -> Self {
        Self {
            waiting_key_bytes: self.waiting_key_bytes.min(self.index_bytes),
            delayed_key_bytes: self.delayed_key_bytes.min(self.index_bytes),
            ..self
        }
    }
}

/// The accounts of one partition, or their sums over a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryUsage {
    /// All four accounts together.
    pub total_bytes: u64,
    /// The account of the indexes.
    pub index_bytes: u64,
    /// The part of that which is read ahead: by fair and replacing topics, or as kept records.
    pub read_ahead_bytes: u64,
    /// The account of the gaps.
    pub gap_bytes: u64,
    /// The account of the overdraft.
    pub overdraft_bytes: u64,
}

impl DeliveryUsage {
    /// The account of the jobs. A node's sums are not read at one instant, so they may disagree.
    const fn job_bytes(self) -> u64 {
        let other_bytes = self.index_bytes + self.gap_bytes + self.overdraft_bytes;
        self.total_bytes.saturating_sub(other_bytes)
    }
}

/// What a partition has been charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryCharge {
    /// Its part of the node's sums.
    pub usage: DeliveryUsage,
    table: TableMemory,
    reserved_bytes: u64,
    /// The part of its overdraft that is jobs.
    job_overdraft_bytes: u64,
    /// What the keys take of the retries that it has arrived with.
    arrived_key_bytes: u64,
}

/// How much memory an index of keys may count on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum IndexRoom {
    /// It reads as far as its topic wants.
    #[default]
    Ample,
    /// It reads only what consumers need.
    Scarce,
    /// It holds only a few keys beyond those of its waiting jobs.
    Exhausted,
}

/// What a lease table may add to itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TableAllowance {
    /// There is no memory for further jobs.
    pub is_out_of_memory: bool,
    /// The room for further keys.
    pub index_room: IndexRoom,
    /// Not all waiting jobs could reserve the memory for their keys.
    pub is_overdrawn: bool,
}

/// Why a partition has no memory for further delayed records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayShortage {
    /// The jobs themselves do not fit.
    Jobs,
    /// The topic is ordered, so the keys of those jobs would have to fit too.
    Keys,
}

/// Why a purge of a key may add no further gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapShortage {
    /// The node's account for them is full.
    Node,
    /// The partition would have more than [`GAPS_MAX`].
    Partition,
}

/// A node's share for delivery state at one moment.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryBudget {
    /// The size of the share.
    pub limit_bytes: u64,
    /// The sums of all partitions' charges.
    pub used: DeliveryUsage,
}

/// An ordered topic has to index the retries that it arrives with, as it does its delayed jobs. The
/// keys of later retries count as index, which is what limits them.
fn arrived_key_bytes(before: &DeliveryCharge, table: TableMemory) -> u64 {
    let retry_key_bytes = table.waiting_key_bytes - table.delayed_key_bytes;

    match table.is_arriving {
        true => retry_key_bytes,
        false => retry_key_bytes.min(before.arrived_key_bytes),
    }
}

impl DeliveryBudget {
    /// The charge that takes the place of `before`, now that the partition holds `table`.
    pub fn charge(&self, before: &DeliveryCharge, table: TableMemory) -> DeliveryCharge {
        let reserved_bytes = self.reservation_bytes(before, table);
        let job_overdraft_bytes = self.job_overdraft_bytes(before, table);
        let arrived_key_bytes = arrived_key_bytes(before, table);

        // The index is paid from the reservation first. Of the rest, the keys that could not be
        // refused are an overdraft, and only the others count in the account of the indexes.
        let forced_bytes = (table.delayed_index_bytes + arrived_key_bytes).min(table.index_bytes);
        let key_overdraft_bytes = forced_bytes.saturating_sub(reserved_bytes);
        let paid_bytes = reserved_bytes + key_overdraft_bytes;
        let index_bytes = table.index_bytes.saturating_sub(paid_bytes);

        let read_ahead_bytes = if table.reads_ahead { index_bytes } else { 0 };
        let account_bytes = index_bytes + table.kept_bytes;
        let usage = DeliveryUsage {
            total_bytes: table.job_bytes + paid_bytes + account_bytes + table.gap_bytes,
            index_bytes: account_bytes,
            read_ahead_bytes: read_ahead_bytes + table.kept_bytes,
            gap_bytes: table.gap_bytes,
            overdraft_bytes: job_overdraft_bytes + key_overdraft_bytes,
        };
        DeliveryCharge {
            usage,
            table,
            reserved_bytes,
            job_overdraft_bytes,
            arrived_key_bytes,
        }
    }

    /// The jobs that do not fit before the account is crowded. Once a partition has arrived, this
    /// only shrinks, so the jobs that it takes later count like those of any other.
    fn job_overdraft_bytes(&self, before: &DeliveryCharge, table: TableMemory) -> u64 {
        let others_bytes = self.others_job_bytes(before);
        let free_bytes = self.crowded_bytes().saturating_sub(others_bytes);
        let excess_bytes = table.job_bytes.saturating_sub(free_bytes);

        match table.is_arriving {
            true => excess_bytes,
            false => excess_bytes.min(before.job_overdraft_bytes),
        }
    }

    const fn others_job_bytes(&self, own: &DeliveryCharge) -> u64 {
        self.used.job_bytes().saturating_sub(own.usage.job_bytes())
    }

    const fn crowded_bytes(&self) -> u64 {
        self.limit_bytes / 100 * CROWDED_MEMORY_PERCENT
    }

    /// The largest of three offers, up to what the keys of the waiting jobs need.
    fn reservation_bytes(&self, before: &DeliveryCharge, table: TableMemory) -> u64 {
        if table.waiting_key_bytes == 0 {
            return 0;
        }

        // What the partition has stays reserved, unless that could make others refuse records.
        let is_crowded = self.used.job_bytes() > self.crowded_bytes();
        let kept_bytes = if is_crowded { 0 } else { before.reserved_bytes };

        // The keys of its delayed jobs get all that they need within their limit, or nothing.
        let used_bytes = self.others_job_bytes(before) + table.job_bytes;
        let delays = self.share(RESERVATION_MEMORY_PERCENT, used_bytes, table.job_bytes);
        let fits = delays.may_reserve(table.delayed_key_bytes);
        let delayed_bytes = if fits { table.delayed_key_bytes } else { 0 };

        // Nobody has admitted the keys of retries, so they get only what is first come, first
        // served.
        let jobs = self.jobs(before, DELAY_AND_DEDUP_MEMORY_PERCENT);
        let unclaimed_bytes = jobs.first_come_bytes().saturating_sub(used_bytes);

        let granted_bytes = kept_bytes.max(delayed_bytes).max(unclaimed_bytes);
        granted_bytes.min(table.waiting_key_bytes)
    }

    /// Whether a partition's ids and delays may grow within `percent` of the share.
    pub const fn has_room_for_jobs(&self, own: &DeliveryCharge, percent: u64) -> bool {
        self.jobs_fit(own, percent, own.job_overdraft_bytes)
    }

    /// A partition that holds no jobs is always allowed a batch.
    const fn jobs_fit(&self, own: &DeliveryCharge, percent: u64, overdraft_bytes: u64) -> bool {
        let mut jobs = self.jobs(own, percent);
        jobs.used += overdraft_bytes;
        jobs.held == 0 || jobs.may_reserve(0)
    }

    /// Whether all accounts together leave room for anybody within `percent` of the share.
    pub const fn has_room_for_all(&self, percent: u64) -> bool {
        self.share(percent, self.used.total_bytes, u64::MAX)
            .may_reserve(0)
    }

    /// Why a partition has to refuse delayed records, if it has to.
    pub const fn delay_shortage(&self, own: &DeliveryCharge) -> Option<DelayShortage> {
        let has_reserved = own.reserved_bytes >= own.table.delayed_key_bytes;
        if has_reserved && self.has_room_for_jobs(own, DELAY_AND_DEDUP_MEMORY_PERCENT) {
            None
        } else if own.table.delayed_key_bytes > 0 {
            Some(DelayShortage::Keys)
        } else {
            Some(DelayShortage::Jobs)
        }
    }

    /// What a partition's lease table may add to itself. No index grows once the jobs and the
    /// indexes fill the share, but each may always take `FEW_KEYS` for a consumer.
    pub const fn allowance(&self, own: &DeliveryCharge) -> TableAllowance {
        let counted_bytes = self.used.job_bytes() + self.used.index_bytes;
        let reads_ahead = own.table.reads_ahead;
        let may_grow = match reads_ahead {
            true => counted_bytes < self.limit_bytes && self.ahead_fits(own, INDEX_MEMORY_PERCENT),
            false => self.index_fits(100, counted_bytes, own.usage.index_bytes),
        };

        let index_room = if !may_grow {
            IndexRoom::Exhausted
        } else if reads_ahead && !self.ahead_fits(own, READ_AHEAD_MEMORY_PERCENT) {
            IndexRoom::Scarce
        } else {
            IndexRoom::Ample
        };

        TableAllowance {
            // Each first delivery may become a retry. An overdraft stops none.
            is_out_of_memory: !self.jobs_fit(own, 100, 0),
            index_room,
            is_overdrawn: own.reserved_bytes < own.table.waiting_key_bytes,
        }
    }

    /// How much more a partition may keep of the records that it reads, for later deliveries.
    pub fn free_bytes_for_kept_records(&self, own: &DeliveryCharge) -> u64 {
        if self.allowance(own).index_room != IndexRoom::Ample {
            return 0;
        }

        let used_bytes = self.used.read_ahead_bytes;
        let held_bytes = own.usage.read_ahead_bytes;
        let share = self.share(KEPT_RECORDS_MEMORY_PERCENT, used_bytes, held_bytes);
        share.free_bytes()
    }

    /// Why a purge of a key may not add so many gaps to a partition, if it may not.
    pub const fn gap_shortage(
        &self,
        own: &DeliveryCharge,
        added_count: u64,
    ) -> Option<GapShortage> {
        // Such a step may be the very one that frees the memory.
        if added_count == 0 {
            return None;
        }

        let added_bytes = added_count * MEMORY_PER_GAP_BYTES;
        let held_bytes = own.usage.gap_bytes;
        let gaps = self.share(GAPS_MEMORY_PERCENT, self.used.gap_bytes, held_bytes);
        if held_bytes + added_bytes > GAPS_MAX as u64 * MEMORY_PER_GAP_BYTES {
            Some(GapShortage::Partition)
        } else if gaps.may_reserve(added_bytes) {
            None
        } else {
            Some(GapShortage::Node)
        }
    }

    /// Whether an index may grow while all that is read ahead stays within `percent`.
    const fn ahead_fits(&self, own: &DeliveryCharge, percent: u64) -> bool {
        let used_bytes = self.used.read_ahead_bytes;
        self.index_fits(percent, used_bytes, own.usage.read_ahead_bytes)
    }

    const fn index_fits(&self, percent: u64, used_bytes: u64, held_bytes: u64) -> bool {
        let indexes = MemoryShareUsage {
            is_privileged: held_bytes < SMALL_INDEX_BYTES,
            ..self.share(percent, used_bytes, held_bytes)
        };
        indexes.may_reserve(0)
    }

    const fn jobs(&self, own: &DeliveryCharge, percent: u64) -> MemoryShareUsage {
        let held_bytes = own.usage.job_bytes() + own.job_overdraft_bytes;
        self.share(percent, self.used.job_bytes(), held_bytes)
    }

    const fn share(&self, percent: u64, used_bytes: u64, held_bytes: u64) -> MemoryShareUsage {
        MemoryShareUsage {
            limit: self.limit_bytes / 100 * percent,
            used: used_bytes,
            held: held_bytes,
            is_privileged: false,
        }
    }
}
