//! Divides a node's memory budget into shares by purpose, and limits how much of a share one client
//! may use.
//!
//! Invariants: the shares and the fixed parts add up to at most the budget. Heavy clients cannot
//! starve a client that uses little, and a last reserve is kept for nodes and operators.

mod delivery;

pub(crate) use delivery::FEW_KEYS;
pub use delivery::{
    DELAY_AND_DEDUP_MEMORY_PERCENT, DelayShortage, DeliveryBudget, DeliveryCharge, DeliveryUsage,
    GapShortage, IndexRoom, TableAllowance, TableMemory,
};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Fixed memory of a node: the program, its threads, the metadata, and the buffers with which it
/// sends and receives moves.
const BASE_BYTES: u64 = 100 * MIB;
/// Fixed memory of a shard: its disk buffers, its dispatcher's window and its batches for child
/// topics.
const SHARD_BYTES: u64 = 40 * MIB;
/// The minimum memory per shard to divide into shares: every share then fits several of the largest
/// batches.
const DIVIDED_MIN_BYTES: u64 = 96 * MIB;
/// Memory cost of an idle connection with its TLS state and buffers.
pub const MEMORY_PER_CONNECTION_BYTES: u64 = 48 * KIB;
/// Memory cost of a record that waits for a retry.
pub const MEMORY_PER_RETRY_BYTES: u64 = 48;
/// Memory cost of a reason that retries share, beside its text.
pub const MEMORY_PER_REASON_BYTES: u64 = 128;
/// Memory cost of a dedup id within its window.
pub const MEMORY_PER_DEDUP_ID_BYTES: u64 = 96;
/// Memory cost of a record that waits for an earlier record of its key, in an ordered topic.
pub const KEY_BLOCKED_RECORD_BYTES: u64 = 64;
/// Memory cost of a key of an ordered topic that has an unfinished record.
pub const MEMORY_PER_ORDERED_KEY_BYTES: u64 = 176;
/// What a key of a replacing topic costs beyond that.
pub const MEMORY_PER_REPLACING_KEY_BYTES: u64 = 128;
/// What an unfinished record of a replacing topic costs beyond that.
pub const MEMORY_PER_VERSION_BYTES: u64 = 32;
/// Memory cost of a key of a fair topic that has a due or leased job.
pub const MEMORY_PER_FAIR_KEY_BYTES: u64 = 448;
/// Memory cost of consecutive waiting records of one key, in a fair topic.
pub const MEMORY_PER_FAIR_RANGE_BYTES: u64 = 32;
/// Memory cost of a gap among the records that were never delivered.
pub const MEMORY_PER_GAP_BYTES: u64 = 32;
/// Memory cost of a record whose key a move has brought, until the key is indexed.
pub const MEMORY_PER_KEY_SUMMARY_BYTES: u64 = 64;
/// Memory cost of a leased record.
pub const MEMORY_PER_LEASE_BYTES: u64 = 160;
/// Memory cost of a long poll.
pub const MEMORY_PER_LONG_POLL_BYTES: u64 = 22 * KIB;

const fn fixed_bytes(shards: u32) -> u64 {
    BASE_BYTES + shards as u64 * SHARD_BYTES
}

/// The minimum memory budget of a node with this number of shards.
pub const fn min_memory_budget_bytes(shards: u32) -> u64 {
    fixed_bytes(shards) + shards as u64 * DIVIDED_MIN_BYTES
}

/// The default memory budget of a node. It leaves half of a machine to others, and a quarter of a
/// cgroup's limit for what the allocator and the kernel keep.
pub fn default_memory_budget_bytes(machine_bytes: u64, cgroup_bytes: Option<u64>) -> u64 {
    let of_cgroup = cgroup_bytes.map_or(u64::MAX, |limit| limit / 4 * 3);
    (machine_bytes / 2).min(of_cgroup)
}

