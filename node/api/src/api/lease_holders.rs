//! Lists a topic's consumers, and its unacked records with their delivery counts, times and
//! reasons.

use super::move_retry::read_records_at_owner;
use super::queues::UnreachedNodes;
use super::{Api, CallPermits, LargeResponseKind};
use narad_base::faults;
use narad_base::lookup::{resolve_topic_with_partition, topic_in_local_metadata};
use narad_base::messages::commands::{
    LISTED_JOBS_MAX, QueueCommand, QueueCommandOutcome, RecordPosition,
};
use narad_base::messages::{LeaseRef, ReplayRange};
use narad_base::security::audit;
use narad_core::access::Operation;
use narad_core::consumers::{IDLE_CONSUMER_LISTED_MS, Identity, LeaseHolderHash, NAME_MAX_BYTES};
use narad_core::features::Feature;
use narad_core::ids::{Offset, PartitionIndex, TopicId, WallMs};
use narad_core::leases::{FailureReason, JobState, UnfinishedJob};
use narad_core::meta::Topic;
use narad_storage::StoredRecord;
use narad_wire::error::WireFault;
use narad_wire::limits::READ_MAX_BYTES;
use narad_wire::view::{
    ConsumerView, ConsumersView, FullJobView, FullJobsView, JobView, JobsQuery,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most consumers listed in one response.
const CONSUMERS_LISTED_MAX: usize = 1_000;
/// Time limit for reading the records of a job list, since records far apart cost one read each.
const READING: Duration = Duration::from_secs(1);

impl Api {
    /// Returns the lease holder id for this caller and consumer name. Records the consumer as
    /// active, unless `only` is a different id.
    pub(super) fn record_consumer_activity(
        &self,
        topic: TopicId,
        name: &str,
        only: Option<LeaseHolderHash>,
    ) -> Result<LeaseHolderHash, WireFault> {
        if name.len() > NAME_MAX_BYTES || name.contains(char::is_control) {
            let message = format!(
                "a consumer's name has at most {NAME_MAX_BYTES} bytes, and no control characters"
            );
            return Err(faults::invalid(message, "choose another name, or none"));
        }

        let user = self.caller.who.user().unwrap_or_default();
        let ip = self.caller.from.ip().to_canonical();
        let octets = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
        let holder = LeaseHolderHash::from_identity([name.as_bytes(), user.as_bytes(), &octets]);

        if only.is_none_or(|only| only == holder) {
            let identity = || Identity {
                name: faults::truncated_and_redacted(name).into(),
                user: user.into(),
                address: ip.to_string(),
            };
            self.shard()
                .record_consumer_request(topic, holder, identity);
        }

        Ok(holder)
    }

    /// Notes a consumer that has extended its own lease. After a restart that may be its only call
    /// for a long time.
    pub(super) fn record_lease_extension(&self, topic: &str, name: &str, lease: &LeaseRef) {
        if let Ok(topic) = topic_in_local_metadata(&self.ctx().applied_metadata(), topic) {
            // An invalid consumer name cannot hold leases, so the error is ignored.
            drop(self.record_consumer_activity(
                topic.id,
                name,
                Some(LeaseHolderHash::from_nonce(lease.nonce)),
            ));
        }
    }

    async fn look_at(
        &self,
        command: &str,
        name: &str,
        partition: Option<PartitionIndex>,
    ) -> Result<(CallPermits, Arc<Topic>), WireFault> {
        let permits = self.enter(Operation::Consume, name).await?;
        let topic = resolve_topic_with_partition(self.ctx(), name, partition).await?;
        self.require(Feature::QueueCommands).await?;
        if self.caller.who.user().is_some() {
            let details = serde_json::json!({ "command": command, "name": name });
            audit::log_lease_holder_query(&self.caller.who, self.caller.from, details);
        }
        Ok((permits, topic))
    }

    /// Collects recent consumer activity from every member, since a consumer may call any node.
    async fn sightings(
        &self,
        topic: &Arc<Topic>,
        wanted: impl Fn(PartitionIndex) -> bool,
    ) -> (QueueCommandOutcome, UnreachedNodes) {
        let state = self.ctx().applied_metadata();
        let living = state.members.keys().filter(|id| state.is_alive(id));
        let living: Vec<_> = living.cloned().collect();
        self.send_command_to_owners(topic, &QueueCommand::Consumers, wanted, &living)
            .await
    }

    /// The consumers that hold records or have called lately, the oldest lease first.
    pub(crate) async fn list_consumers(&self, name: &str) -> Result<ConsumersView, WireFault> {
        let (_permits, topic) = self.look_at("list_consumers", name, None).await?;
        let _room = self
            .gate
            .reserve_response_memory(LargeResponseKind::List, &self.connection)
            .await?;

        let (mut found, missing) = self.sightings(&topic, |_| true).await;
        let recent = found
            .seen
            .iter()
            .filter(|(_, sighting)| sighting.idle_ms < IDLE_CONSUMER_LISTED_MS);
        let holders: BTreeSet<LeaseHolderHash> = recent
            .map(|(holder, _)| holder)
            .chain(found.held.keys())
            .copied()
            .collect();

        let views = holders.into_iter().map(|holder| {
            let seen = found.seen.remove(&holder).unwrap_or_default();
            let Identity {
                name,
                user,
                address,
            } = seen.identity.unwrap_or_default();
            let held = found.held.remove(&holder).unwrap_or_default();
            let (oldest_lease_ms, (partition, offset)) = held.oldest;
            ConsumerView {
                name,
                user,
                address,
                held: held.records,
                oldest_lease_ms,
                oldest_partition: partition.0,
                oldest_offset: offset.0,
                acks_per_s: (seen.acks_per_s * 10.0).round() / 10.0,
                idle_ms: seen.idle_ms,
            }
        });

        let mut consumers: Vec<_> = views.collect();
        consumers.sort_by(|a, b| (b.oldest_lease_ms, &a.name).cmp(&(a.oldest_lease_ms, &b.name)));
        consumers.truncate(CONSUMERS_LISTED_MAX);
        Ok(ConsumersView {
            consumers,
            unreached: missing.into_views(),
        })
    }

    /// Lists a topic's unacked records that are in one state, without leasing them.
    pub(crate) async fn list_unacked_jobs(
        &self,
        name: &str,
        query: JobsQuery,
    ) -> Result<FullJobsView<StoredRecord>, WireFault> {
        let from = (PartitionIndex(query.partition), Offset(query.offset));
        let (_permits, topic) = self.look_at("list_jobs", name, Some(from.0)).await?;
        if query.partition as usize >= topic.partitions.len() {
            return Err(faults::unknown_partition(
                name,
                from.0,
                topic.partitions.len(),
            ));
        }

        let room = LargeResponseKind::Replay {
            max_bytes: READ_MAX_BYTES,
        };
        let _room = self
            .gate
            .reserve_response_memory(room, &self.connection)
            .await?;

        let last = if query.one_partition {
            from.0
        } else {
            PartitionIndex(u32::MAX)
        };
        let state = query.state;
        let max = (query.max_records as usize).clamp(1, LISTED_JOBS_MAX);
        let wanted = |index| (from.0..=last).contains(&index);
        // Request one extra job to detect whether there is another page.
        let order = QueueCommand::Jobs {
            state,
            from,
            last,
            max: max + 1,
        };

        let (found, mut missing) = self
            .send_command_to_owners(&topic, &order, wanted, &[])
            .await;
        let seen = match state {
            JobState::InFlight if !found.jobs.is_empty() => {
                let (sighted, unreached) = self.sightings(&topic, wanted).await;
                missing.merge(unreached);
                sighted.seen
            }
            _ => Default::default(),
        };

        let (read, next) = self.read_jobs(name, &found.jobs, max).await?;
        let jobs = read.into_iter().map(|(partition, job, record)| {
            let identity = job
                .holder
                .and_then(|holder| seen.get(&holder)?.identity.clone());
            let Identity {
                name,
                user,
                address,
            } = identity.unwrap_or_default();
            let view = JobView {
                partition: partition.0,
                offset: job.offset.0,
                record,
                deliveries: job.deliveries,
                held_ms: job.held_ms,
                due_in_ms: job.due_in_ms,
                consumer: name,
                user,
                address,
            };
            match found.reason((partition, job.offset)) {
                Some(FailureReason::Text(text)) => {
                    FullJobView::new(view, Some(text.clone()), false)
                }
                other => FullJobView::new(view, None, other.is_some()),
            }
        });

        let next = next.map(|(partition, offset)| (partition.0, offset.0));
        Ok(FullJobsView::new(
            jobs.collect(),
            next,
            missing.into_views(),
        ))
    }

    /// Reads the records of the first jobs, and returns them with the place of the first that was
    /// not read.
    async fn read_jobs(
        &self,
        name: &str,
        jobs: &[(PartitionIndex, UnfinishedJob)],
        max: usize,
    ) -> Result<
        (
            Vec<(PartitionIndex, UnfinishedJob, StoredRecord)>,
            Option<RecordPosition>,
        ),
        WireFault,
    > {
        let mut read = Vec::new();
        let mut at = 0;
        let mut bytes = 0;
        let began = Instant::now();

        let wanted = &jobs[..max.min(jobs.len())];
        while at < wanted.len() && bytes < READ_MAX_BYTES / 2 && began.elapsed() < READING {
            let (partition, first) = wanted[at];
            let mut runs = wanted[at..]
                .chunk_by(|job, next| job.0 == next.0 && job.1.offset.plus(1) == next.1.offset);
            let run = runs.next().unwrap_or_default();

            let range = ReplayRange {
                partition,
                from: first.offset,
                from_time: WallMs(0),
                to: first.offset.plus(run.len() as u64),
                max_records: run.len(),
                max_bytes: READ_MAX_BYTES / 2 - bytes,
                waiting_only: false,
            };
            let batch = read_records_at_owner(self.shard(), name, range, false).await?;

            // A record that was acked and deleted meanwhile is left out.
            at += run
                .iter()
                .filter(|(_, job)| job.offset < batch.next)
                .count()
                .max(1);
            for (offset, record) in batch.records {
                bytes += record.bytes();
                // Copying the record frees the whole frame that it was read from.
                let job = run.get(offset.0.wrapping_sub(first.offset.0) as usize);
                read.extend(job.map(|(_, job)| (partition, *job, record.to_record().into())));
            }
        }

        Ok((
            read,
            jobs.get(at)
                .map(|(partition, job)| (*partition, job.offset)),
        ))
    }
}
