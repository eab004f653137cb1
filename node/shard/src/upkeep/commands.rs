//! Carries out an operator's commands on this shard's partitions of a topic.
//!
//! Invariants: a partition that is between two owners does nothing and is not listed in the
//! outcome; a change is saved before its partition is listed. A partition that moves away before
//! the save is not listed either: its records are counted, and the command continues at the next
//! owner.

use super::listing;
use crate::Shard;
use crate::limits::{COMMAND_METADATA_WAIT_MS, CONCURRENT_LEASE_SAVES_MAX};
use crate::partition::Partition;
use futures::stream::{self, StreamExt};
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::messages::ShardAdminRequest;
use narad_base::messages::commands::{
    ConsumerLeaseSummary, PurgeEnds, QueueCommand, QueueCommandOutcome, QueueCommandRequest,
};
use narad_core::ids::{MonoMs, Offset, PartitionIndex, PartitionKey, TopicId};
use narad_core::leases::{GiveBackError, JobState, OffsetRange, UnfinishedJob};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::runtime::cold;
use narad_wire::runtime::slices::give_way;
use narad_wire::view::JobAction;
use std::rc::Rc;

/// Runs an operator's command on this node's shards, and merges their outcomes.
pub async fn run_on_all_shards(
    ctx: &NodeContext,
    order: &QueueCommandRequest,
) -> Result<QueueCommandOutcome, WireFault> {
    // Another shard's failure must not hide that a cancel has been carried out.
    let shards = match order.what {
        QueueCommand::Cancel { partition, .. } => {
            let topic = order.topic;
            std::slice::from_ref(ctx.shard_for_partition(PartitionKey { topic, partition }))
        }
        _ => &ctx.shards[..],
    };
    let asked = shards.iter().map(|shard| {
        let order = order.clone();
        shard.send_and_await_reply(|answer| ShardAdminRequest::Command { order, answer })
    });
    let mut all = QueueCommandOutcome::default();
    for outcome in cold::join_all(asked).await {
        all.merge(outcome??);
    }
    Ok(all)
}

/// Each partition with the offset at which its purge ends. A partition whose epoch differs from its
/// entry in `ends` is left out.
fn with_ends(partitions: Vec<Rc<Partition>>, ends: &PurgeEnds) -> Vec<(Rc<Partition>, Offset)> {
    let with_end = |partition: Rc<Partition>| {
        let (epoch, end) = *ends.get(&partition.key().partition)?;
        let end = end.min(partition.log.hwm());
        (epoch == partition.copy.epoch).then_some((partition, end))
    };
    partitions.into_iter().filter_map(with_end).collect()
}

/// Explains to an operator why a record cannot be given back.
fn not_given_back(why: GiveBackError, partition: &Partition, offset: Offset) -> WireFault {
    let (problem, hint) = match why {
        GiveBackError::Done => ("is done already", "narad peek shows the unfinished records"),
        GiveBackError::Due => (
            "is due already, and not leased",
            "it waits for a consumer or is blocked; narad topic describe says what blocks records",
        ),
        GiveBackError::Scheduled if partition.leases.borrow().policy().queue_delay_ms > Some(0) => {
            (
                "waits for its queue's DelaySeconds",
                "lower that, which applies to all messages of the queue",
            )
        }
        GiveBackError::Scheduled => (
            "waits for the time that its producer gave",
            "discard it, and then produce it again without a delay",
        ),
        GiveBackError::Exhausted => (
            "has used up its deliveries",
            "it goes to the dead-letter topic; redrive it from there",
        ),
    };

    let detail = match why {
        GiveBackError::Done => Subcode::DoneAlready.as_str(),
        _ => "",
    };

    let place = partition.label();
    let message = format!("record {offset} of {place} {problem}");
    WireFault::new(ErrorCode::Refused, message)
        .hint(hint)
        .detail(detail)
}

fn keep_only(partitions: &mut Vec<Rc<Partition>>, index: PartitionIndex) -> Option<&Rc<Partition>> {
    partitions.retain(|partition| partition.key().partition == index);
    partitions.first()
}

impl Partition {
    fn unfinished_job(&self, offset: Offset, now: MonoMs) -> Result<UnfinishedJob, WireFault> {
        self.expire_leases(now);
        let table = self.leases.borrow();
        let run = OffsetRange::single_offset(offset);
        let job = table.list_unfinished_jobs(run, true, now).next();
        job.ok_or_else(|| not_given_back(GiveBackError::Done, self, offset))
    }

