//! Builds the views of topics that clients get, over RPC and HTTP alike.
//!
//! Invariants: owners are asked at the same time, with a short deadline; counters that an owner
//! does not report are marked as unknown.

use crate::Shard;
use crate::peers;
use narad_base::context::NodeContext;
use narad_base::messages::{PartitionStat, ShardAdminRequest, TopicStats};
use narad_core::fanout::Lag;
use narad_core::ids::{CopyId, Epoch, NodeId, PartitionIndex, PartitionKey, TopicId};
use narad_core::meta::{MetaState, Topic};
use narad_core::reclaim::partition_log_was_created;
use narad_wire::build_view;
use narad_wire::convert::settings_to_view;
use narad_wire::runtime::cold;
use narad_wire::view::{ChildView, PartitionView, Retention, TopicView};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Most topics whose statistics are requested one by one. Beyond that, one request for all topics
/// is cheaper.
const ASKED_APART_MAX: usize = 8;

/// Builds a topic's description for clients from the metadata alone, without the owners' counters.
pub fn topic_view_from_metadata(state: &MetaState, topic: &Topic) -> TopicView {
    view_with_optional_partitions(state, topic, true)
}

/// Describes a topic like [`topic_view_from_metadata`], with or without its partitions.
pub fn view_with_optional_partitions(
    state: &MetaState,
    topic: &Topic,
    with_partitions: bool,
) -> TopicView {
    let sources = state.dead_letter_sources(&topic.name);

    build_view!(TopicView {
        dead_letter_sources: sources.iter().map(|source| source.name.0.clone()).collect(),
        ..view_without_dead_letter_sources(state, topic, with_partitions)
    })
}

/// Describes a topic like [`topic_view_from_metadata`], but omits the topics that send it dead
/// letters, which can be thousands.
pub fn view_without_dead_letter_sources(
    state: &MetaState,
    topic: &Topic,
    with_partitions: bool,
) -> TopicView {
    let partitions = (0..)
        .zip(topic.partitions.iter())
        .take_while(|_| with_partitions)
        .map(|(index, assignment)| {
            let target = assignment.target.as_ref();
            PartitionView {
                index,
                owner: assignment.owner.0.clone(),
                epoch: assignment.epoch.0,
                target: target
                    .map(|target| target.node.0.clone())
                    .unwrap_or_default(),
                move_id: target.map_or(0, |target| target.move_id.0),
                handoff_id: target
                    .and_then(|target| target.handoff)
                    .map_or(0, |id| id.0),
                ..PartitionView::default()
            }
        });

    let children = topic.children.iter().map(|child| ChildView {
        id: child.topic.0,
        name: state
            .topics
            .get(&child.topic)
            .map(|child| child.name.0.clone())
            .unwrap_or_default(),
        epoch: child.epoch.0,
        delay_ms: child.delay_ms,
        owed_since_ms: child.earliest_record_time().0,
        ..ChildView::default()
    });

    let attachment = state.attached_parent(topic);
    let mut view = build_view!(TopicView {
        attached: attachment.is_some(),
        delay_ms: attachment.map_or(0, |(_, child)| child.delay_ms),
        children: children.collect(),
        dead_letter_missing: state.is_dead_letter_topic_missing(topic),
        at_quota: state.at_quota.contains(&topic.id),
        id: topic.id.0,
        name: topic.name.0.clone(),
        parent: topic
            .parent
            .as_ref()
            .map(|parent| parent.0.clone())
            .unwrap_or_default(),
        settings: settings_to_view(&topic.settings),
        partitions: partitions.collect(),
    });
    view.max_rate_share = view.max_rate_share();
    view
}

/// The topics whose names are not below `first`, in order of name.
pub fn topics_by_name_from<'a>(
    state: &'a MetaState,
    first: &str,
) -> impl Iterator<Item = &'a Arc<Topic>> {
    let named = state.names.iter_from(first);

    named.filter_map(|(_, id)| state.topics.get(id))
}

/// The nodes that are asked for a topic's counters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StatsFrom {
    Owners,
    /// Any member's ingress WAL may hold records of the topic.
    AllMembers,
}

