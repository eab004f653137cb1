//! The settings of a topic, defined once for metadata, the wire, JSON and the command line.

use super::Rate;
use crate::backoff::Doubling;
use crate::defaults::{
    ACKED_AHEAD_MAX, CLOCK_JUMP_MS, DEDUP_WINDOW_MS, LEASES_MAX, RECORD_MAX_BYTES, VISIBILITY_MS,
};
use crate::features::Feature;
use crate::ids::{Epoch, Offset, PartitionIndex, TopicName, WallMs};
use core::hash::Hasher;
use serde::{Deserialize, Serialize};

/// Calls a macro with one row a setting: help, names, stored type and default, type on the wire,
/// unit of the flag.
#[macro_export]
macro_rules! topic_settings {
    ($then:ident) => {
        $then! {
            /// How long a lease lasts: ms, or as in 5m (default: 30000)
            VisibilityMs visibility_ms: u64 = VISIBILITY_MS, u64, MS;
            /// Delete records at this age: ms, or as in 7d (default: keep all)
            RetentionMs retention_ms: Option<u64> = None, u64, MS;
            /// Bytes that a partition keeps, roughly, as in 10GiB (default: all)
            RetentionBytes retention_bytes: Option<u64> = None, u64, SIZE;
            /// Largest key and value, as in 64KiB (default, and at most: 1MiB)
            MaxRecordBytes max_record_bytes: u32 = RECORD_MAX_BYTES, u32, SIZE;
            /// Deliveries before a record is a dead letter (default: no limit)
            MaxDeliveries max_deliveries: Option<u32> = None, u32, N;
            /// The dead-letter topic; "" for none
            DeadLetter dead_letter: Option<TopicName> = None, String, TOPIC;
            /// Leases in a partition (default: 1024; below it, retries count too)
            MaxLeases max_leases: u32 = LEASES_MAX as u32, u32, N;
            /// Has no effect
            MaxAckedAhead max_acked_ahead: u32 = ACKED_AHEAD_MAX as u32, u32, N;
            /// Doubling wait before a retry, as in 1s..10m (default: "", none)
            RetryBackoff retry_backoff: Option<Backoff> = None, String, RANGE;
            /// Refuse produce at this size, as in 50GiB; for administrators
            QuotaBytes quota_bytes: Option<u64> = None, u64, SIZE;
            /// How long a dedup id is remembered: ms, or as in 10m (default: 5m; at most 24h)
            DedupWindowMs dedup_window_ms: u64 = DEDUP_WINDOW_MS, u64, MS;
            /// Deliver each key's records in order. Only at creation; produce then waits out a
            /// move's freeze, and fails while the owner is dead
            Ordered ordered: bool = false, bool, BOOL;
            /// Delete records once they are acked and every child has them
            DeleteAcked delete_acked: bool = false, bool, BOOL;
            /// Only feed children: a record counts as acked once they have it
            FeedOnly feed_only: bool = false, bool, BOOL;
            /// Deliver nothing; produce and acks go on
            Paused paused: bool = false, bool, BOOL;
            /// Keep a dedup id until its job is done, and allow cancels by id
            DedupUntilDone dedup_until_done: bool = false, bool, BOOL;
            /// Most deliveries, as in 100/s or 5/min, split among the partitions
            MaxRate max_rate: Option<Rate> = None, String, RATE;
            /// A record replaces the waiting job of its key; only at creation
            ReplaceWaiting replace_waiting: bool = false, bool, BOOL;
            /// Let keys take turns, so that no backlog holds up the others
            Fair fair: bool = false, bool, BOOL;
            /// Jobs of one key in flight, up to 1024 (default: 0, no limit)
            KeyMaxLeases key_max_leases: Option<u32> = None, u32, N;
        }
    };
}

/// The rows that are always stored. The others are stored only when set, since the last release
/// refuses a field that it does not know.
const ALWAYS_STORED: usize = 8;

