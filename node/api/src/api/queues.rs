//! Sends operator commands to a topic's owners, and has those for a pause and for a single record.
//!
//! Invariants: the response lists every node that did not execute the command.

use super::Api;
use super::move_retry::{is_changing_owner, retry_during_moves};
use narad_base::faults;
use narad_base::lookup::{read_barrier_with_timeout, resolve_topic};
use narad_base::messages::commands::{
    QueueCommand, QueueCommandOutcome, QueueCommandRequest, RecordPosition,
};
use narad_core::access::Operation;
use narad_core::ids::{NodeId, PartitionIndex, PartitionKey};
use narad_core::meta::{EpochEndCause, Setting, Topic, TopicSettings};
use narad_core::plural::count_with_noun;
use narad_core::reclaim::partition_log_was_created;
use narad_core::retention::Retention;
use narad_shard::limits::{COMMAND_CALL_TIMEOUT_MS, RECONCILE_RETRY_MS};
use narad_shard::upkeep::commands;
use narad_shard::upkeep::describe::StatsFrom;
use narad_shard::{peers, sleep_ms};
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
use narad_wire::runtime::cold;
use narad_wire::view::{JobAction, PauseView, Unreached};
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause before a partition that is changing its owner is asked again.
const AGAIN_MS: u64 = RECONCILE_RETRY_MS / 10;

/// The nodes that did not execute a command, each with its first error.
#[derive(Default)]
pub(super) struct UnreachedNodes(BTreeMap<NodeId, String>);

impl UnreachedNodes {
    pub(super) fn merge(&mut self, other: Self) {
        for (node, reason) in other.0 {
            self.add(&node, reason);
        }
    }

    pub(super) fn add(&mut self, node: &NodeId, reason: impl ToString) {
        self.0
            .entry(node.clone())
            .or_insert_with(|| reason.to_string());
    }

    /// Adds the nodes whose disks may still hold records to salvage after a forced promotion, of
    /// all partitions or `only` one.
    pub(super) fn add_unsalvaged(&mut self, topic: &Topic, only: Option<PartitionIndex>) {
        let all = (0..).map(PartitionIndex).zip(topic.partitions.iter());
        for (index, assignment) in all.filter(|(index, _)| only.is_none_or(|only| only == *index)) {
            for ended in assignment
                .ended
                .iter()
                .filter(|ended| matches!(ended.end, EpochEndCause::Promoted { .. }))
            {
                self.add(
                    &ended.owner,
                    format!("its old copy of partition {index} is not salvaged yet"),
                );
            }
        }
    }

    /// Whether each partition with a log has executed the command, or has its owner listed as
    /// unreached.
    fn explains(&self, topic: &Topic, outcome: &QueueCommandOutcome) -> bool {
        silent(topic, outcome).all(|(_, owner)| self.0.contains_key(owner))
    }

    pub(super) fn into_views(self) -> Vec<Unreached> {
        let view = |(node, reason): (NodeId, _)| Unreached {
            node: node.0,
            reason,
        };
        self.0.into_iter().map(view).collect()
    }
}

/// The partitions that have a log and have not executed the command, with their owners.
fn silent<'a>(
    topic: &'a Topic,
    outcome: &QueueCommandOutcome,
) -> impl Iterator<Item = (PartitionIndex, &'a NodeId)> {
    let partitions = (0..).map(PartitionIndex).zip(topic.partitions.iter());
    partitions
        .filter(|(index, assignment)| {
            partition_log_was_created(assignment) && !outcome.partitions.contains(index)
        })
        .map(|(index, assignment)| (index, &assignment.owner))
}

const fn key(topic: &Topic, partition: PartitionIndex) -> PartitionKey {
    PartitionKey {
        topic: topic.id,
        partition,
    }
}

fn owners(topic: &Topic) -> BTreeSet<NodeId> {
    topic
        .partitions
        .iter()
        .map(|assignment| assignment.owner.clone())
        .collect()
}

