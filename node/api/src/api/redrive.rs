//! Starts, lists and cancels the redrives that the cluster runs itself.
//!
//! A redrive started over HTTP skips and reports records that cannot be moved. An SQS move task
//! waits for them or fails.

mod batch;
mod limits;
mod one_record;
mod runner;
mod skipped_records;

pub(crate) use runner::run_active_redrives;

use super::Api;
use super::attributes::{
    UPDATE_CONFLICT_ATTEMPTS_MAX, build_set_attributes_command, is_write_conflict,
};
use narad_base::clock::wall_ms;
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_core::access::Operation;
use narad_core::ids::{Offset, TopicId, TopicName};
use narad_core::meta::{
    Command, REDRIVE_HISTORY_MAX, Redrive, RedriveStatus, Reply, SqsQueueMetadata, Topic,
};
use narad_core::redrive::RedriveProgressReport;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::PartitionView;
use std::sync::Arc;

fn refused(message: String, hint: &str) -> WireFault {
    WireFault::new(ErrorCode::Refused, message).hint(hint)
}

fn away(message: String) -> WireFault {
    WireFault::new(ErrorCode::Unavailable, message).hint("narad cluster members shows who is away")
}

impl Api {
    /// Starts to send a dead-letter topic's records back to where they came from.
    pub(crate) async fn start_redrive(
        &self,
        name: &str,
        records_per_s: Option<u32>,
    ) -> Result<Redrive, WireFault> {
        let dead_letter_topic = self.dead_letters(name).await?;

        if batch::dead_letter_sources(&self.ctx().applied_metadata(), &dead_letter_topic).is_empty()
        {
            let message = format!("no topic sends its dead letters to {name}");
            let hint = "name the dead-letter topic, or use narad topic redrive --to";
            return Err(refused(message, hint));
        } else if dead_letter_topic.settings.paused {
            return Err(refused(format!("{name} is paused"), "resume it first"));
        }

        let (mut redrive, left_out) = self.survey(&dead_letter_topic, records_per_s).await?;
        redrive.report = Some(RedriveProgressReport {
            left_out,
            ..RedriveProgressReport::default()
        });

        let message = format!("a redrive of {name} runs already");
        let already_running = refused(message, "wait for its end, or cancel it");
        self.enlist(dead_letter_topic.id, &redrive, already_running)
            .await?;
        Ok(redrive)
    }

    /// Starts to move a dead-letter queue's messages to another queue, or each to where it came
    /// from. Returns the task's id.
    pub(crate) async fn start_sqs_redrive_task(
        &self,
        name: &str,
        to: Option<&str>,
        records_per_s: Option<u32>,
    ) -> Result<[u64; 2], WireFault> {
        let dead_letter_queue = self.dead_letters(name).await?;

        if batch::dead_letter_sources(&self.ctx().applied_metadata(), &dead_letter_queue).is_empty()
        {
            let message = format!("{name} is the dead-letter queue of no other");
            return Err(faults::invalid(message, "name it in a RedrivePolicy first"));
        }

        if let Some(to) = to {
            self.authorize(Operation::Produce, to).await?;
            let target = resolve_topic(self.ctx(), to).await?;
            if target.id == dead_letter_queue.id
                || target.settings.ordered != dead_letter_queue.settings.ordered
            {
                let message = format!("the messages of {name} cannot go to {to}");
                return Err(faults::invalid(
                    message,
                    "name another queue of the same type, or none",
                ));
            }
        }

        let (mut task, left_out) = self.survey(&dead_letter_queue, records_per_s).await?;
        // Unlike a redrive, an SQS task does not start with some partitions left out.
        if let Some(why) = left_out.into_iter().next() {
            return Err(away(why));
        }
        task.to = to.map(|to| TopicName(to.into()));

        let message = format!("a task moves the messages of {name} already");
        let already_running = faults::invalid(message, "wait for its end, or cancel it");
        self.enlist(dead_letter_queue.id, &task, already_running)
            .await?;
        Ok(task.id)
    }

    /// The redrives out of a topic, the latest first.
    pub(crate) async fn list_redrives(&self, name: &str) -> Result<Vec<Redrive>, WireFault> {
        let queue = self.dead_letters(name).await?.queue.clone();
        Ok(queue.map_or_else(Vec::new, |queue| queue.redrives.clone()))
    }