    fn claim(&self, offset: Offset) -> Result<(), WireFault> {
        let now = mono_ms();
        let (problem, hint) = match self.unfinished_job(offset, now)?.state {
            JobState::InFlight => ("is in flight", "narad peek --in-flight shows who holds it"),
            _ if self.claims.add(offset, now) => return Ok(()),
            _ => (
                "is on its way back already",
                "send it again only if it is still a dead letter in a minute",
            ),
        };
        let message = format!("record {offset} of {} {problem}", self.label());
        Err(WireFault::new(ErrorCode::Refused, message).hint(hint))
    }

    /// Whether the partition has changed owner or been deleted, which closes its log here.
    pub(super) fn has_moved_or_been_deleted(&self) -> bool {
        let state = self.ctx.applied_metadata();
        state
            .assignment(self.key())
            .is_none_or(|now| now.epoch != self.copy.epoch)
    }
}

impl Shard {
    /// Runs an operator's command on this shard's partitions of a topic. The outcome names the
    /// partitions that it has covered.
    pub(crate) async fn run_queue_command(
        self: &Rc<Self>,
        order: QueueCommandRequest,
    ) -> Result<QueueCommandOutcome, WireFault> {
        let QueueCommandRequest {
            topic,
            applied,
            what: command,
        } = order;

        // The command must see the metadata that its caller has seen.
        if !self
            .applied_within(COMMAND_METADATA_WAIT_MS, |state| state.applied >= applied)
            .await
        {
            return Err(faults::node_starting("the latest metadata"));
        }

        let mut partitions = self.open_partitions_of_topic(topic);
        let mut outcome = QueueCommandOutcome::default();
        partitions.retain(Partition::accepts_operator_commands);

        match command {
            QueueCommand::Follow => {
                // Taking each lock waits for the deliveries that began under the earlier settings.
                for partition in &partitions {
                    drop(partition.delivery.lock().await);
                }
            }
            QueueCommand::Ingress { wait, ids_in } => {
                outcome.records = self.count_undispatched(topic, ids_in, wait).await?
            }
            QueueCommand::Purge { ends } => {
                return self.purge_each(with_ends(partitions, &ends)).await;
            }
            QueueCommand::PurgeKey { ends, key, dry_run } => {
                let ends = with_ends(partitions, &ends);
                let purges = &self.upkeep.key_purges;
                return Ok(purges.purge(self, ends, &key, dry_run).await);
            }
            QueueCommand::Keys { max } => return Ok(listing::list_keys(&partitions, max).await),
            QueueCommand::Cancel {
                partition,
                key,
                dedup_id,
            } => {
                let home = PartitionKey { topic, partition };
                return self.cancel(home, key.as_deref(), &dedup_id).await;
            }
            QueueCommand::Consumers => {
                return Ok(self.consumer_summaries(topic, &partitions).await);
            }
            QueueCommand::Jobs {
                state,
                from,
                last,
                max,
            } => return Ok(listing::list_jobs(&partitions, state, from, last, max).await),
            QueueCommand::NewestJobs {
                state,
                below,
                max_each,
            } => return Ok(listing::list_newest_jobs(&partitions, state, &below, max_each).await),
            QueueCommand::Details { places } => outcome = listing::details(&partitions, &places),
            QueueCommand::Settle { place, action, by } => {
                let (index, offset) = place;
                if let Some(partition) = keep_only(&mut partitions, index) {
                    return self.settle_job(partition, offset, action, &by).await;
                }
            }
            QueueCommand::Claim { place } => {
                let (index, offset) = place;
                if let Some(partition) = keep_only(&mut partitions, index) {
                    partition.claim(offset)?;
                }
            }
            QueueCommand::Unclaim { place } => {
                let (index, offset) = place;
                if let Some(partition) = keep_only(&mut partitions, index) {
                    partition.claims.remove(offset);
                }
            }
        }

        outcome.partitions = partitions
            .iter()
            .map(|partition| partition.key().partition)
            .collect();
        Ok(outcome)
    }

    /// Lists the topic's recent consumers, and sums up the leases that each holds.
    async fn consumer_summaries(
        &self,
        topic: TopicId,
        partitions: &[Rc<Partition>],
    ) -> QueueCommandOutcome {
        let mut outcome = QueueCommandOutcome {
            seen: self
                .deliver
                .consumers
                .borrow()
                .for_topic(topic, mono_ms())
                .collect(),
            ..QueueCommandOutcome::default()
        };

        for partition in listing::still_served(partitions) {
            outcome.partitions.insert(partition.key().partition);
            let now = mono_ms();
            partition.expire_leases(now);
            for job in partition.leases.borrow().list_leased_jobs(Offset(0), now) {
                let oldest = (job.held_ms, (partition.key().partition, job.offset));
                outcome.add_consumer_lease_summary(
                    job.holder.unwrap_or_default(),
                    ConsumerLeaseSummary { records: 1, oldest },
                );
            }
            give_way().await;
        }

        outcome
    }

