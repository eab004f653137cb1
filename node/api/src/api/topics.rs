//! Topics: create, list, describe, alter, delete and locate.

use super::Api;
use super::move_retry::retry_during_moves;
use crate::limits::LIST_RESPONSE_ITEM_BYTES;
use futures::StreamExt;
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_base::messages::ReplayRange;
use narad_core::access::{AccessChange, Operation};
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::{
    ClusterId, NodeId, Offset, PartitionIndex, PartitionKey, RecoveryId, TopicId, TopicName, WallMs,
};
use narad_core::meta::{Command, NodePartitionCounts, Refusal, Reply};
use narad_core::meta::{Member, MetaState, Setting, Topic, TopicSettings};
use narad_core::retention::Retention;
use narad_core::salvage::SalvageFacts;
use narad_shard::upkeep::describe::{
    StatsFrom, topic_view_from_metadata, topics_by_name_from, view_with_optional_partitions,
    view_without_dead_letter_sources,
};
use narad_wire::build_view;
use narad_wire::client::MemberView;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{FarewellView, LocationView, TopicView};
use std::collections::{BTreeMap, BTreeSet};

/// Partitions that one call reads at once. Each may bring a frame of some MiB.
const READS_AT_ONCE: usize = 8;

/// The level of detail for each topic in a listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListDetail {
    /// List topics without their partitions.
    Settings,
    /// List topics with the owner of each partition.
    Placement,
    /// Placement, plus the statistics that the partition owners report.
    Statistics,
}

impl Api {
    /// The topics in the local metadata, sorted by name. Some may be missing while the node starts.
    /// See [`Self::node_removal_and_topic_list`] for a confirmed list.
    pub(crate) async fn list_topics(
        &self,
        detail: ListDetail,
    ) -> Result<Vec<TopicView>, WireFault> {
        let (mut topics, _) = self.page_of_topics(detail, TopicId(0), usize::MAX).await?;
        topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// At most `limit` topics in the order of their ids, from `from` on, and where the next page
    /// begins.
    pub(crate) async fn page_of_topics(
        &self,
        detail: ListDetail,
        from: TopicId,
        limit: usize,
    ) -> Result<(Vec<TopicView>, Option<TopicId>), WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        let state = self.ctx().applied_metadata();
        // An empty list during startup would look like data loss.
        if !*self.ctx().confirmed.borrow() && state.names.is_empty() {
            return Err(faults::node_starting("the topics"));
        }

        let mut visible_topics = state
            .topics
            .iter_from(&from)
            .map(|(_, topic)| topic)
            .filter(|topic| self.may_see_topic(topic.name.as_str()));
        let ids: Vec<TopicId> = visible_topics
            .by_ref()
            .take(limit)
            .map(|topic| topic.id)
            .collect();

        let views = if detail == ListDetail::Statistics {
            self.describe_topics(&ids, Retention::default(), StatsFrom::AllMembers)
                .await
        } else {
            let with_partitions = detail == ListDetail::Placement;
            self.reserve_list_items(self.count_view_items(&ids, with_partitions))
                .await;
            let topics = ids.iter().filter_map(|id| state.topics.get(id));
            topics
                .map(|topic| view_with_optional_partitions(&state, topic, with_partitions))
                .collect()
        };

        let views = views.into_iter().map(|view| self.view_for_caller(view));
        Ok((views.collect(), visible_topics.next().map(|topic| topic.id)))
    }

    /// Adds the warnings about related topics, and hides those that the caller may not see.
    fn view_for_caller(&self, mut view: TopicView) -> TopicView {
        // A listing that leaves the partitions out must not cost a visit to each.
        if !view.partitions.is_empty() {
            view.cluster_warnings = self.copy_warnings(TopicId(view.id));
        }
        self.redact_topic(view)
    }

    /// How many items the descriptions of these topics list.
    fn count_view_items(&self, ids: &[TopicId], with_partitions: bool) -> usize {
        let state = self.ctx().applied_metadata();
        let topics = ids.iter().filter_map(|id| state.topics.get(id));
        topics
            .map(|topic| {
                let source_count = state.dead_letter_sources(&topic.name).len();
                let partition_count = usize::from(with_partitions) * topic.partitions.len();
                1 + topic.children.len() + source_count + partition_count
            })
            .sum()
    }

    /// Makes the call hold the memory for the descriptions of these topics, with their partitions.
    pub(super) async fn reserve_views(&self, ids: &[TopicId]) {
        self.reserve_list_items(self.count_view_items(ids, true))
            .await;
    }

    /// Describes a topic from the metadata alone. `None` if it is deleted.
    pub(super) async fn view_from_metadata(&self, id: TopicId) -> Option<TopicView> {
        self.reserve_views(&[id]).await;
        let state = self.ctx().applied_metadata();
        let topic = state.topics.get(&id)?;
        Some(self.redact_topic(topic_view_from_metadata(&state, topic)))
    }

