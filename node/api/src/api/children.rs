//! Attaching and detaching children, and growing topics. [`Api::describe_topic`] lists a parent's
//! children with their lag.

use super::Api;
use crate::limits::{ATTACH_CHILD_ATTEMPTS_MAX, ATTACH_CHILD_RETRY_MS};
use narad_base::clock::wall_ms;
use narad_base::faults::{self, refusal};
use narad_base::lookup::{resolve_topic, topic_in_local_metadata};
use narad_core::access::Operation;
use narad_core::ids::{Epoch, Offset, TopicId, TopicName};
use narad_core::meta::{
    AttachedChildTopic, ChildAttachmentSpec, Command, Refusal, Reply, Topic, TopicSettings,
};
use narad_core::retention::Retention;
use narad_shard::upkeep::describe::StatsFrom;
use narad_shard::upkeep::describe::topic_view_from_metadata;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{Attach, AttachedView, PartitionView, TopicView};
use std::time::Duration;

/// Refuses to attach a first child to a feed-only topic if waiting records before the child's start
/// would count as acked.
fn refuse_to_skip_waiting(parent: &TopicView) -> Result<(), WireFault> {
    let is_empty = |partition: &PartitionView| partition.known && partition.unfinished() == 0;
    if parent.partitions.iter().all(is_empty) {
        return Ok(());
    }
    let name = &parent.name;
    let message =
        format!("{name} only feeds children, so nobody would get the records that may wait in it");
    Err(WireFault::new(ErrorCode::Refused, message).hint(format!(
        "attach with --from start (from_start), or end them first: narad topic purge {name}"
    )))
}

impl Api {
    /// Creates a topic and attaches it, or does neither. With 0 `partitions` it gets as many as its
    /// parent has.
    pub(crate) async fn create_child_topic(
        &self,
        name: TopicName,
        partitions: u32,
        settings: TopicSettings,
        attach: &Attach,
    ) -> Result<AttachedView, WireFault> {
        let _permit = self.enter(Operation::CreateTopic, name.as_str()).await?;
        self.check_topic_settings(name.as_str(), &settings).await?;

        let attached = self
            .attach(name.as_str(), attach, |parent, attachment| {
                Command::CreateChild {
                    name: name.clone(),
                    partitions: match partitions {
                        0 if settings.max_rate.is_some() => 1,
                        0 => parent.partitions.len() as u32,
                        count => count,
                    },
                    settings: settings.clone(),
                    full: Vec::new(),
                    spreads: false,
                    attachment,
                }
            })
            .await?;

        if self.caller.who.user().is_some() {
            self.record_topic_creation(TopicId(attached.topic.id))
                .await?;
        }
        Ok(attached)
    }