impl Api {
    /// Sends a queue command to one node.
    pub(super) async fn send_command_to_node(
        &self,
        node: &NodeId,
        topic: &Topic,
        command: QueueCommand,
    ) -> Result<QueueCommandOutcome, WireFault> {
        let state = self.ctx().applied_metadata();
        let request = QueueCommandRequest {
            topic: topic.id,
            applied: state.applied,
            what: command,
        };

        match state.members.get(node) {
            _ if *node == self.ctx().id => commands::run_on_all_shards(self.ctx(), &request).await,
            Some(member) if state.is_alive(node) => {
                let timeout = Duration::from_millis(match request.what {
                    QueueCommand::Consumers
                    | QueueCommand::Keys { .. }
                    | QueueCommand::Jobs { .. }
                    | QueueCommand::NewestJobs { .. }
                    | QueueCommand::Details { .. } => self.ctx().lateness().statistics_ms(),
                    _ => COMMAND_CALL_TIMEOUT_MS,
                });
                let response =
                    peers::send_queue_command(&self.shard().pool, member, &request, timeout);
                response.await.map_err(WireError::into_fault)
            }
            _ => Err(
                WireFault::new(ErrorCode::Dead, format!("{node} is marked dead"))
                    .hint("start it again; narad cluster members shows who is alive"),
            ),
        }
    }

    /// Sends a queue command to several nodes concurrently, and merges their responses.
    pub(super) async fn order_all(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        topic: &Topic,
        command: &QueueCommand,
        unreached: &mut UnreachedNodes,
    ) -> QueueCommandOutcome {
        let requests = nodes.into_iter().map(async |node| {
            let outcome = self
                .send_command_to_node(&node, topic, command.clone())
                .await;
            (node, outcome)
        });

        let mut merged = QueueCommandOutcome::default();
        for (node, outcome) in cold::join_all(requests).await {
            match outcome {
                // Records that are still in a node's ingress WAL after the wait make it count as
                // unreached.
                Ok(QueueCommandOutcome {
                    records: undispatched @ 1..,
                    ..
                }) if matches!(command, QueueCommand::Ingress { wait: true, .. }) => {
                    let records = count_with_noun(
                        undispatched,
                        "record that its owner does",
                        "records that their owners do",
                    );
                    unreached.add(&node, format!("its ingress WAL has {records} not take"));
                }
                Ok(outcome) => {
                    for (index, reason) in &outcome.stopped {
                        unreached.add(&node, format!("its partition {index} {reason}"));
                    }
                    merged.merge(outcome);
                }
                Err(fault) => unreached.add(&node, fault.message),
            }
        }
        merged
    }

    /// Sends [`QueueCommand::Ingress`] to every member. Those that may still hold confirmed records
    /// outside of their partitions are added to `missing`.
    pub(super) async fn ask_ingress_wals(
        &self,
        topic: &Topic,
        wait: bool,
        ids_in: Option<PartitionIndex>,
        missing: &mut UnreachedNodes,
    ) -> QueueCommandOutcome {
        let members = Vec::from_iter(self.ctx().applied_metadata().members.keys().cloned());
        let ingress = QueueCommand::Ingress { wait, ids_in };
        let outcome = self.order_all(members, topic, &ingress, missing).await;
        missing.add_unsalvaged(topic, ids_in);
        outcome
    }

    /// Reports as unreached the owners of the partitions that have a log, are `wanted`, and are not
    /// in the outcome.
    async fn name_silent(
        &self,
        topic: &Topic,
        outcome: &QueueCommandOutcome,
        wanted: impl Fn(PartitionIndex) -> bool,
        missing: &mut UnreachedNodes,
    ) {
        for (index, owner) in silent(topic, outcome).filter(|(index, _)| wanted(*index)) {
            if !missing.0.contains_key(owner) {
                let cause = self.why_silent(topic, index).await;
                missing.add(owner, format!("its partition {index} {cause}"));
            }
        }
    }

    /// Why a partition did not execute a command although its owner responded.
    async fn why_silent(&self, topic: &Topic, index: PartitionIndex) -> String {
        self.reserve_views(&[topic.id]).await;
        let described = self
            .shard()
            .describe_topics(&[topic.id], Retention::default(), StatsFrom::Owners)
            .await;
        let view = described
            .first()
            .and_then(|view| view.partitions.get(index.0 as usize));
        match view.filter(|view| !view.failure.is_empty()) {
            Some(view) => format!("has failed: {}", view.failure),
            None if is_changing_owner(&self.ctx().applied_metadata(), key(topic, index)) => {
                "is changing its owner".into()
            }
            None => "is being opened".into(),
        }
    }

