//! Runs the active redrives that this node is responsible for.
//!
//! A redrive is a consumer and a producer like any other, with the grants of its user. So it needs
//! no state but its count and where the partitions ended, and another node can go on with it at any
//! time.
//!
//! Invariants: two nodes that both run a redrive for a moment lease different records.

use super::batch::{self, RedriveDestination, RedriveSendResult, is_transient};
use super::limits::{
    CONCURRENT_PRODUCES_MAX, REDRIVE_BATCH_BYTES, REDRIVE_BATCH_RECORDS,
    REDRIVE_DISCOVERY_INTERVAL_MS, REDRIVE_DURATION_MAX_MS, REDRIVE_HELD_LEASES_MAX,
    REDRIVE_IDLE_PAUSE_MS, REDRIVE_LEASE_MS, REDRIVE_PRODUCE_RETRY_MAX_MS,
    REDRIVE_PROGRESS_INTERVAL_MS, REDRIVE_REPORT_DESTINATIONS_MAX, REDRIVE_SKIP_REASONS_MAX,
    RUNNING_REDRIVES_MAX,
};
use super::skipped_records::RedriveSkippedRecords;
use crate::api::records::ConsumeCallParams;
use crate::api::{Api, Frontend, Session};
use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use narad_base::caller::Caller;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::memory::ShardMemory;
use narad_base::messages::{DeliveredRecord, LeaseRequest};
use narad_core::ids::{MonoMs, Offset, PartitionIndex, TopicId};
use narad_core::meta::{MetaState, Redrive, RedriveStatus, SqsQueueMetadata, Topic, TopicKind};
use narad_shard::limits::RECONCILE_RETRY_MS;
use narad_shard::partition::read_failures::is_unreadable_partition_error;
use narad_shard::sleep_ms;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::PartitionView;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

const NO_STORY: &str = "Their topic is unknown, deleted, or no longer sends its dead letters here. Use narad topic redrive --to.";

/// The topic's active redrive, if this node is the first living owner of its partitions.
fn own_redrive<'a>(ctx: &NodeContext, state: &MetaState, topic: &'a Topic) -> Option<&'a Redrive> {
    let redrive = topic.queue.as_ref()?.active_redrive()?;
    let runner = topic
        .partitions
        .iter()
        .map(|assignment| &assignment.owner)
        .find(|owner| state.is_alive(owner));
    (runner == Some(&ctx.id)).then_some(redrive)
}

/// Runs all of this node's redrives on one shard, until the future is dropped.
pub(crate) async fn run_active_redrives(frontend: Frontend) {
    let ctx = frontend.router.shard.ctx.clone();
    let mut meta = ctx.meta.clone();
    let mut running_topics = BTreeSet::new();
    let mut running = FuturesUnordered::new();

    if ctx
        .confirmed
        .clone()
        .wait_for(|confirmed| *confirmed)
        .await
        .is_err()
    {
        return;
    }

    loop {
        let state = meta.borrow_and_update().clone();
        for topic in state.topics_of_kind(TopicKind::HasActiveRedrive) {
            if running_topics.len() < RUNNING_REDRIVES_MAX
                && own_redrive(&ctx, &state, topic).is_some()
                && running_topics.insert(topic.id)
            {
                running.push(run(&frontend, topic.id));
            }
        }
        drop(state);

        let metadata_changed = async {
            // The redrives' own reports change the metadata, so scans keep a minimum interval.
            sleep_ms(REDRIVE_DISCOVERY_INTERVAL_MS).await;
            meta.changed().await
        };
        let redrive_ended = async {
            match running.next().await {
                Some(id) => id,
                // With no redrive running, only a change of the metadata ends the wait.
                None => std::future::pending().await,
            }
        };

        match select(pin!(metadata_changed), pin!(redrive_ended)).await {
            Either::Left((Err(_), _)) => return,
            Either::Left((Ok(()), _)) => {}
            Either::Right((id, _)) => {
                running_topics.remove(&id);
            }
        }
    }
}

