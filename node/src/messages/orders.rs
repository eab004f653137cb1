//! An operator's questions and orders about one topic, as every shard of the cluster gets them.
//!
//! They cross the wire as JSON, so names here are an interface between releases: fields are only added.

use narad_core::consumers::{CONSUMERS_MAX, Holder, Sighting};
use narad_core::ids::{Epoch, Offset, PartitionIndex, RaftIndex, TopicId};
use narad_core::leases::{JobState, Listed};
use narad_wire::view::{CancelOutcome, JobAction};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Most jobs of one answer: a page or a screen shows fewer.
pub(crate) const JOBS_MAX: usize = 1_000;

/// A record's place in its topic.
pub type Place = (PartitionIndex, Offset);

/// An order with its topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueueOrder {
    /// The topic.
    pub topic: TopicId,
    /// The shard first applies the metadata up to here.
    pub applied: RaftIndex,
    /// What to do.
    pub what: Order,
}

/// What a shard is to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Let the deliveries end that began under earlier settings.
    Follow,
    /// Count the topic's records in the ingress WALs. With `wait`, count only those that are not delivered in time.
    Ingress {
        /// Whether to wait for their delivery.
        wait: bool,
    },
    /// Ack everything below these ends. An order that comes late cannot touch later records.
    Purge {
        /// Each partition's epoch and end.
        ends: BTreeMap<PartitionIndex, (Epoch, Offset)>,
    },
    /// Tell who has called, and who holds what.
    Consumers,
    /// List unfinished records.
    Jobs {
        /// Only those in this state.
        state: JobState,
        /// The first place.
        from: Place,
        /// The last partition.
        last: PartitionIndex,
        /// Most records.
        max: usize,
    },
    /// Settle one record.
    Settle {
        /// The record.
        place: Place,
        /// What becomes of it.
        action: JobAction,
        /// Who has ordered that, for a dead letter's story.
        by: String,
    },
    /// End the unfinished records that have a dedup id.
    Cancel {
        /// Their partition.
        partition: PartitionIndex,
        /// Their key.
        key: Option<Vec<u8>>,
        /// The id.
        dedup_id: Vec<u8>,
    },
}

/// The leases of one holder.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Holding {
    /// Their number.
    pub records: u64,
    /// The age in ms and the place of the oldest.
    pub oldest: (u64, Place),
}

/// What shards answer. The answers of several are merged.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// The partitions that have carried the order out.
    pub partitions: BTreeSet<PartitionIndex>,
    /// Records that were purged, or are in ingress WALs.
    pub records: u64,
    /// Consumers that have called or acked.
    pub seen: BTreeMap<Holder, Sighting>,
    /// Leases.
    pub held: BTreeMap<Holder, Holding>,
    /// The first jobs, by place.
    pub jobs: Vec<(PartitionIndex, Listed)>,
    /// What a cancel has found.
    pub cancelled: Option<CancelOutcome>,
    /// Dedup ids of purged records may still be within their window.
    pub has_ids: bool,
}

impl Outcome {
    pub(crate) fn hold(&mut self, holder: Holder, more: Holding) {
        let all = self
            .held
            .entry(holder)
            .or_insert(Holding { records: 0, ..more });
        all.records = all.records.saturating_add(more.records);
        // Of leases that were granted together, the first record is the one that keeps the frontier back.
        all.oldest = std::cmp::max_by_key(all.oldest, more.oldest, |(age_ms, place)| {
            (*age_ms, Reverse(*place))
        });
    }

    /// Takes in another answer. Beyond their bounds, the longest idle and the latest holders are left out.
    pub(crate) fn merge(&mut self, other: Self) {
        self.partitions.extend(other.partitions);
        self.records = self.records.saturating_add(other.records);
        self.cancelled = self.cancelled.max(other.cancelled);
        self.has_ids |= other.has_ids;
        for (holder, more) in other.seen {
            let all = self.seen.entry(holder).or_insert(Sighting {
                idle_ms: u64::MAX,
                ..Sighting::default()
            });
            all.identity = all.identity.take().or(more.identity);
            all.idle_ms = all.idle_ms.min(more.idle_ms);
            all.acks_per_s += more.acks_per_s;
        }
        for (holder, more) in other.held {
            self.hold(holder, more);
        }
        keep_first(&mut self.seen, |one| one.idle_ms);
        keep_first(&mut self.held, |one| u64::MAX - one.oldest.0);
        self.jobs.extend(other.jobs);
        self.jobs
            .sort_by_key(|(partition, job)| (*partition, job.offset));
        self.jobs.truncate(JOBS_MAX + 1);
    }
}

fn keep_first<T>(map: &mut BTreeMap<Holder, T>, rank: impl Fn(&T) -> u64) {
    let mut ranks: Vec<_> = map.iter().map(|(key, one)| (rank(one), *key)).collect();
    ranks.sort_unstable();
    for (_, key) in ranks.iter().skip(CONSUMERS_MAX) {
        map.remove(key);
    }
}