    /// Describes these topics with their partition statistics.
    pub(super) async fn describe_topics(
        &self,
        ids: &[TopicId],
        retention: Retention,
        from: StatsFrom,
    ) -> Vec<TopicView> {
        self.reserve_views(ids).await;
        let unknown = |views: &Vec<TopicView>| {
            let all = views
                .iter()
                .flat_map(|view| view.partitions.iter().map(|partition| (view.id, partition)));
            let silent =
                all.filter(|(_, partition)| !partition.known && partition.failure.is_empty());
            Vec::from_iter(silent.map(|(id, partition)| PartitionKey {
                topic: TopicId(id),
                partition: PartitionIndex(partition.index),
            }))
        };
        let describe = async || self.shard().describe_topics(ids, retention, from).await;
        retry_during_moves(self.ctx(), describe, unknown).await
    }

    /// Returns whether a node was removed, and all topics. Reads after a Raft barrier, because the
    /// caller discards records of unlisted topics.
    pub(crate) async fn node_removal_and_topic_list(
        &self,
        node: &NodeId,
        cluster: Option<ClusterId>,
        recovery: Option<RecoveryId>,
    ) -> Result<(FarewellView, SalvageFacts), WireFault> {
        // The list must be complete, or the caller would discard the records of hidden topics.
        let operation = if self.may_see_topic("*") {
            Operation::Locate
        } else {
            Operation::Order
        };
        let _permit = self.enter(operation, "").await?;
        self.ctx().raft_read_barrier().await?;
        let ids = Vec::from_iter(
            self.ctx()
                .applied_metadata()
                .topics
                .iter()
                .map(|(id, _)| *id),
        );
        self.reserve_views(&ids).await;
        let state = self.ctx().applied_metadata();

        let view = FarewellView {
            removed: state.removed.contains_key(node),
            lost: state.was_join_lost_in_recovery(node, cluster, recovery),
            cluster: state.cluster.map_or(0, |cluster| cluster.0),
            topics: all(&state),
        };
        Ok((view, SalvageFacts::for_node(&state, node)))
    }

    pub(crate) async fn create_topic(
        &self,
        name: TopicName,
        partitions: u32,
        parent: Option<TopicName>,
        settings: TopicSettings,
    ) -> Result<TopicView, WireFault> {
        let _permit = self.enter(Operation::CreateTopic, name.as_str()).await?;
        self.check_topic_settings(name.as_str(), &settings).await?;
        let command = Command::CreateTopic {
            name,
            partitions,
            parent,
            settings,
        };
        self.propose_topic_creation(command).await
    }

    /// Proposes an already authorised topic creation to Raft.
    pub(super) async fn propose_topic_creation(
        &self,
        command: Command,
    ) -> Result<TopicView, WireFault> {
        let ctx = self.ctx();
        let starting = !*ctx.confirmed.borrow();
        let index = match self.propose(command).await? {
            // A cluster has a leader a moment before its members have registered.
            Reply::Refused {
                refusal: Refusal::NoReceiver,
            } if starting => return Err(faults::node_starting("the members")),
            reply => self.done(reply)?,
        };
        let id = ctx.applied_metadata().topic_id_for_raft_index(index);
        if self.caller.who.user().is_some() {
            self.record_topic_creation(id).await?;
        }
        let view = self.view_from_metadata(id).await;
        view.ok_or_else(|| faults::internal("create", "the topic was deleted at once"))
    }

    /// Notes when a new topic was made, and by which user.
    pub(crate) async fn record_topic_creation(&self, topic: TopicId) -> Result<(), WireFault> {
        let user = self.caller.who.user().unwrap_or_default();
        self.propose_user_change(user, AccessChange::Created { topic })
            .await
            .map_err(|fault| {
                let message =
                    format!("the topic is made, but its creator may not be noted: {fault}");
                WireFault::new(ErrorCode::UnknownOutcome, message)
                    .hint("an administrator can alter and delete it")
            })
    }

    /// Checks that only an administrator sets a quota.
    pub(super) async fn may_name(
        &self,
        mut settings: impl Iterator<Item = Setting>,
    ) -> Result<(), WireFault> {
        if settings.any(|setting| setting == Setting::QuotaBytes) {
            self.authorize(Operation::Order, "").await?;
        }
        Ok(())
    }

    /// Checks that the caller may use these settings. A dead-letter topic carries records from one
    /// topic into another, so it takes the grants for that.
    pub(super) async fn check_topic_settings(
        &self,
        name: &str,
        settings: &TopicSettings,
    ) -> Result<(), WireFault> {
        self.may_name(settings.chosen()).await?;
        let Some(target) = &settings.dead_letter else {
            return Ok(());
        };
        self.authorize(Operation::Consume, name).await?;
        self.authorize(Operation::Produce, target.as_str()).await
    }

