//! An operator's queries and commands for one topic, which are sent to every shard of the cluster.
//!
//! They cross the wire as JSON, so names here are an interface between releases: fields are only
//! added.

use narad_core::consumers::{ConsumerActivity, LeaseHolderHash, TRACKED_CONSUMERS_MAX};
use narad_core::ids::{Epoch, Offset, PartitionIndex, RaftIndex, TopicId};
use narad_core::leases::{FailureReason, JobState, KeyJobCounts, LISTED_KEYS_MAX, UnfinishedJob};
use narad_wire::view::{CancelOutcome, JobAction};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Most jobs in one response; a web page or a terminal shows fewer.
pub const LISTED_JOBS_MAX: usize = 1_000;

/// A record's partition and offset.
pub type RecordPosition = (PartitionIndex, Offset);

/// Each partition's ownership epoch, and the offset up to which it is purged.
pub type PurgeEnds = BTreeMap<PartitionIndex, (Epoch, Offset)>;

/// An operator's command, with the topic that it applies to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueueCommandRequest {
    /// The topic that the operator's command applies to.
    pub topic: TopicId,
    /// The shard waits until this metadata index is applied before it runs the command.
    pub applied: RaftIndex,
    /// The operator's command to run on the topic.
    pub what: QueueCommand,
}

/// An operator's command or query that a shard runs on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueCommand {
    /// Wait for the deliveries that began under the topic's earlier settings to finish.
    Follow,
    /// Count the topic's records in the ingress WALs. With `wait`, count only those that do not
    /// reach their partitions in time.
    Ingress {
        /// Whether to wait first for the records in the ingress WALs to reach their partitions.
        wait: bool,
        /// Count only this partition's records with dedup ids.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ids_in: Option<PartitionIndex>,
    },
    /// Ack all records below these offsets. A delayed command therefore cannot purge newer records.
    Purge {
        /// Where the purge ends.
        ends: PurgeEnds,
    },
    /// As [`Self::Purge`], for the records of one key. It is a command of its own, since an earlier
    /// release would ignore a key in that one, and purge everything.
    PurgeKey {
        /// Where the purge ends.
        ends: PurgeEnds,
        /// The key, which is not empty.
        key: Vec<u8>,
        /// Only count the records.
        dry_run: bool,
    },
    /// List the keys that have the most jobs.
    Keys {
        /// Most keys to list.
        max: usize,
    },
    /// List the recent consumers and the leases that each holds.
    Consumers,
    /// List unfinished records.
    Jobs {
        /// List only jobs in this state.
        state: Option<JobState>,
        /// The partition and offset at which the list starts.
        from: RecordPosition,
        /// The last partition to include in the job list.
        last: PartitionIndex,
        /// Most jobs to list.
        max: usize,
    },
    /// List the last unfinished records of some partitions.
    NewestJobs {
        /// List only jobs in this state.
        state: Option<JobState>,
        /// The partitions, each with the offset below which its jobs are listed.
        below: Vec<RecordPosition>,
        /// Most jobs to list of each partition.
        max_each: usize,
    },
    /// Tell the details of these jobs' last failures.
    Details {
        /// The partition and offset of each job.
        places: Vec<RecordPosition>,
    },
    /// Give back, dead-letter or discard one record on an operator's command.
    Settle {
        /// The partition and offset of the record to settle.
        place: RecordPosition,
        /// The action to apply to the record.
        action: JobAction,
        /// The user who gave the command, for the dead-letter headers.
        by: String,
    },
    /// Keep a record from consumers and other claims while it is sent back. Settling it ends the
    /// claim.
    Claim {
        /// The partition and offset of the record.
        place: RecordPosition,
    },
    /// End the claim of a record that could not be sent back.
    Unclaim {
        /// The partition and offset of the record.
        place: RecordPosition,
    },
    /// Cancel the unfinished records with a given dedup id.
    Cancel {
        /// The partition of the records to cancel.
        partition: PartitionIndex,
        /// The key of the records to cancel.
        key: Option<Vec<u8>>,
        /// The dedup id of the records to cancel.
        dedup_id: Vec<u8>,
    },
}

/// A summary of the leases that one consumer holds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerLeaseSummary {
    /// The number of records that the consumer has leased.
    pub records: u64,
    /// The oldest lease's age in ms, and its partition and offset.
    pub oldest: (u64, RecordPosition),
}