struct Runner {
    api: Api,
    topic: Arc<Topic>,
    redrive: Redrive,
    /// The partitions that the redrive has yet to poll in this round.
    round: Vec<PartitionIndex>,
    /// The redrive's current polling round has returned no record so far.
    is_idle: bool,
    /// The partitions that had records older than the redrive when this polling round began.
    open: Vec<PartitionView>,
    leftovers: RedriveSkippedRecords,
    /// When each destination began to fail with a transient error.
    failing: BTreeMap<RedriveDestination, MonoMs>,
    waits_for: Option<String>,
    /// Records moved since the last report, by destination.
    unreported: BTreeMap<String, u64>,
}

/// Runs a topic's redrive for as long as this node is responsible for it, and returns the topic.
async fn run(frontend: &Frontend, id: TopicId) -> TopicId {
    let Some(mut runner) = Runner::new(frontend, id) else {
        return id;
    };

    runner.report(None).await;
    let mut reported_at = mono_ms();
    let mut final_status = None;

    // After its end, the loop goes on until the metadata shows the final status.
    while let Some(status) = runner.status() {
        let step_started_at = mono_ms();
        let moved_before = runner.redrive.moved;
        if final_status.is_none() {
            final_status = runner.step(&status).await;
            if let Some(final_status) = &final_status {
                runner.finish(final_status).await;
            }
        }

        let is_first_progress = moved_before == 0 && runner.redrive.moved > 0;
        let is_report_due = mono_ms().since(reported_at) >= REDRIVE_PROGRESS_INTERVAL_MS;
        if final_status.is_some() || is_first_progress || is_report_due {
            reported_at = mono_ms();
            runner.report(final_status.as_ref()).await;
        }

        // Keep to the rate: pause for the rest of the time that this step's records may take.
        if let Some(rate) = runner.redrive.records_per_s
            && runner.redrive.moved < runner.redrive.wanted
        {
            let step_budget_ms =
                (runner.redrive.moved - moved_before) * 1_000 / u64::from(rate.max(1));
            sleep_ms(step_budget_ms.saturating_sub(mono_ms().since(step_started_at))).await;
        }
    }

    if !runner.unreported.is_empty() {
        runner.report(None).await;
    }
    id
}

impl Runner {
    /// `None` if the topic has no active redrive that this node is to run.
    fn new(frontend: &Frontend, id: TopicId) -> Option<Self> {
        let shard = &frontend.router.shard;
        let ctx = &shard.ctx;
        let state = shard.ctx.applied_metadata();
        let topic = state.topics.get(&id)?.clone();
        let redrive = own_redrive(ctx, &state, &topic)?.clone();

        // The redrive acts with the permissions of the user who started it.
        let caller = Caller::acting_for(ctx, redrive.user.as_deref());
        let session = Session::new(
            frontend.clone(),
            caller,
            ShardMemory::for_current_shard(ctx).register_connection(None),
        );
        let api = Rc::new(session).begin_call();

        let is_resumed = redrive
            .report
            .as_ref()
            .is_some_and(|report| report.has_begun);
        Some(Self {
            leftovers: RedriveSkippedRecords::new(shard.clone(), topic.clone(), is_resumed),
            api,
            topic,
            redrive,
            round: Vec::new(),
            is_idle: false,
            open: Vec::new(),
            failing: BTreeMap::new(),
            waits_for: None,
            unreported: BTreeMap::new(),
        })
    }

    /// The running redrive; `None` once it has ended, or another node runs it.
    fn status(&self) -> Option<RedriveStatus> {
        let state = self.api.ctx().applied_metadata();
        let now = own_redrive(self.api.ctx(), &state, state.topics.get(&self.topic.id)?)?;
        (now.id == self.redrive.id).then(|| now.status.clone())
    }