    async fn purge_each(
        &self,
        ends: Vec<(Rc<Partition>, Offset)>,
    ) -> Result<QueueCommandOutcome, WireFault> {
        let results: Vec<_> = stream::iter(ends)
            .map(async |(partition, end)| self.purge(&partition, end).await)
            .buffer_unordered(CONCURRENT_LEASE_SAVES_MAX)
            .collect()
            .await;

        let mut outcome = QueueCommandOutcome::default();
        for result in results {
            outcome.merge(result?);
        }
        Ok(outcome)
    }

    /// Acks a partition's records below `end`.
    async fn purge(
        &self,
        partition: &Rc<Partition>,
        end: Offset,
    ) -> Result<QueueCommandOutcome, WireFault> {
        // Wait for dead letters in flight, which would otherwise arrive after the purge has
        // returned.
        let dead_letter_guard = partition.delivery.dead_letter_lock().lock().await;
        let records = partition.change_leases().table().purge(end);
        drop(dead_letter_guard);

        let Some(records) = records else {
            return Ok(QueueCommandOutcome::default());
        };
        partition.update_delayed_backpressure();

        let has_ids = partition.dedup_window_start_offset().is_some();
        let outcome = self.save_command(partition, records).await?;
        Ok(QueueCommandOutcome { has_ids, ..outcome })
    }

    /// Gives back, dead-letters or discards one record, as the operator `by` has ordered.
    async fn settle_job(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        offset: Offset,
        action: JobAction,
        by: &str,
    ) -> Result<QueueCommandOutcome, WireFault> {
        let key = partition.key();
        let hwm = partition.log.hwm();
        if offset >= hwm {
            let message = format!(
                "{} has no record {offset}: it ends before {hwm}",
                self.ctx.label(key)
            );
            return Err(faults::invalid(
                message,
                "narad peek --json shows partitions and offsets",
            ));
        }

        // Holding the dead-letter lock also delays handing the leases over to a new owner.
        let dead_letter_guard = partition.delivery.dead_letter_lock().lock().await;
        if !partition.accepts_operator_commands() {
            return Ok(QueueCommandOutcome::default());
        }

        let now = mono_ms();
        let run = OffsetRange::single_offset(offset);
        let job = partition.unfinished_job(offset, now)?;
        match action {
            JobAction::GiveBack => {
                let result = partition
                    .change_leases()
                    .table()
                    .give_back_by_operator(offset, now);
                result.map_err(|why| not_given_back(why, partition, offset))?;
            }
            JobAction::DeadLetter => self.dead_letter_by_operator(partition, &job, by).await?,
            JobAction::Discard => partition.change_leases().table().mark_done(run),
        }

        partition.claims.remove(offset);
        drop(dead_letter_guard);
        self.save_command(partition, 1).await
    }

    async fn cancel(
        self: &Rc<Self>,
        home: PartitionKey,
        key: Option<&[u8]>,
        dedup_id: &[u8],
    ) -> Result<QueueCommandOutcome, WireFault> {
        let partition = self.get_or_open_partition(home).await?;
        let save = async {
            let saved = self.save_command(&partition, 0).await;
            saved.is_ok_and(|saved| !saved.partitions.is_empty())
        };
        Ok(QueueCommandOutcome {
            cancelled: Some(partition.cancel_by_dedup_id(key, dedup_id, save).await?),
            ..QueueCommandOutcome::default()
        })
    }

    /// Makes the effect of an operator's command durable. `records` is the number of records that
    /// it changed.
    pub(super) async fn save_command(
        &self,
        partition: &Partition,
        records: u64,
    ) -> Result<QueueCommandOutcome, WireFault> {
        let save = async {
            self.save_leases(partition, usize::MAX).await?;
            // Another task may still be writing the partition's ack position to disk.
            partition.log.persist_meta().await
        };

        let mut outcome = QueueCommandOutcome {
            records,
            ..QueueCommandOutcome::default()
        };
        let cause = match save.await {
            Ok(()) => {
                outcome.partitions.insert(partition.key().partition);
                return Ok(outcome);
            }
            // The outcome does not name the partition, so the command does not count as done there.
            Err(_) if partition.has_moved_or_been_deleted() => return Ok(outcome),
            Err(_) if *self.ctx.stop.borrow() => "its owner is shutting down".into(),
            Err(error) => error.to_string(),
        };

        let place = partition.label();
        let message = format!("the command is carried out in {place}, but is not saved: {cause}");
        Err(WireFault::new(ErrorCode::UnknownOutcome, message)
            .hint("give it again; see the node's log"))
    }
}