    /// Sends a command to the owners of the wanted partitions and to `others`. Retries for
    /// partitions that move meanwhile.
    pub(super) async fn send_command_to_owners(
        &self,
        topic: &Arc<Topic>,
        command: &QueueCommand,
        is_wanted: impl Fn(PartitionIndex) -> bool,
        others: &[NodeId],
    ) -> (QueueCommandOutcome, UnreachedNodes) {
        let send_to_owners = async || {
            let latest_topic = self
                .ctx()
                .applied_metadata()
                .topics
                .get(&topic.id)
                .unwrap_or(topic)
                .clone();

            let partitions = (0..)
                .map(PartitionIndex)
                .zip(latest_topic.partitions.iter());
            let owners = partitions
                .filter(|(index, _)| is_wanted(*index))
                .map(|(_, assignment)| &assignment.owner);
            let nodes: BTreeSet<_> = owners.chain(others).cloned().collect();

            let mut unreached = UnreachedNodes::default();
            let outcome = self
                .order_all(nodes, &latest_topic, command, &mut unreached)
                .await;
            (latest_topic, outcome, unreached)
        };

        let missing_partitions =
            |(latest_topic, outcome, _): &(Arc<Topic>, QueueCommandOutcome, UnreachedNodes)| {
                let silent_partitions =
                    silent(latest_topic, outcome).filter(|(index, _)| is_wanted(*index));
                silent_partitions
                    .map(|(index, _)| key(latest_topic, index))
                    .collect()
            };

        let (latest_topic, outcome, mut unreached) =
            retry_during_moves(self.ctx(), send_to_owners, missing_partitions).await;
        self.name_silent(&latest_topic, &outcome, &is_wanted, &mut unreached)
            .await;
        (outcome, unreached)
    }

    /// The topic as a leader has just confirmed it, for a caller who may change it.
    pub(super) async fn confirmed(&self, name: &str) -> Result<Arc<Topic>, WireFault> {
        let confirmed = read_barrier_with_timeout(self.ctx()).await;
        confirmed.map_err(|why| {
            WireFault::new(
                ErrorCode::Unavailable,
                format!("no leader confirms who owns the partitions of {name}: {why}"),
            )
            .hint("try again; narad cluster members shows who is away")
        })?;
        let topic = resolve_topic(self.ctx(), name).await?;
        self.may_still_change(name)?;
        Ok(topic)
    }

    /// Waits until the partition owners have applied this node's metadata. Any later change of
    /// owner follows it in the Raft log.
    pub(super) async fn await_owners(
        &self,
        topic: &Topic,
        missing: &mut UnreachedNodes,
    ) -> Result<(), WireFault> {
        let round =
            async |now: &Topic, outcome: &mut QueueCommandOutcome, missing: &mut UnreachedNodes| {
                outcome.merge(
                    self.order_all(owners(now), now, &QueueCommand::Follow, missing)
                        .await,
                );
            };
        self.at_every_partition(topic, &mut QueueCommandOutcome::default(), missing, round)
            .await
            .map(drop)
    }

    /// Repeats a round of requests to the partition owners until every partition has taken part,
    /// for a bounded time: one may be between two owners. Returns the topic as it is then.
    pub(super) async fn at_every_partition(
        &self,
        topic: &Topic,
        outcome: &mut QueueCommandOutcome,
        missing: &mut UnreachedNodes,
        round: impl AsyncFn(&Topic, &mut QueueCommandOutcome, &mut UnreachedNodes),
    ) -> Result<Arc<Topic>, WireFault> {
        let until = Instant::now() + Duration::from_millis(COMMAND_CALL_TIMEOUT_MS);
        loop {
            let now = self.ctx().applied_metadata().topics.get(&topic.id).cloned();
            let now = now.ok_or_else(|| faults::unknown_topic(topic.name.as_str()))?;
            round(&now, outcome, missing).await;
            if missing.explains(&now, outcome) || Instant::now() >= until {
                self.name_silent(&now, outcome, |_| true, missing).await;
                return Ok(now);
            }
            sleep_ms(AGAIN_MS).await;
        }
    }

