//! Notes and lists a topic's consumers.

use super::queues::UnreachedNodes;
use super::{Api, CallPermits, LargeResponseKind};
use narad_base::faults;
use narad_base::lookup::{resolve_topic_with_partition, topic_in_local_metadata};
use narad_base::messages::LeaseRef;
use narad_base::messages::commands::{QueueCommand, QueueCommandOutcome};
use narad_base::security::audit;
use narad_core::access::Operation;
use narad_core::consumers::{IDLE_CONSUMER_LISTED_MS, Identity, LeaseHolderHash, NAME_MAX_BYTES};
use narad_core::ids::{PartitionIndex, TopicId};
use narad_core::meta::Topic;
use narad_wire::error::WireFault;
use narad_wire::view::{ConsumerView, ConsumersView};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// The most consumers listed in one response.
const CONSUMERS_LISTED_MAX: usize = 1_000;

impl Api {
    /// Returns the lease holder id for this caller and consumer name. Records the consumer as
    /// active, unless `only_holder` is a different id.
    pub(super) fn record_consumer_activity(
        &self,
        topic: TopicId,
        name: &str,
        only_holder: Option<LeaseHolderHash>,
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

        if only_holder.is_none_or(|only| only == holder) {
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

    pub(super) async fn look_at(
        &self,
        command: &str,
        name: &str,
        partition: Option<PartitionIndex>,
    ) -> Result<(CallPermits, Arc<Topic>), WireFault> {
        let permits = self.enter(Operation::Read, name).await?;
        let topic = resolve_topic_with_partition(self.ctx(), name, partition).await?;
        if self.caller.who.user().is_some() {
            let details = serde_json::json!({ "command": command, "name": name });
            audit::log_lease_holder_query(&self.caller.who, self.caller.from, details);
        }
        Ok((permits, topic))
    }

    /// Collects recent consumer activity from every member, since a consumer may call any node.
    pub(super) async fn sightings(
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
        let _response_permit = self
            .reserve_response_memory(LargeResponseKind::List)
            .await?;

        let (mut outcome, unreached) = self.sightings(&topic, |_| true).await;
        let recent_sightings = outcome
            .seen
            .iter()
            .filter(|(_, sighting)| sighting.idle_ms < IDLE_CONSUMER_LISTED_MS);
        let holders: BTreeSet<LeaseHolderHash> = recent_sightings
            .map(|(holder, _)| holder)
            .chain(outcome.held.keys())
            .copied()
            .collect();

        let views = holders.into_iter().map(|holder| {
            let activity = outcome.seen.remove(&holder).unwrap_or_default();
            let Identity {
                name,
                user,
                address,
            } = activity.identity.unwrap_or_default();
            let leases = outcome.held.remove(&holder).unwrap_or_default();
            let (oldest_lease_ms, (partition, offset)) = leases.oldest;
            ConsumerView {
                name,
                user,
                address,
                held: leases.records,
                oldest_lease_ms,
                oldest_partition: partition.0,
                oldest_offset: offset.0,
                acks_per_s: (activity.acks_per_s * 10.0).round() / 10.0,
                idle_ms: activity.idle_ms,
            }
        });

        let mut consumers: Vec<_> = views.collect();
        consumers.sort_by(|a, b| {
            let oldest_lease_first = b.oldest_lease_ms.cmp(&a.oldest_lease_ms);
            oldest_lease_first.then_with(|| a.name.cmp(&b.name))
        });
        consumers.truncate(CONSUMERS_LISTED_MAX);
        Ok(ConsumersView {
            consumers,
            unreached: unreached.into_views(),
        })
    }
}