macro_rules! stored {
    ($($(#[$doc:meta])* $variant:ident $field:ident: $stored:ty = $default:expr, $sent:ty, $unit:ident;)*) => {
        /// Settings of a topic.
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct TopicSettings { $($(#[$doc])* pub $field: $stored,)* }

        /// One of the [`TopicSettings`], by name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Setting { $($(#[$doc])* $variant,)* }

        impl Setting {
            /// The setting's name, as in `retention_ms`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => stringify!($field),)* }
            }
        }

        impl TopicSettings {
            /// The settings that do not have their default.
            pub fn chosen(&self) -> impl Iterator<Item = Setting> + use<> {
                self.differences(&Self::default())
            }

            /// The settings whose values differ in `other`.
            pub fn differences(&self, other: &Self) -> impl Iterator<Item = Setting> + use<> {
                [$((self.$field != other.$field).then_some(Setting::$variant)),*].into_iter().flatten()
            }

            /// Copies the value of one setting from `from`.
            pub fn adopt(&mut self, setting: Setting, from: &Self) {
                match setting { $(Setting::$variant => self.$field.clone_from(&from.$field),)* }
            }
        }

        impl Default for TopicSettings {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        impl Serialize for TopicSettings {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap;
                let mut map = to.serialize_map(None)?;
                let default = Self::default();
                $(if (Setting::$variant as usize) < ALWAYS_STORED || self.$field != default.$field {
                    map.serialize_entry(stringify!($field), &self.$field)?;
                })*
                map.end()
            }
        }
    };
}
topic_settings!(stored);

impl Setting {
    /// Whether a topic keeps the value with which it was created.
    pub const fn is_fixed_at_creation(self) -> bool {
        matches!(self, Self::Ordered | Self::ReplaceWaiting)
    }

    /// The feature that must be finalised before a command may use this setting.
    pub const fn feature(self) -> Option<Feature> {
        match self {
            Self::VisibilityMs
            | Self::RetentionMs
            | Self::RetentionBytes
            | Self::MaxRecordBytes
            | Self::MaxDeliveries
            | Self::DeadLetter
            | Self::MaxLeases
            | Self::MaxAckedAhead
            | Self::RetryBackoff
            | Self::QuotaBytes
            | Self::DedupWindowMs
            | Self::Ordered
            | Self::DeleteAcked
            | Self::FeedOnly
            | Self::Paused
            | Self::DedupUntilDone
            | Self::MaxRate => None,
            Self::ReplaceWaiting => Some(Feature::ReplaceWaiting),
            Self::Fair | Self::KeyMaxLeases => Some(Feature::FairKeys),
        }
    }
}

impl TopicSettings {
    /// Whether a record with a key must go to that key's partition, even if its owner is away.
    pub const fn pins_keys(&self) -> bool {
        self.ordered || self.key_max_leases.is_some()
    }

    /// What kind of topic this is and what binds its records to their partitions, in words, if it
    /// cannot get more partitions.
    pub const fn obstacle_to_growth(&self) -> Option<(&'static str, &'static str)> {
        // A replacing topic is ordered too, but its user has not asked for that.
        if self.replace_waiting {
            Some(("a topic with replace_waiting", "keys"))
        } else if self.ordered {
            Some(("an ordered topic", "keys"))
        } else if self.dedup_until_done {
            Some(("a topic with dedup_until_done", "ids"))
        } else if self.key_max_leases.is_some() {
            Some(("a topic with key_max_leases", "keys"))
        } else {
            None
        }
    }

    /// Whether the topic's keys take turns, which a bound implies.
    pub const fn takes_turns(&self) -> bool {
        self.fair || self.key_max_leases.is_some()
    }
}

/// How long a failed record waits: `min_ms` after its first delivery, and twice as long after each
/// further one, up to `max_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backoff {
    /// The shortest delay before a retry.
    pub min_ms: u64,
    /// The longest delay before a retry.
    pub max_ms: u64,
}

impl Backoff {
    /// The wait after a number of deliveries. `seed` moves it by up to a quarter within the two
    /// bounds, so that records that failed together do not return together.
    pub fn delay_ms(self, deliveries: u32, seed: u64) -> u64 {
        let middle = Doubling::from_ms(self.min_ms, self.max_ms).wait_ms(deliveries);
        let low = (middle - middle / 4).max(self.min_ms);
        let high = middle.saturating_add(middle / 4).min(self.max_ms);
        // Fibonacci hashing spreads consecutive seeds evenly.
        let fraction = u128::from(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        low + ((fraction * (u128::from(high.saturating_sub(low)) + 1)) >> 64) as u64
    }
}

/// Which records with one dedup id are repeats of each other. By default, those with one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DedupScope {
    /// Records with the same dedup id are duplicates even if their keys differ.
    pub across_keys: bool,
    /// Deduplication restarts at this time: a record accepted later is never a duplicate of one
    /// accepted until then.
    pub cleared: WallMs,
}

impl DedupScope {
    /// Hashes the parts of a record that decide whether it is a duplicate.
    pub fn hash_id(
        self,
        key: Option<&[u8]>,
        id: &[u8],
        accepted: WallMs,
        hasher: &mut impl Hasher,
    ) {
        let key = key.filter(|_| !self.across_keys);
        hasher.write_usize(
            2 * key.map_or(0, |key| key.len() + 1) + usize::from(accepted > self.cleared),
        );
        hasher.write(key.unwrap_or_default());
        hasher.write(id);
    }
}

/// The records of a partition whose dedup ids a purge has freed. They go by offset, because the
/// clocks that accept records differ. This deletes nothing: at worst a repeat is stored once more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgedDedupRange {
    /// The purged partition.
    pub partition: PartitionIndex,
    /// The partition's ownership epoch at the purge.
    pub epoch: Epoch,
    /// The end of the purged records.
    pub end: Offset,
    /// The time of the purge.
    pub at: WallMs,
}

impl PurgedDedupRange {
    /// Whether the purge freed this record's dedup id. A record clearly younger than the purge only
    /// reuses a purged offset, as after a forced promotion.
    pub fn contains_record(self, offset: Offset, accepted: WallMs) -> bool {
        offset < self.end && accepted.0 <= self.at.0.saturating_add(CLOCK_JUMP_MS)
    }
}