    /// Cancels and returns the active redrive. If `id` is given, it must match.
    pub(crate) async fn cancel_redrive(
        &self,
        name: &str,
        id: Option<[u64; 2]>,
    ) -> Result<Option<Redrive>, WireFault> {
        let from = self.dead_letters(name).await?;
        let cancel = |queue: &mut SqsQueueMetadata| {
            let active = queue.active_redrive()?.id;
            id.is_none_or(|id| id == active).then(|| {
                queue.redrives[0].status = RedriveStatus::Cancelling;
                queue.redrives[0].clone()
            })
        };
        self.edit_redrives(from.id, cancel, |change| self.propose(change))
            .await
    }

    /// Looks up the current dead-letter topic, and checks that the caller may consume it.
    async fn dead_letters(&self, name: &str) -> Result<Arc<Topic>, WireFault> {
        let _permit = self.enter(Operation::Consume, name).await?;
        self.catch_up().await?;
        self.caller
            .authorize(self.ctx(), Operation::Consume, name)?;
        resolve_topic(self.ctx(), name).await
    }

    /// Prepares a redrive of the topic's current records. Also returns why any partitions are left
    /// out.
    async fn survey(
        &self,
        from: &Topic,
        records_per_s: Option<u32>,
    ) -> Result<(Redrive, Vec<String>), WireFault> {
        self.await_dispatch_to_owners(from).await;
        let counts = self.count_queue_records(from).await?;
        let mut ends = vec![Offset(0); counts.partitions.len() + counts.unknown.len()];
        for partition in &counts.partitions {
            ends[partition.index as usize] = Offset(partition.hwm);
        }

        let redrive = Redrive {
            id: rand::random(),
            user: self.caller.who.user().map(Into::into),
            to: None,
            records_per_s,
            started: wall_ms(),
            wanted: counts.visible + counts.hidden + counts.delayed,
            ends,
            moved: 0,
            status: RedriveStatus::Running,
            report: None,
        };

        let explain = |partition: &PartitionView| {
            narad_text::names::explain_missing_partition_stats(from.name.as_str(), partition)
        };
        let left_out = counts
            .unknown
            .iter()
            .take(limits::REDRIVE_SKIP_REASONS_MAX)
            .map(explain);
        Ok((redrive, left_out.collect()))
    }

    /// Puts a redrive into the metadata, where its runner finds it. Fails with `taken` while
    /// another is active.
    async fn enlist(
        &self,
        from: TopicId,
        redrive: &Redrive,
        taken: WireFault,
    ) -> Result<(), WireFault> {
        let add = |queue: &mut SqsQueueMetadata| {
            queue.active_redrive().is_none().then(|| {
                queue.only_redrives &= !redrive.is_sqs_move_task();
                // Redrive reports are large, and only the latest is shown.
                queue.redrives.retain(Redrive::is_sqs_move_task);
                queue.redrives.insert(0, redrive.clone());
                queue.redrives.truncate(REDRIVE_HISTORY_MAX);
            })
        };
        let added = self.edit_redrives(from, add, |change| self.propose(change));
        added.await?.ok_or(taken)
    }

    /// Applies `edit` to a topic's queue metadata and proposes the result, unless `edit` returns
    /// `None`. Retries on conflict.
    async fn edit_redrives<T, F: Future<Output = Result<Reply, WireFault>>>(
        &self,
        id: TopicId,
        edit: impl Fn(&mut SqsQueueMetadata) -> Option<T>,
        propose: impl Fn(Command) -> F,
    ) -> Result<Option<T>, WireFault> {
        for _ in 0..UPDATE_CONFLICT_ATTEMPTS_MAX {
            let topic = self.ctx().applied_metadata().topics.get(&id).cloned();
            let topic = topic.ok_or_else(|| faults::topic_id_gone(id))?;

            let mut queue = topic.queue.as_deref().cloned().unwrap_or_default();
            queue.only_redrives = topic.sqs_queue().is_none();
            let edit_result = edit(&mut queue);
            if edit_result.is_none() || topic.queue.as_deref() == Some(&queue) {
                return Ok(edit_result);
            }

            let reply =
                propose(build_set_attributes_command(&topic, queue, &topic.settings)).await?;
            if !is_write_conflict(&reply) {
                return self.done(reply).map(|_| edit_result);
            }
        }

        Err(faults::node_overloaded(
            "the number of changes to this queue",
        ))
    }
}
