//! Changes a topic's settings, its number of partitions, or both.
//!
//! Invariants: a request for both is tried as a whole before its first command is proposed, so only
//! a failure or another request in between can leave it half done.

use super::Api;
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_core::access::Operation;
use narad_core::ids::TopicId;
use narad_core::meta::{Command, MetaState, Refusal, Reply, Setting, Topic, TopicSettings};
use narad_wire::error::WireFault;
use narad_wire::view::TopicView;

const fn growth(topic: TopicId, partitions: u32) -> Command {
    Command::GrowTopic {
        topic,
        partitions,
        full: Vec::new(),
        spreads: false,
    }
}

fn keeps_missing_dead_letter(state: &MetaState, topic: &Topic, change: &[Setting]) -> bool {
    state.is_dead_letter_topic_missing(topic) && !change.contains(&Setting::DeadLetter)
}

fn alteration(
    state: &MetaState,
    topic: &Topic,
    settings: TopicSettings,
    mut change: Vec<Setting>,
) -> Command {
    // Before the finalisation every topic has the default of a new setting. Naming that default
    // changes nothing, and must not cost the way back.
    change.retain(|setting| {
        let is_waiting = setting
            .feature()
            .is_some_and(|feature| state.awaits_finalization(feature));
        !is_waiting || settings.chosen().any(|chosen| chosen == *setting)
    });

    // `SetTopicSettings` is refused while the dead-letter topic is missing.
    // `AlterWithoutDeadLetter` is not.
    let is_without_dead_letter = keeps_missing_dead_letter(state, topic, &change);
    let topic = topic.id;

    match is_without_dead_letter {
        true => Command::AlterWithoutDeadLetter {
            topic,
            settings,
            change,
        },
        false => Command::SetTopicSettings {
            topic,
            settings,
            change,
        },
    }
}

impl Api {
    /// Changes the topic settings listed in `change` to their values in `settings`, and increases
    /// the number of partitions if that is given. Without `accept_loss`, it refuses to lose
    /// unfinished jobs.
    pub(crate) async fn alter_topic(
        &self,
        name: &str,
        settings: TopicSettings,
        change: Vec<Setting>,
        partitions: Option<u32>,
        accept_loss: bool,
    ) -> Result<TopicView, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        self.check_topic_settings(name, &settings).await?;
        self.may_name(change.iter().copied()).await?;
        if !accept_loss {
            self.refuse_to_lose_jobs(name, &settings, &change).await?;
        }
        if partitions.is_some() {
            self.ctx().raft_read_barrier().await?;
            self.may_still_change(name)?;
        }

        let topic = resolve_topic(self.ctx(), name).await?;
        let state = self.ctx().applied_metadata();

        // Growing cannot be undone, so it comes last, unless the new settings would forbid it.
        let grows_first = settings.obstacle_to_growth().is_some();
        let mut commands = Vec::new();
        if !change.is_empty() {
            commands.push(alteration(&state, &topic, settings, change));
        }
        commands.extend(partitions.map(|partitions| growth(topic.id, partitions)));
        if grows_first {
            commands.reverse();
        }

        self.change_all(commands).await?;

        let view = self.view_from_metadata(topic.id).await;
        view.ok_or_else(|| faults::unknown_topic(name))
    }

    /// Increases a topic's partition count.
    pub(crate) async fn grow_topic(
        &self,
        name: &str,
        partitions: u32,
    ) -> Result<TopicView, WireFault> {
        let settings = TopicSettings::default();
        let accept_loss = false;
        self.alter_topic(name, settings, Vec::new(), Some(partitions), accept_loss)
            .await
    }

    /// Proposes the commands of one request, unless one of them would be refused.
    async fn change_all(&self, commands: Vec<Command>) -> Result<(), WireFault> {
        if commands.len() > 1
            && let Some(refusal) = self.prepare_request(&commands).await?
        {
            return self.done(Reply::Refused { refusal }).map(drop);
        }

        for command in commands {
            self.change(command).await?;
        }
        Ok(())
    }

    /// Returns the refusal that one of the commands would get. Otherwise it finalises the upgrade
    /// if they need that, since a finalisation can be refused too.
    async fn prepare_request(&self, commands: &[Command]) -> Result<Option<Refusal>, WireFault> {
        let with_quota = |command: &Command| self.with_partition_quota(command.clone());
        let counted = Vec::from_iter(commands.iter().map(with_quota));
        if let Err(refusal) = self.ctx().applied_metadata().try_request(&counted) {
            return Ok(Some(refusal));
        }

        for command in commands {
            if let Some(refusal) = self.finalize_for(command).await? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }
}