    pub(crate) async fn attach_child_topic(
        &self,
        name: &str,
        attach: &Attach,
    ) -> Result<AttachedView, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let child = resolve_topic(self.ctx(), name).await?.id;
        self.attach(name, attach, |_, attachment| Command::AttachChild {
            child,
            attachment,
        })
        .await
    }

    /// Detaches a child topic. If `parent` is given, the child must be attached to that topic.
    pub(crate) async fn detach_child_topic(
        &self,
        name: &str,
        parent: Option<&str>,
    ) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let (_, child) = self.find_parent_attachment(name, parent).await?;
        self.change(Command::DetachChild {
            child: child.topic,
            epoch: child.epoch,
        })
        .await
        .map(drop)
    }

    /// The parent of a topic that the caller may detach, and how it feeds the topic, as a leader
    /// confirms them.
    pub(super) async fn find_parent_attachment(
        &self,
        name: &str,
        parent: Option<&str>,
    ) -> Result<(TopicId, AttachedChildTopic), WireFault> {
        self.ctx().raft_read_barrier().await?;
        let state = self.ctx().applied_metadata();
        let topic = topic_in_local_metadata(&state, name)?;
        self.may_still_change(name)?;
        let unattached = || {
            refusal::refusal_to_wire_fault(&Refusal::Conflict {
                detail: format!(
                    "{name} is not attached to {}",
                    faults::truncated_and_redacted(parent.unwrap_or("a parent"))
                ),
            })
        };
        state
            .attached_parent(&topic)
            .filter(|(from, _)| parent.is_none_or(|parent| parent == from.name.as_str()))
            .map(|(from, child)| (from.id, child.clone()))
            .ok_or_else(unattached)
    }

    /// Fetches the end offsets of the parent's partitions and proposes the attach. Retries if an
    /// owner changes meanwhile.
    async fn attach(
        &self,
        name: &str,
        attach: &Attach,
        build_command: impl Fn(&Topic, ChildAttachmentSpec) -> Command,
    ) -> Result<AttachedView, WireFault> {
        // A child topic reads all of its parent's records, and delays their deletion.
        self.authorize(Operation::ChangeTopic, &attach.parent)
            .await?;
        self.authorize(Operation::Consume, &attach.parent).await?;
        self.authorize(Operation::Produce, name).await?;

        let ctx = self.ctx();
        for tries_left in (0..ATTACH_CHILD_ATTEMPTS_MAX).rev() {
            self.ctx().raft_read_barrier().await?;
            let parent = topic_in_local_metadata(&ctx.applied_metadata(), &attach.parent)?;
            self.may_still_change(&attach.parent)?;

            let parent_view = match attach.from_start {
                true => None,
                false => self
                    .describe_topics(&[parent.id], Retention::default(), StatsFrom::Owners)
                    .await
                    .pop(),
            };
            let partitions = parent_view.iter().flat_map(|parent| &parent.partitions);
            let end_offsets: Vec<_> = partitions
                .map(|partition| {
                    partition
                        .known
                        .then_some((Epoch(partition.epoch), Offset(partition.hwm)))
                })
                .collect();

            // The last try goes on without the owners that do not answer.
            let have_all_answered = !end_offsets.contains(&None);
            if !have_all_answered && tries_left > 0 {
                glommio::timer::sleep(Duration::from_millis(ATTACH_CHILD_RETRY_MS)).await;
                continue;
            }

            if let Some(parent_view) = &parent_view
                && parent.settings.feed_only
                && parent.children.is_empty()
            {
                refuse_to_skip_waiting(parent_view)?;
            }

            // Owners that did not respond start the child at this time, and would skip records if
            // it were in the future.
            let Some(attach_time) = ctx.clock.now().or_else(|| have_all_answered.then(wall_ms))
            else {
                let fault = WireFault::new(
                    ErrorCode::Unavailable,
                    "an owner of the parent does not answer, and this node doubts its clock",
                );
                return Err(fault.hint("ask another node, or attach from the start"));
            };

            // A revocation since the first check has not seen this child, and so was not refused.
            self.caller
                .authorize(ctx, Operation::Consume, &attach.parent)?;

            let attachment = ChildAttachmentSpec {
                parent: parent.id,
                delay_ms: attach.delay_ms,
                at: attach_time,
                tails: end_offsets,
            };
            match self.propose(build_command(&parent, attachment)).await? {
                // An owner has changed since its end offset was read, so the offsets are read
                // again.
                Reply::Refused {
                    refusal: Refusal::ChangedSince { .. },
                } => {}
                reply => {
                    self.done(reply)?;
                    drop(parent_view);
                    return self.attached(name).await;
                }
            }
        }

        Err(WireFault::new(
            ErrorCode::Unavailable,
            "the parent's partitions keep changing hands",
        )
        .hint("try again in a moment"))
    }

    async fn attached(&self, name: &str) -> Result<AttachedView, WireFault> {
        let id = topic_in_local_metadata(&self.ctx().applied_metadata(), name)?.id;
        self.reserve_views(&[id]).await;

        let state = self.ctx().applied_metadata();
        let topic = topic_in_local_metadata(&state, name)?;
        let (_, child) = state
            .attached_parent(&topic)
            .ok_or_else(|| faults::internal("attach", "the child was detached at once"))?;
        Ok(AttachedView {
            topic: self.redact_topic(topic_view_from_metadata(&state, &topic)),
            epoch: child.epoch.0,
            begins: child
                .begins
                .iter()
                .map(|begin| begin.unwrap_or_default().0)
                .collect(),
            unanswered: (0..)
                .zip(&child.begins)
                .filter_map(|(index, begin)| begin.is_none().then_some(index))
                .collect(),
        })
    }
}