    /// Moves a batch of dead letters. Returns how the redrive has ended, if it has.
    async fn step(&mut self, status: &RedriveStatus) -> Option<RedriveStatus> {
        if *status == RedriveStatus::Cancelling {
            return Some(RedriveStatus::Cancelled);
        } else if wall_ms().0.saturating_sub(self.redrive.started.0) > REDRIVE_DURATION_MAX_MS {
            return Some(RedriveStatus::Failed(
                "it has not ended within 36 hours; start another".into(),
            ));
        } else if self.leftovers.is_at_lease_limit() {
            let why =
                format!("{REDRIVE_HELD_LEASES_MAX} records cannot go; use narad topic redrive");
            return Some(RedriveStatus::Failed(why));
        }

        self.leftovers.renew_leases().await;
        let has_more = match self.round.pop() {
            Some(partition) => self.move_batch(partition).await.map(|()| true),
            None => self.begin_round().await,
        };

        match has_more {
            Ok(has_more) => (!has_more).then_some(RedriveStatus::Completed),
            Err(fault) if is_transient(&fault) => {
                tracing::debug!(topic = %self.topic.name, %fault, "a redrive waits");
                self.waits_for = Some(fault.message);
                self.leftovers.may_have_lost_leases = true;
                self.leftovers.reset_idle_rounds();
                sleep_ms(RECONCILE_RETRY_MS).await;
                None
            }
            Err(fault) => Some(RedriveStatus::Failed(format!(
                "{}; {}",
                fault.message, fault.hint
            ))),
        }
    }

    /// Finds the partitions that have records older than the redrive. Returns whether any may have.
    async fn begin_round(&mut self) -> Result<bool, WireFault> {
        let counts = self.api.count_queue_records(&self.topic).await?;
        let ends = &self.redrive.ends;
        let end_offset =
            |partition: &PartitionView| ends.get(partition.index as usize).map_or(0, |end| end.0);
        let newer_records = |partition: &PartitionView| {
            partition
                .hwm
                .saturating_sub(end_offset(partition))
                .min(partition.waiting())
        };
        self.leftovers.later = counts.partitions.iter().map(newer_records).sum();

        self.open = counts.partitions;
        self.open
            .retain(|partition| partition.frontier < end_offset(partition));
        self.round = Vec::from_iter(
            self.open
                .iter()
                .map(|partition| PartitionIndex(partition.index)),
        );

        let unknown_partition = counts
            .unknown
            .iter()
            .find(|partition| end_offset(partition) > 0);
        if self.open.is_empty() && unknown_partition.is_none() {
            return Ok(false);
        }

        // Only after a round without any record is it worth asking what holds the rest up.
        let was_idle = std::mem::replace(&mut self.is_idle, true);
        if !was_idle {
            return Ok(true);
        }

        let is_sqs_task = self.redrive.is_sqs_move_task();
        let has_spent = self
            .open
            .iter()
            .any(|partition| partition.backlog.spent > 0);
        self.check_stall(is_sqs_task && has_spent)?;
        if let Some(partition) = unknown_partition {
            let why = narad_text::names::explain_missing_partition_stats(
                self.topic.name.as_str(),
                partition,
            );
            return Err(super::away(why));
        } else if !is_sqs_task && !self.leftovers.should_poll_again(&self.open, ends) {
            return Ok(false);
        }

        sleep_ms(REDRIVE_IDLE_PAUSE_MS).await;
        Ok(true)
    }

    /// Fails if the redrive is blocked permanently. Leases and delays do not count, since they
    /// expire.
    fn check_stall(&self, has_spent: bool) -> Result<(), WireFault> {
        let state = self.api.ctx().applied_metadata();
        let name = &self.topic.name;
        let topic = state.topics.get(&self.topic.id).unwrap_or(&self.topic);
        let next = topic.settings.dead_letter.as_ref();
        if topic.settings.paused {
            Err(faults::invalid(
                format!("{name} is paused"),
                "run narad topic resume, and start again",
            ))
        } else if has_spent && next.is_none_or(|next| !state.names.contains_key(next)) {
            Err(faults::invalid(
                format!(
                    "messages have used up the receives of {name}, whose own dead-letter queue is gone"
                ),
                "remove its RedrivePolicy, and start another task",
            ))
        } else {
            Ok(())
        }
    }