    /// As [`Self::describe_topic`], with the time of each partition's first record.
    pub(crate) async fn describe_topic_with_oldest_times(
        &self,
        name: &str,
    ) -> Result<(TopicView, BTreeMap<u32, WallMs>), WireFault> {
        let _permit = self.enter(Operation::Look, name).await?;
        let topic = resolve_topic(self.ctx(), name).await?;

        // The description is kept during the reads, so one reservation covers both.
        let view_bytes = self.count_view_items(&[topic.id], true) as u64 * LIST_RESPONSE_ITEM_BYTES;
        let read_count = topic.partitions.len().min(READS_AT_ONCE) as u64;
        self.reserve_bytes(view_bytes + read_count * u64::from(RECORD_MAX_BYTES))
            .await;

        let view = self
            .view_with_statistics(&topic, Retention::default())
            .await?;
        let oldest_times = self.oldest_record_times(&view).await;
        Ok((view, oldest_times))
    }

    /// The time of the first record of each partition that has one and answers.
    async fn oldest_record_times(&self, topic: &TopicView) -> BTreeMap<u32, WallMs> {
        let nonempty_partitions = topic
            .partitions
            .iter()
            .filter(|partition| partition.hwm > partition.start);
        let reads = nonempty_partitions.map(async |partition| {
            let range = ReplayRange {
                partition: PartitionIndex(partition.index),
                from: Offset(0),
                from_time: WallMs(0),
                to: Offset(u64::MAX),
                max_records: 1,
                max_bytes: 1,
                waiting_only: false,
            };
            let local_only = false;
            let batch = narad_shard::consumers::owners::replay_from_owner(
                self.shard(),
                &topic.name,
                range,
                local_only,
            )
            .await
            .ok()?;
            let (_, record) = batch.records.first()?;
            Some((partition.index, record.get().time))
        });

        futures::stream::iter(reads)
            .buffer_unordered(READS_AT_ONCE)
            .filter_map(std::future::ready)
            .collect()
            .await
    }

    pub(crate) async fn delete_topic(&self, name: &str) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let topic = resolve_topic(self.ctx(), name).await?.id;
        self.change(Command::DeleteTopic { topic }).await.map(drop)
    }

    /// A topic with the statistics of its partitions, and what `retention` would delete.
    pub(crate) async fn describe_topic(
        &self,
        name: &str,
        retention: Retention,
    ) -> Result<TopicView, WireFault> {
        let _permit = self.enter(Operation::Look, name).await?;
        let topic = resolve_topic(self.ctx(), name).await?;
        self.view_with_statistics(&topic, retention).await
    }

    async fn view_with_statistics(
        &self,
        topic: &Topic,
        retention: Retention,
    ) -> Result<TopicView, WireFault> {
        let described = self
            .describe_topics(&[topic.id], retention, StatsFrom::AllMembers)
            .await
            .pop();
        described
            .map(|view| self.view_for_caller(view))
            .ok_or_else(|| faults::unknown_topic(topic.name.as_str()))
    }

    /// Where a topic's partitions are.
    pub(crate) async fn locate_partition_owners(
        &self,
        name: &str,
    ) -> Result<LocationView, WireFault> {
        let _permit = self.enter(Operation::Locate, name).await?;
        let topic = resolve_topic(self.ctx(), name).await?;
        self.reserve_list_items(1 + topic.children.len() + topic.partitions.len())
            .await;
        let state = self.ctx().applied_metadata();
        let ids: BTreeSet<&NodeId> = topic
            .partitions
            .iter()
            .flat_map(|a| std::iter::once(&a.owner).chain(a.target.iter().map(|t| &t.node)))
            .collect();
        let members = ids.into_iter().filter_map(|id| state.members.get(id));
        Ok(LocationView {
            topic: self.redact_topic(view_without_dead_letter_sources(&state, &topic, true)),
            nodes: members
                .map(|member| member_view(state.partition_counts(&member.id), member))
                .collect(),
        })
    }

    /// The ids of a topic's nodes that this node routes around.
    pub(crate) fn avoided_nodes(&self, location: &LocationView) -> Vec<String> {
        let state = self.ctx().applied_metadata();
        let suspects = self.shard().pool.suspects();

        let mut ids = Vec::from_iter(location.nodes.iter().map(|node| node.id.clone()));
        ids.retain(|id| !suspects.can_route_to(&state, &NodeId(id.clone())));
        ids
    }
}

fn all(state: &MetaState) -> Vec<TopicView> {
    topics_by_name_from(state, "")
        .map(|topic| topic_view_from_metadata(state, topic))
        .collect()
}

/// Describes a cluster member from the metadata alone, without contacting it.
fn member_view(holdings: NodePartitionCounts, member: &Member) -> MemberView {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    build_view!(MemberView {
        owned: count(holdings.owned),
        inbound: count(holdings.inbound),
        outbound: count(holdings.outbound),
        ..narad_control::views::member_from_metadata(member)
    })
}
