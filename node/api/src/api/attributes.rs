//! Topics as the queues of SQS: making them, reading and changing their attributes, and counting
//! their records.
//!
//! Invariants: a change is computed from leader-confirmed metadata, and is recomputed after a
//! concurrent change.

use super::Api;
use crate::limits::WAL_DISPATCH_WAIT_MS;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_base::messages::ReplayRange;
use narad_base::messages::commands::RecordPosition;
use narad_core::access::Operation;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::{NodeId, TopicId, TopicName};
use narad_core::meta::{Command, Refusal, Reply, SqsQueueMetadata, Topic, TopicSettings};
use narad_core::retention::Retention;
use narad_shard::consumers::owners;
use narad_shard::limits::RECONCILE_RETRY_MS;
use narad_shard::sleep_ms;
use narad_shard::upkeep::describe::StatsFrom;
use narad_shard::upkeep::describe::topics_by_name_from;
use narad_sqs::attributes::Draft;
use narad_sqs::names::is_queue;
use narad_sqs::received::message_id;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{PartitionView, PurgeView};
use std::sync::Arc;

/// Most attempts at one attribute change. An attempt fails when it conflicts with a concurrent
/// change of the queue.
pub(super) const UPDATE_CONFLICT_ATTEMPTS_MAX: usize = 64;

/// Counts of an SQS queue's unacked records, summed over the partitions whose owners responded.
#[derive(Default)]
pub(crate) struct QueueCounts {
    /// Records that can be delivered now.
    pub(crate) visible: u64,
    /// Records that are leased or wait for a retry.
    pub(crate) hidden: u64,
    /// Records whose producer-set delay has not elapsed.
    pub(crate) delayed: u64,
    /// The partitions whose records are missing from the counts.
    pub(super) unknown: Vec<PartitionView>,
    /// The partitions whose owners have answered.
    pub(super) partitions: Vec<PartitionView>,
}

/// Which queues a listing names.
#[derive(Clone, Copy)]
pub(crate) enum QueueListing<'a> {
    /// The queues whose names begin with this.
    Prefix(&'a str),
    /// The queues that send their dead letters to this topic.
    DeadLetterSources(&'a TopicName),
}

/// Builds the Raft command that sets a topic's SQS attributes and settings.
pub(super) fn build_set_attributes_command(
    topic: &Topic,
    queue: SqsQueueMetadata,
    wanted: &TopicSettings,
) -> Command {
    let change = Command::AlterWithoutDeadLetter {
        topic: topic.id,
        settings: wanted.clone(),
        change: wanted.differences(&topic.settings).collect(),
    };
    Command::WithQueue {
        queue: queue.into(),
        change: change.into(),
    }
}

pub(super) const fn is_write_conflict(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Refused {
            refusal: Refusal::ChangedSince { .. }
        }
    )
}

impl Api {
    /// Looks up a topic, and authorises the caller for the operation on it.
    pub(crate) async fn authorize_and_get_topic(
        &self,
        operation: Operation,
        name: &str,
    ) -> Result<Arc<Topic>, WireFault> {
        let _permit = self.enter(operation, name).await?;
        resolve_topic(self.ctx(), name).await
    }

    /// A topic with the changes that were made through other nodes, if a leader answers.
    pub(crate) async fn get_up_to_date_topic(&self, name: &str) -> Result<Arc<Topic>, WireFault> {
        let _permit = self.enter(Operation::Locate, name).await?;
        self.catch_up().await?;
        resolve_topic(self.ctx(), name).await
    }

    /// One page of the names after `after`, limited to queues that the caller may see.
    pub(crate) async fn list_sqs_queue_names(
        &self,
        after: &str,
        max_names: usize,
        listing: QueueListing<'_>,
    ) -> Result<Vec<String>, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        self.catch_up().await?;
        self.reserve_list_items(max_names).await;
        let state = self.ctx().applied_metadata();