    /// Stops or resumes deliveries. Returns once the partition owners have applied the change.
    pub(crate) async fn set_topic_paused(
        &self,
        name: &str,
        paused: bool,
    ) -> Result<PauseView, WireFault> {
        let settings = TopicSettings {
            paused,
            ..TopicSettings::default()
        };
        let accept_loss = false;
        self.alter_topic(name, settings, vec![Setting::Paused], None, accept_loss)
            .await?;
        // The topic's description is not needed, and an owner may take long to answer.
        self.response_memory.release();

        let command = if paused {
            "pause_topic"
        } else {
            "resume_topic"
        };
        self.audit(json!({ "command": command, "name": name }));

        let topic = resolve_topic(self.ctx(), name).await?;
        let mut unreached = UnreachedNodes::default();
        self.await_owners(&topic, &mut unreached).await?;
        Ok(PauseView {
            paused,
            unreached: unreached.into_views(),
        })
    }

    /// Gives back, dead-letters or discards one record, even if a consumer holds it.
    pub(crate) async fn force_settle_job(
        &self,
        name: &str,
        place: RecordPosition,
        action: JobAction,
    ) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let topic = self.confirmed(name).await?;

        let (index, offset) = place;
        let assignment = topic.partitions.get(index.0 as usize);
        let assignment = assignment
            .ok_or_else(|| faults::unknown_partition(name, index, topic.partitions.len()))?;
        if !partition_log_was_created(assignment) {
            let message = format!("{name}/{index} has no records");
            return Err(faults::invalid(
                message,
                "narad peek --json shows partitions and offsets",
            ));
        }

        self.audit(json!({ "command": "settle_job", "name": name, "partition": index, "offset": offset, "action": action }));
        let by = self
            .caller
            .who
            .user()
            .map_or_else(|| "an operator".into(), |user| format!("user {user}"));
        let command = QueueCommand::Settle { place, action, by };
        self.send_command_to_owner(&topic, index, command).await
    }

    /// Sends a command for one record to its partition's owner, and retries at the new owner after
    /// a move.
    pub(super) async fn send_command_to_owner(
        &self,
        topic: &Topic,
        index: PartitionIndex,
        command: QueueCommand,
    ) -> Result<(), WireFault> {
        let is_give_back =
            matches!(command, QueueCommand::Settle { action, .. } if action == JobAction::GiveBack);
        // Set if a former owner executed the command. The change then reaches the new owner with
        // the lease table.
        let was_begun = Cell::new(false);

        // Returns whether the command is done.
        let send_to_owner = async || {
            let owner = self
                .ctx()
                .applied_metadata()
                .assignment(key(topic, index))
                .map(|assignment| assignment.owner.clone());
            let owner = owner.ok_or_else(|| faults::unknown_topic(topic.name.as_str()))?;

            match self
                .send_command_to_node(&owner, topic, command.clone())
                .await
            {
                Ok(outcome) => {
                    was_begun.set(was_begun.get() || outcome.records > 0);
                    // Releasing the record a second time could end the lease of the record's next
                    // consumer.
                    let is_final = was_begun.get() && is_give_back;
                    Ok(is_final || !outcome.partitions.is_empty())
                }
                // The job is finished because the former owner's change has arrived.
                Err(fault) if was_begun.get() && fault.subcode() == Some(Subcode::DoneAlready) => {
                    Ok(true)
                }
                Err(fault) => Err(fault),
            }
        };

        let missing_partitions = |is_done: &Result<bool, WireFault>| {
            Vec::from_iter(matches!(is_done, Ok(false)).then(|| key(topic, index)))
        };
        if retry_during_moves(self.ctx(), send_to_owner, missing_partitions).await? {
            return Ok(());
        }

        let message = format!(
            "{}/{index} {}",
            topic.name,
            self.why_silent(topic, index).await
        );
        let code = match was_begun.get() {
            true => ErrorCode::UnknownOutcome,
            false => ErrorCode::Unavailable,
        };
        Err(WireFault::new(code, message)
            .hint("repeat the command once narad topic describe shows the partition's statistics")
            .retry_after_ms(100))
    }
}