/// A shard's response to an operator's command. Responses of several shards are merged.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueCommandOutcome {
    /// The partitions on which the command has run.
    pub partitions: BTreeSet<PartitionIndex>,
    /// The number of records purged, counted in the ingress WALs, or left out of a listing of keys.
    pub records: u64,
    /// The recent activity of each consumer that has polled or acked.
    pub seen: BTreeMap<LeaseHolderHash, ConsumerActivity>,
    /// The leases of each consumer.
    pub held: BTreeMap<LeaseHolderHash, ConsumerLeaseSummary>,
    /// The first matching jobs, sorted by partition and offset.
    pub jobs: Vec<(PartitionIndex, UnfinishedJob)>,
    /// Why those of the `jobs` that have failed did so, in the same order.
    pub reasons: Vec<(RecordPosition, FailureReason)>,
    /// The details that were asked for, as far as they are known.
    pub details: Vec<(RecordPosition, String)>,
    /// The state in which a cancel found its job.
    pub cancelled: Option<CancelOutcome>,
    /// Dedup ids of purged records may still be within their window.
    pub has_ids: bool,
    /// The keys with the most jobs, the largest first.
    pub keys: Vec<(PartitionIndex, KeyJobCounts)>,
    /// The partitions in which the purge of a key is not complete, each with the reason.
    pub stopped: BTreeMap<PartitionIndex, String>,
    /// The offsets that the purge of a key has yet to look through, where it goes on by itself.
    pub remaining: u64,
}

impl QueueCommandOutcome {
    /// Lists a job behind those of lower partitions and offsets.
    pub fn add_job(
        &mut self,
        partition: PartitionIndex,
        job: UnfinishedJob,
        reason: Option<FailureReason>,
    ) {
        self.jobs.push((partition, job));
        self.reasons
            .extend(reason.map(|reason| ((partition, job.offset), reason)));
    }

    /// Why the last delivery of a listed job has failed.
    pub fn reason(&self, place: RecordPosition) -> Option<&FailureReason> {
        let at = self.reasons.binary_search_by_key(&place, |(of, _)| *of);
        Some(&self.reasons[at.ok()?].1)
    }

    pub fn add_consumer_lease_summary(
        &mut self,
        holder: LeaseHolderHash,
        more: ConsumerLeaseSummary,
    ) {
        let all = self
            .held
            .entry(holder)
            .or_insert(ConsumerLeaseSummary { records: 0, ..more });
        all.records = all.records.saturating_add(more.records);
        // Among equally old leases, report the lowest offset, since it keeps the acked offset from
        // advancing.
        all.oldest = std::cmp::max_by_key(all.oldest, more.oldest, |(age_ms, place)| {
            (*age_ms, Reverse(*place))
        });
    }

    /// Merges another response into this one. Over the size limit, the consumers that are idle
    /// longest and those with the newest leases are dropped.
    pub fn merge(&mut self, other: Self) {
        self.partitions.extend(other.partitions);
        self.records = self.records.saturating_add(other.records);
        self.cancelled = self.cancelled.max(other.cancelled);
        self.has_ids |= other.has_ids;

        for (holder, addition) in other.seen {
            let merged = self.seen.entry(holder).or_insert(ConsumerActivity {
                idle_ms: u64::MAX,
                ..ConsumerActivity::default()
            });
            merged.identity = merged.identity.take().or(addition.identity);
            merged.idle_ms = merged.idle_ms.min(addition.idle_ms);
            merged.acks_per_s += addition.acks_per_s;
        }
        for (holder, addition) in other.held {
            self.add_consumer_lease_summary(holder, addition);
        }

        keep_first(&mut self.seen, |consumer| consumer.idle_ms);
        keep_first(&mut self.held, |leases| u64::MAX - leases.oldest.0);

        self.jobs.extend(other.jobs);
        self.jobs
            .sort_by_key(|(partition, job)| (*partition, job.offset));
        self.jobs.truncate(LISTED_JOBS_MAX + 1);

        self.reasons.extend(other.reasons);
        self.reasons.sort_by_key(|(place, _)| *place);
        self.reasons.truncate(LISTED_JOBS_MAX + 1);
        self.details.extend(other.details);
        self.stopped.extend(other.stopped);
        self.remaining = self.remaining.saturating_add(other.remaining);

        self.keys.extend(other.keys);
        self.keys
            .sort_by_key(|(partition, jobs)| (Reverse(jobs.total()), *partition, jobs.sample));
        self.keys.truncate(LISTED_KEYS_MAX);
    }
}

fn keep_first<T>(map: &mut BTreeMap<LeaseHolderHash, T>, rank: impl Fn(&T) -> u64) {
    let mut ranks: Vec<_> = map.iter().map(|(key, value)| (rank(value), *key)).collect();
    ranks.sort_unstable();
    for (_, key) in ranks.iter().skip(TRACKED_CONSUMERS_MAX) {
        map.remove(key);
    }
}