    /// Leases one batch of a partition's dead letters, and sends it on. The partition stays in the
    /// round until it yields nothing.
    async fn move_batch(&mut self, partition: PartitionIndex) -> Result<(), WireFault> {
        let is_sqs_task = self.redrive.is_sqs_move_task();
        let rate = self.redrive.records_per_s;
        let end_offset = self.redrive.ends[partition.0 as usize];

        let request = ConsumeCallParams {
            topic: self.topic.name.0.clone(),
            until_unreached: false,
            consumer: if is_sqs_task {
                "SQS move task"
            } else {
                "redrive"
            }
            .into(),
            wait_ms: 0,
            options: LeaseRequest {
                max_records: REDRIVE_BATCH_RECORDS.min(rate.unwrap_or(u32::MAX)) as usize,
                max_bytes: REDRIVE_BATCH_BYTES,
                visibility_ms: REDRIVE_LEASE_MS,
                partition: Some(partition),
                below: Some(end_offset),
                // With several records of a FIFO message group in a batch, those after a refused
                // one would overtake it.
                runs: false,
                redrive: true,
                ..LeaseRequest::default()
            },
        };

        // Dropping the leased batch releases the records that are not acked.
        let leased = match (self.api.consume(request).await, &mut self.redrive.report) {
            // An unreadable partition is reported and left out: an end of 0 keeps it from later
            // rounds.
            (Err(fault), Some(report)) if is_unreadable_partition_error(&fault) => {
                report.left_out.push(fault.message);
                report.left_out.truncate(REDRIVE_SKIP_REASONS_MAX);
                self.redrive.ends[partition.0 as usize] = Offset(0);
                return Ok(());
            }
            (leased, _) => leased?,
        };

        if leased.topic != self.topic.id {
            return Err(faults::topic_id_gone(self.topic.id));
        } else if leased.records.is_empty() {
            return Ok(());
        }

        self.is_idle = false;
        self.leftovers.reset_idle_rounds();

        // `below` does not filter redeliveries, so records newer than the redrive can still arrive.
        let is_wanted = |letter: &&DeliveredRecord| is_sqs_task || letter.lease.offset < end_offset;
        let (letters, newer_letters): (Vec<_>, Vec<_>) = leased.records.iter().partition(is_wanted);
        let mut skipped = self.send(letters).await?;
        skipped.extend(newer_letters.into_iter().map(|letter| (letter, None)));
        self.leftovers.keep_leased(skipped);
        leased.guard.disarm();

        self.round.push(partition);
        self.waits_for = None;
        Ok(())
    }