/// The shares of a budget, in bytes. All but `delivery` are those of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryShares {
    /// Memory for requests, from their first byte until they are answered.
    pub requests: u64,
    /// Memory for responses, from before they are built until the client has received them.
    pub answers: u64,
    /// Memory for open connections.
    pub connections: u64,
    /// Memory for waiting long polls.
    pub polls: u64,
    /// Memory for caching the recent records and read-ahead of all logs.
    pub caches: u64,
    /// Memory for the leases and waiting records of the whole node, since one partition may need
    /// most of it.
    pub delivery: u64,
}

impl MemoryShares {
    /// Computes the shares of a memory budget of at least [`min_memory_budget_bytes`].
    pub const fn from_budget(memory_bytes: u64, shards: u32) -> Self {
        let percent = memory_bytes.saturating_sub(fixed_bytes(shards)) / 100;
        let shard_percent = percent / shards as u64;
        Self {
            requests: 22 * shard_percent,
            answers: 22 * shard_percent,
            connections: 13 * shard_percent,
            polls: 18 * shard_percent,
            caches: 10 * shard_percent,
            delivery: 15 * percent,
        }
    }
}

/// The usage of one memory share, in total and by one holder (a client or a node).
#[derive(Clone, Copy, Debug)]
pub struct MemoryShareUsage {
    /// The size of this share of the memory budget, in bytes.
    pub limit: u64,
    /// Bytes of the memory share that all clients and nodes use together.
    pub used: u64,
    /// Bytes of the memory share that the requesting client or node uses.
    pub held: u64,
    /// Whether the requester is a node or an operator, and so may use the share's last reserve.
    pub is_privileged: bool,
}

impl MemoryShareUsage {
    /// Whether the holder may reserve `more` bytes. The first 70 % of the share are first come,
    /// first served. Beyond that, no holder gets more than remains free, so each further large
    /// holder leaves half. The last 10 % are for nodes and operators.
    pub const fn may_reserve(self, more: u64) -> bool {
        let ceiling = self.ceiling_bytes();
        let used = self.used.saturating_add(more);
        used <= self.first_come_bytes()
            || (used <= ceiling && self.held.saturating_add(more) <= ceiling - used)
    }

    /// The most that the holder [may reserve](Self::may_reserve).
    fn free_bytes(self) -> u64 {
        let first_come_bytes = self.first_come_bytes().saturating_sub(self.used);
        let contested_bytes = self.ceiling_bytes().saturating_sub(self.used + self.held);
        first_come_bytes.max(contested_bytes / 2)
    }

    const fn ceiling_bytes(self) -> u64 {
        match self.is_privileged {
            true => self.limit,
            false => self.limit / 10 * 9,
        }
    }

    const fn first_come_bytes(self) -> u64 {
        self.limit / 10 * 7
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_never_exceed_the_budget() {
        for shards in [1, 2, 7, 64, 512] {
            for memory in [1, 3, 100].map(|times| times * min_memory_budget_bytes(shards)) {
                let shares = MemoryShares::from_budget(memory, shards);
                let per_shard = shares.requests
                    + shares.answers
                    + shares.connections
                    + shares.polls
                    + shares.caches;
                let all = fixed_bytes(shards) + u64::from(shards) * per_shard + shares.delivery;
                assert!(all <= memory && all > memory / 100 * 99);
                assert!(shares.requests > 20 * MIB);
            }
        }
        assert!(min_memory_budget_bytes(1) <= 256 * MIB && min_memory_budget_bytes(2) <= 512 * MIB);
    }

    #[test]
    fn greedy_holders_leave_room_for_a_modest_one_and_for_operators() {
        let limit = 100_000;
        let mut used = 0;
        let mut taken = [0; 20];
        let standing = |used, held, is_privileged| MemoryShareUsage {
            limit,
            used,
            held,
            is_privileged,
        };
        for (greedy, held) in taken.iter_mut().enumerate() {
            while standing(used, *held, false).may_reserve(1) {
                used += 1;
                *held += 1;
            }
            assert!(greedy > 3 || standing(used, 0, false).may_reserve(1_000));
        }
        assert_eq!(taken[..3], [70_000, 10_000, 5_000]);
        assert!(standing(used, 0, true).may_reserve(5_000));
    }
}