impl Shard {
    /// Describes topics for clients, with the counters that their partitions' owners report.
    pub async fn describe_topics(
        &self,
        ids: &[TopicId],
        retention: Retention,
        from: StatsFrom,
    ) -> Vec<TopicView> {
        let is_confirmed = *self.ctx.confirmed.borrow();
        let state = self.ctx.applied_metadata();
        let topics: Vec<&Arc<Topic>> = ids.iter().filter_map(|id| state.topics.get(id)).collect();

        // Each node gets one request per topic or, if there are many topics, one for all.
        let asks_per_topic = topics.len() <= ASKED_APART_MAX;
        let mut requests: BTreeSet<(&NodeId, Option<TopicId>)> = BTreeSet::new();
        for topic in &topics {
            let subject = asks_per_topic.then_some(topic.id);
            let owners = topic.partitions.iter().map(|assignment| &assignment.owner);
            match from {
                StatsFrom::Owners => requests.extend(owners.map(|node| (node, subject))),
                StatsFrom::AllMembers => {
                    requests.extend(state.members.keys().map(|node| (node, subject)))
                }
            }
        }

        // A node that is dead or does not answer contributes nothing.
        let responses = requests.into_iter().map(async |(node, topic)| {
            if *node == self.ctx.id {
                return local_topic_stats(&self.ctx, topic, retention).await;
            }
            let may_answer = state.is_alive(node) && !self.pool.suspects().is_silent(node);
            let Some(member) = state.members.get(node).filter(|_| may_answer) else {
                return TopicStats::default();
            };
            let timeout = Duration::from_millis(self.ctx.lateness().statistics_ms());
            peers::fetch_topic_stats(&self.pool, member, topic, retention, timeout)
                .await
                .unwrap_or_default()
        });

        let stats: TopicStats = cold::join_all(responses).await.into_iter().sum();
        let by_copy = stats
            .partitions
            .into_iter()
            .map(|stat| (stat.copy, stat))
            .collect();

        topics
            .into_iter()
            .map(|topic| {
                let view = topic_view_from_metadata(&state, topic);
                let mut view = with_counters(view, topic, &by_copy, is_confirmed);
                view.undispatched = stats.undispatched.get(&topic.id).copied().unwrap_or(0);
                view
            })
            .collect()
    }
}

/// Fills a topic's view with the counters and child lags that its partitions' owners have reported.
fn with_counters(
    mut view: TopicView,
    topic: &Topic,
    stats: &HashMap<CopyId, PartitionStat>,
    is_confirmed: bool,
) -> TopicView {
    // For each attached child topic: the summed lag, and the number of partitions that reported
    // one.
    let mut lags: HashMap<u64, (Lag, usize)> = HashMap::new();
    let mut log_count = 0;
    let mut failures = 0_u64;

    for (partition, assignment) in view.partitions.iter_mut().zip(topic.partitions.iter()) {
        let key = PartitionKey {
            topic: topic.id,
            partition: PartitionIndex(partition.index),
        };
        let stat = stats.get(&CopyId {
            key,
            epoch: Epoch(partition.epoch),
        });
        let counters = stat.and_then(|stat| stat.figures);

        // A partition that was never appended to has no log. But a starting node's metadata may not
        // show the log yet.
        partition.known =
            counters.is_some() || (is_confirmed && !partition_log_was_created(assignment));
        partition.failure = stat.map(|stat| stat.failure.clone()).unwrap_or_default();
        log_count += usize::from(counters.is_some() || partition_log_was_created(assignment));

        for lag in stat.iter().flat_map(|stat| &stat.lags) {
            let (sum, report_count) = lags.entry(lag.epoch.0).or_default();
            *sum += *lag;
            *report_count += 1;
        }

        let counters = counters.unwrap_or_default();
        partition.start = counters.start.0;
        partition.frontier = counters.frontier.0;
        partition.hwm = counters.hwm.0;
        partition.bytes = counters.bytes;
        partition.backlog = counters.backlog;
        partition.expiring = counters.expiring;
        partition.segments = counters.segments;
        failures = failures.saturating_add(counters.failures);
    }

    for child in &mut view.children {
        let (lag, report_count) = lags.remove(&child.epoch).unwrap_or_default();
        child.lag_records = lag.records;
        child.lag_bytes = lag.bytes;
        child.lag_ms = lag.overdue_ms;
        child.not_due_records = lag.not_due;
        child.dropped_records = lag.dropped;
        child.lag_complete = report_count == log_count;
    }

    view.failures = failures;
    view
}

/// This node's statistics of one topic, or of all topics.
pub async fn local_topic_stats(
    ctx: &NodeContext,
    topic: Option<TopicId>,
    retention: Retention,
) -> TopicStats {
    let asked = ctx.shards.iter().map(|shard| {
        shard.send_and_await_reply(|answer| ShardAdminRequest::Stats {
            topic,
            retention,
            answer,
        })
    });
    cold::join_all(asked)
        .await
        .into_iter()
        .filter_map(Result::ok)
        .sum()
}