    /// Produces the dead letters that can be redriven. Returns the skipped ones, each with the
    /// reason.
    async fn send<'a>(
        &mut self,
        leased: Vec<&'a DeliveredRecord>,
    ) -> Result<Vec<(&'a DeliveredRecord, Option<String>)>, WireFault> {
        let state = self.api.ctx().applied_metadata();
        let is_sqs_task = self.redrive.is_sqs_move_task();
        let groups = batch::group_by_destination(&state, &self.topic, &self.redrive, leased);
        let produces = futures::stream::iter(groups.going).map(|(destination, group)| {
            batch::produce_and_ack_dead_letters(&self.api, &self.topic, destination, group)
        });
        let results: Vec<_> = produces
            .buffer_unordered(CONCURRENT_PRODUCES_MAX)
            .collect()
            .await;

        let mut skipped = Vec::new();
        let mut failure = None;
        for RedriveSendResult {
            way: destination,
            refused,
            acks,
        } in results
        {
            let moved = acks.iter().filter(|ack| ack.is_ok()).count() as u64;
            if moved > 0 {
                self.redrive.moved += moved;
                *self
                    .unreported
                    .entry(destination.topic.clone())
                    .or_default() += moved;
            }

            // A record with an expired lease is redelivered, unless another consumer has acked it.
            let mut ack_errors = acks.into_iter().filter_map(Result::err);
            failure = failure.or(ack_errors.find(|fault| fault.code != ErrorCode::StaleLease));
            if refused.is_empty() {
                self.failing.remove(&destination);
            }

            for (letter, fault) in refused {
                // An SQS task skips no record, so any refusal is an error.
                if is_sqs_task {
                    failure.get_or_insert(fault);
                    continue;
                }
                let cause = match fault.code {
                    // The error message contains the record's size, so every record would get a
                    // separate reason.
                    ErrorCode::TooLarge => "the records are larger than it allows",
                    _ => &fault.message,
                };
                let message = format!("Not confirmed by {}: {cause}", destination.topic);
                if is_transient(&fault) && self.may_retry(&destination) {
                    failure.get_or_insert(WireFault { message, ..fault });
                } else {
                    skipped.push((letter, Some(message)));
                }
            }
        }

        if let Some(letter) = groups.homeless.first().filter(|_| is_sqs_task) {
            failure.get_or_insert(batch::no_destination_error(&state, &self.topic, letter));
        }
        let homeless = groups.homeless.into_iter();
        skipped.extend(homeless.map(|letter| (letter, Some(NO_STORY.into()))));
        failure.map_or(Ok(skipped), Err)
    }

    fn may_retry(&mut self, way: &RedriveDestination) -> bool {
        let since = *self.failing.entry(way.clone()).or_insert_with(mono_ms);
        mono_ms().since(since) < REDRIVE_PRODUCE_RETRY_MAX_MS
    }

    /// Counts the skipped records and releases their leases, before the redrive is reported as
    /// ended.
    async fn finish(&mut self, end: &RedriveStatus) {
        let Redrive { wanted, moved, .. } = self.redrive;
        let open = (*end == RedriveStatus::Completed).then_some(&self.open[..]);
        self.leftovers
            .count_undelivered(wanted.saturating_sub(moved), open);
        self.leftovers.release_leases().await;
        self.waits_for = None;
        tracing::info!(topic = %self.topic.name, moved, ?end, "a redrive has ended");
    }

    /// Writes the redrive's progress, and its final status if any, to the metadata.
    async fn report(&mut self, end: Option<&RedriveStatus>) {
        let api = &self.api;
        let edit = |queue: &mut SqsQueueMetadata| self.write(queue, end);
        // A progress update is not a user's command, so it is not audited.
        let propose = |change| async move {
            Ok::<_, WireFault>(api.ctx().propose_metadata_command(change).await?.1)
        };
        let reported = api.edit_redrives(self.topic.id, edit, propose).await;
        // A report that seems to have failed may have been applied, and no record is to be counted
        // twice.
        self.unreported.clear();
        match reported {
            Ok(moved) => self.redrive.moved = moved.unwrap_or(self.redrive.moved),
            Err(_) => sleep_ms(RECONCILE_RETRY_MS).await,
        }
    }

    /// Returns the records moved by all nodes that ran the redrive. Counts are added, since after a
    /// partition move the previous node reports late.
    fn write(
        &self,
        queue: &mut SqsQueueMetadata,
        final_status: Option<&RedriveStatus>,
    ) -> Option<u64> {
        let is_responsible = queue.active_redrive().is_some() && self.status().is_some();
        let stored = queue.redrives.first_mut();
        let stored = stored.filter(|stored| stored.id == self.redrive.id)?;

        let newly_moved: u64 = self.unreported.values().sum();
        stored.moved = self.redrive.moved.max(stored.moved + newly_moved);

        if let (Some(report), Some(local_report)) = (&mut stored.report, &self.redrive.report) {
            for (topic, records) in &self.unreported {
                if report.moved.len() < REDRIVE_REPORT_DESTINATIONS_MAX
                    || report.moved.contains_key(topic)
                {
                    *report.moved.entry(topic.clone()).or_default() += records;
                }
            }
            if is_responsible {
                report.has_begun = true;
                report.stayed.clone_from(&self.leftovers.reasons);
                report.left_out.clone_from(&local_report.left_out);
                report.waits_for.clone_from(&self.waits_for);
                stored.ends.clone_from(&self.redrive.ends);
            }
        }

        if let Some(final_status) = final_status.filter(|_| is_responsible) {
            stored.status = final_status.clone();
            stored.ends.clear();
        }
        Some(stored.moved)
    }
}
