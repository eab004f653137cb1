//! Tracks consumers for display: which consumer holds a lease, and each consumer's recent activity
//! on one shard.
//!
//! A lease's nonce carries a hash of its consumer's identity. So the holder is saved and moved with
//! the lease at no cost, and only the names behind the hashes are kept here, in memory.
//!
//! Invariants: no delivery decision depends on this data; the oldest entries are evicted at
//! [`TRACKED_CONSUMERS_MAX`].

use crate::ids::{MonoMs, Nonce, TopicId};
use crate::routing;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Consumers that one shard remembers: about 1.5 MiB.
pub const TRACKED_CONSUMERS_MAX: usize = 4_096;
/// Longest name of a consumer: a program, a host name and a process id fit.
pub const NAME_MAX_BYTES: usize = 128;
/// A consumer without leases is listed for this long after its last call, which may have been a
/// poll of a minute.
pub const IDLE_CONSUMER_LISTED_MS: u64 = 70_000;
/// The window for measuring ack rates. A rate is the mean over one to two windows.
const WINDOW_MS: u64 = 5_000;

/// A hash that identifies a consumer. It is embedded in the nonces of the consumer's leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaseHolderHash(pub u32);

impl LeaseHolderHash {
    /// Hashes the parts of a consumer's identity. The result is never 0, which means no holder on
    /// the wire.
    pub fn from_identity(parts: [&[u8]; 3]) -> Self {
        let mixed = parts.iter().fold(0_u64, |all, part| {
            all.rotate_left(21) ^ routing::stable_hash(part)
        });
        Self(((mixed ^ (mixed >> 32)) as u32).max(1))
    }

    /// The holder of a lease.
    pub const fn from_nonce(nonce: Nonce) -> Self {
        Self((nonce.0 >> 32) as u32)
    }

    pub(crate) const fn make_lease_nonce(self, count: u64) -> Nonce {
        Nonce(((self.0 as u64) << 32) | (count as u32 as u64))
    }
}

/// A consumer's name, user and address, as seen by the node that it is connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The name that the consumer gave; may be empty.
    pub name: String,
    /// The consumer's user; empty without a login.
    pub user: String,
    /// The consumer's IP address.
    pub address: String,
}

/// A consumer's recent activity on one shard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConsumerActivity {
    /// The consumer's identity, known only on shards that received its requests.
    pub identity: Option<Identity>,
    /// Time since the consumer's last call or ack.
    pub idle_ms: u64,
    /// The consumer's acks at this shard's partitions.
    pub acks_per_s: f64,
}

#[derive(Default)]
struct Entry {
    identity: Option<Identity>,
    seen: MonoMs,
    /// The index of the latest rate window with an ack, and the ack counts of the previous window
    /// and that window.
    acks: (u64, [u64; 2]),
}

impl Entry {
    fn acks_at(&self, now: MonoMs) -> [u64; 2] {
        let (window, [before, latest]) = self.acks;
        match (now.0 / WINDOW_MS).saturating_sub(window) {
            0 => [before, latest],
            1 => [latest, 0],
            _ => [0, 0],
        }
    }
}

/// The consumers that one shard has seen.
#[derive(Default)]
pub struct ConsumerActivityTable(BTreeMap<(TopicId, LeaseHolderHash), Entry>);

impl ConsumerActivityTable {
    fn entry(&mut self, topic: TopicId, holder: LeaseHolderHash, now: MonoMs) -> &mut Entry {
        if self.0.len() >= TRACKED_CONSUMERS_MAX && !self.0.contains_key(&(topic, holder)) {
            // Evict the oldest quarter at once, so that sorting is rare.
            let mut ages: Vec<_> = self
                .0
                .iter()
                .map(|(key, entry)| (entry.seen, *key))
                .collect();
            ages.sort_unstable();
            for (_, key) in &ages[..TRACKED_CONSUMERS_MAX / 4] {
                self.0.remove(key);
            }
        }
        let entry = self.0.entry((topic, holder)).or_default();
        entry.seen = now;
        entry
    }

    /// Forgets the consumers of deleted topics.
    pub fn retain_topics(&mut self, keep: &dyn Fn(TopicId) -> bool) {
        self.0.retain(|(topic, _), _| keep(*topic));
    }

    /// Records that a consumer has sent a request, which keeps it listed as active.
    pub fn record_request(
        &mut self,
        topic: TopicId,
        holder: LeaseHolderHash,
        now: MonoMs,
        identity: impl FnOnce() -> Identity,
    ) {
        self.entry(topic, holder, now)
            .identity
            .get_or_insert_with(identity);
    }

    /// Adds acks to a consumer's ack rate.
    pub fn record_acks(
        &mut self,
        topic: TopicId,
        holder: LeaseHolderHash,
        now: MonoMs,
        records: u64,
    ) {
        let entry = self.entry(topic, holder, now);
        let [before, latest] = entry.acks_at(now);
        entry.acks = (now.0 / WINDOW_MS, [before, latest + records]);
    }

    /// The consumers of a topic.
    pub fn for_topic(
        &self,
        topic: TopicId,
        now: MonoMs,
    ) -> impl Iterator<Item = (LeaseHolderHash, ConsumerActivity)> {
        let entries = self
            .0
            .range((topic, LeaseHolderHash(0))..=(topic, LeaseHolderHash(u32::MAX)));
        entries.map(move |((_, holder), entry)| {
            let acks: u64 = entry.acks_at(now).iter().sum();
            let sighting = ConsumerActivity {
                identity: entry.identity.clone(),
                idle_ms: now.since(entry.seen),
                acks_per_s: acks as f64 * 1e3 / (WINDOW_MS + now.0 % WINDOW_MS) as f64,
            };
            (*holder, sighting)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1);

    #[test]
    fn a_steady_rate_is_shown_and_fades() {
        let mut seen = ConsumerActivityTable::default();
        for ms in (0..22_000).step_by(100) {
            seen.record_acks(TOPIC, LeaseHolderHash(7), MonoMs(ms), 5);
        }
        let rate = |ms| {
            seen.for_topic(TOPIC, MonoMs(ms))
                .next()
                .unwrap()
                .1
                .acks_per_s
        };
        assert_eq!([rate(22_000), rate(30_000)], [50.0, 0.0]);
    }

    #[test]
    fn a_flood_of_names_leaves_a_consumer_that_goes_on_calling() {
        let mut seen = ConsumerActivityTable::default();
        for count in 0..5 * TRACKED_CONSUMERS_MAX as u32 {
            let now = MonoMs(count.into());
            seen.record_request(TOPIC, LeaseHolderHash(count + 2), now, Identity::default);
            if count % 1_000 == 0 {
                seen.record_request(TOPIC, LeaseHolderHash(1), now, || {
                    (count == 0).then(Identity::default).unwrap()
                });
            }
            assert!(seen.0.len() <= TRACKED_CONSUMERS_MAX);
        }
    }

    #[test]
    fn each_part_of_an_identity_counts() {
        let holder = LeaseHolderHash::from_identity([b"a", b"b", b""]);
        assert_ne!(holder, LeaseHolderHash::from_identity([b"b", b"a", b""]));
        assert_ne!(holder, LeaseHolderHash::from_identity([b"a", b"b", b"c"]));
        assert_eq!(
            LeaseHolderHash::from_nonce(holder.make_lease_nonce(u64::MAX)),
            holder
        );
    }
}