        let take_page = |names: &mut dyn Iterator<Item = &str>| {
            let queues = names.filter(|name| *name > after && is_queue(name));
            let queues = queues.filter(|name| self.may_see_topic(name));
            queues.take(max_names).map(String::from).collect()
        };

        Ok(match listing {
            QueueListing::Prefix(prefix) => {
                let topics = topics_by_name_from(&state, after.max(prefix));
                let names = topics.map(|topic| topic.name.as_str());
                take_page(&mut names.take_while(|name| name.starts_with(prefix)))
            }
            QueueListing::DeadLetterSources(target) => {
                let sources = state.dead_letter_sources(target);
                let mut names: Vec<_> = sources.iter().map(|source| source.name.as_str()).collect();
                names.sort_unstable();
                take_page(&mut names.into_iter())
            }
        })
    }

    /// Makes a topic with a queue's attributes. If the name is taken, returns the topic that has
    /// it.
    pub(crate) async fn create_sqs_queue_if_absent(
        &self,
        draft: Draft,
    ) -> Result<Option<Arc<Topic>>, WireFault> {
        let partitions = draft.partitions();
        let Draft {
            name,
            settings,
            queue,
        } = draft;

        let _permit = self.enter(Operation::CreateTopic, name.as_str()).await?;
        // Workers create their queues at every start. An existing queue needs no Raft log entry.
        self.catch_up().await?;

        if let Some(topic) = self.ctx().applied_metadata().topic_by_name(&name) {
            return Ok(Some(topic.clone()));
        }

        self.check_topic_settings(name.as_str(), &settings).await?;

        let create = Command::CreateTopic {
            name: name.clone(),
            partitions,
            parent: None,
            settings,
        };
        let command = Command::WithQueue {
            queue: queue.into(),
            change: create.into(),
        };
        match self.propose_topic_creation(command).await {
            // Another caller has taken the name since the check above.
            Err(fault) if fault.code == ErrorCode::TopicExists => {
                resolve_topic(self.ctx(), name.as_str()).await.map(Some)
            }
            outcome => outcome.map(|_| None),
        }
    }

    /// Changes a queue's attributes or tags. A shorter `MessageRetentionPeriod` implies
    /// `accept_loss`, since SQS has no other way to say that. No other attribute can lose a job.
    pub(crate) async fn alter_sqs_queue<E: From<WireFault>>(
        &self,
        name: &str,
        edit: impl Fn(&mut Draft) -> Result<(), E>,
    ) -> Result<(), E> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        self.catch_up().await?;

        // The edit starts again from the latest topic whenever another change gets in first.
        for _ in 0..UPDATE_CONFLICT_ATTEMPTS_MAX {
            let topic = resolve_topic(self.ctx(), name).await?;
            self.may_still_change(name)?;

            let mut draft = Draft::of(&topic);
            edit(&mut draft)?;
            if draft == Draft::of(&topic) {
                return Ok(());
            }

            // A topic that SQS has changed behaves as a queue from then on.
            draft.queue.only_redrives = false;
            let mut changed_settings = TopicSettings::default();
            draft
                .settings
                .differences(&topic.settings)
                .for_each(|setting| changed_settings.adopt(setting, &draft.settings));
            self.check_topic_settings(name, &changed_settings).await?;

            let command = build_set_attributes_command(&topic, draft.queue, &draft.settings);
            let reply = self.propose(command).await?;
            if !is_write_conflict(&reply) {
                return Ok(self.done(reply).map(drop)?);
            }
        }

        Err(faults::node_overloaded("the number of changes to this queue").into())
    }

    /// Waits for records just produced through this shard to reach their owners, so that a short
    /// poll finds them.
    pub(crate) async fn await_dispatch_to_owners(&self, topic: &Topic) {
        self.shard()
            .wait_for_wal_dispatch(topic.id, None, WAL_DISPATCH_WAIT_MS)
            .await;
    }

    /// Purges a topic, and has it forget its dedup ids.
    pub(crate) async fn purge_sqs_queue(&self, name: &str) -> Result<PurgeView, WireFault> {
        if self
            .authorize_and_get_topic(Operation::ChangeTopic, name)
            .await?
            .settings
            .ordered
        {
            let clear = |draft: &mut Draft| {
                draft.queue.dedup.cleared = wall_ms();
                Ok::<(), WireFault>(())
            };
            self.alter_sqs_queue(name, clear).await?;
            // Records sent after the response must get a later timestamp than the purge.
            sleep_ms(1).await;
        }
        Ok(self.purge_topic(name, false, false).await?.view)
    }

    /// Counts a queue's records. An owner that is unreachable counts as empty, unless that would
    /// hide the whole queue.
    pub(crate) async fn count_queue_records(
        &self,
        topic: &Topic,
    ) -> Result<QueueCounts, WireFault> {
        let _permit = self.enter(Operation::Look, topic.name.as_str()).await?;
        let until = mono_ms().plus_ms(self.ctx().lateness().statistics_ms());
        loop {
            let (counts, awaited) = self.count_once(topic.id).await?;
            if awaited > 0 && mono_ms() < until {
                sleep_ms(RECONCILE_RETRY_MS / 10).await;
            } else if !counts.partitions.is_empty() {
                return Ok(counts);
            } else {
                let message = format!("no owner of a partition of {} answers", topic.name);
                return Err(WireFault::new(ErrorCode::Unavailable, message)
                    .hint("narad cluster members shows who is away"));
            }
        }
    }

    /// Counts a queue's records, and returns how many partitions are not counted, though their
    /// owner can be reached.
    async fn count_once(&self, topic: TopicId) -> Result<(QueueCounts, usize), WireFault> {
        let view = self
            .describe_topics(&[topic], Retention::default(), StatsFrom::Owners)
            .await
            .pop();
        let partitions = view.ok_or_else(|| faults::topic_id_gone(topic))?.partitions;
        let (known, unknown): (Vec<_>, Vec<_>) = partitions
            .into_iter()
            .partition(|partition| partition.known);

        let mut counts = QueueCounts::default();
        for partition in &known {
            let backlog = &partition.backlog;
            counts.visible += partition
                .waiting()
                .saturating_sub(backlog.delayed + backlog.spent);
            counts.hidden += backlog.in_flight + backlog.retries() + backlog.spent;
            counts.delayed += backlog.scheduled;
        }

        // A failed partition is an error only if no other partition could be counted.
        let first_failed = unknown
            .iter()
            .find(|partition| !partition.failure.is_empty());
        if let Some(partition) = first_failed.filter(|_| known.is_empty()) {
            let message = format!(
                "partition {} has failed: {}",
                partition.index, partition.failure
            );
            return Err(WireFault::new(ErrorCode::Unavailable, message)
                .hint(format!("see the log of {}", partition.owner)));
        }

        let state = self.ctx().applied_metadata();
        let suspects = self.shard().pool.suspects();
        let awaited_count = unknown
            .iter()
            .filter_map(|partition| state.members.get(&NodeId(partition.owner.clone())))
            .filter(|owner| suspects.can_reach(owner))
            .count();
        counts.partitions = known;
        counts.unknown = unknown;
        Ok((counts, awaited_count))
    }

    /// The message id of the original record that a duplicate was dropped for. `None` if the
    /// original has been deleted.
    pub(crate) async fn original_id_of_duplicate(
        &self,
        name: &str,
        place: RecordPosition,
    ) -> Result<Option<String>, WireFault> {
        let _permit = self.enter(Operation::Produce, name).await?;
        self.reserve_bytes(RECORD_MAX_BYTES.into()).await;
        let batch =
            owners::replay_from_owner(self.shard(), name, ReplayRange::single_record(place), false)
                .await?;
        Ok(batch
            .records
            .first()
            .map(|(_, record)| message_id(name, place, record.get()).into_owned()))
    }
}
