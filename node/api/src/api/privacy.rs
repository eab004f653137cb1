//! Under `private_topics`, removes from responses the names of topics on which the caller has no
//! grant.
//!
//! Invariants: a topic's name reaches only nodes, and users with a grant on that name. Counts over
//! all topics stay.

use super::Api;
use narad_base::context::NodeContext;
use narad_core::access::Principal;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{
    EvenOutView, HIDDEN_TOPIC, LossView, MembersView, MovesView, PlanView, TopicView, TouchView,
};

/// Whether a caller who may list topics may know of this one. Only administrators see `*`.
pub(crate) fn is_topic_visible(ctx: &NodeContext, who: &Principal, topic: &str) -> bool {
    !ctx.config.security.private_topics || ctx.applied_metadata().has_any_topic_grant(who, topic)
}

impl Api {
    /// Whether the caller may know of a topic of this name.
    pub(crate) fn may_see_topic(&self, topic: &str) -> bool {
        is_topic_visible(self.ctx(), &self.caller.who, topic)
    }

    /// Whether a sentence names no topic that is hidden from the caller.
    fn may_read(&self, text: &str) -> bool {
        let state = self.ctx().applied_metadata();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c));
        let mut names = words.flat_map(|word| [word, word.trim_end_matches('.')]);
        names.all(|name| state.names.get(name).is_none() || self.may_see_topic(name))
    }

    /// Redacts the names of hidden topics from a message.
    pub(crate) fn redact_text(&self, text: &str) -> String {
        let shown = |word| {
            if self.may_read(word) {
                word
            } else {
                HIDDEN_TOPIC
            }
        };
        text.split(' ').map(shown).collect::<Vec<_>>().join(" ")
    }

    /// A refusal without the names of hidden topics, such as that of a parent.
    pub(super) fn redact_refusal(&self, mut fault: WireFault) -> WireFault {
        if fault.code != ErrorCode::Refused || self.may_see_topic("*") {
            return fault;
        }
        for text in [&mut fault.message, &mut fault.hint] {
            *text = self.redact_text(text);
        }
        if !self.may_read(&fault.detail) {
            fault.detail.clear();
        }
        fault
    }

    /// Redacts the names of related topics that are hidden from the caller.
    pub(super) fn redact_topic(&self, mut topic: TopicView) -> TopicView {
        topic
            .children
            .retain(|child| self.may_see_topic(&child.name));
        let relatives = [&mut topic.parent, &mut topic.settings.dead_letter];
        for name in relatives.into_iter().chain(&mut topic.dead_letter_sources) {
            if !name.is_empty() && !self.may_see_topic(name) {
                *name = HIDDEN_TOPIC.into();
            }
        }
        topic
    }

    pub(super) fn redact_moves(&self, mut view: MovesView) -> MovesView {
        for moves in [&mut view.moves, &mut view.finished] {
            moves.retain(|entry| self.may_see_topic(&entry.topic));
        }
        view
    }

    pub(super) fn redact_plan(&self, mut view: PlanView) -> PlanView {
        view.facts.retain(|fact| self.may_read(&fact.text));

        for steps in [&mut view.steps, &mut view.later] {
            steps.retain(|step| self.may_see_topic(&step.topic));
        }
        for notes in [&mut view.notes, &mut view.blocked] {
            notes.retain(|note| self.may_read(note));
        }
        view
    }

    /// The moves of hidden topics stay listed, or a skewed cluster would look even.
    pub(super) fn redact_even_out(&self, mut plan: EvenOutView) -> EvenOutView {
        for step in plan.steps.iter_mut().chain(&mut plan.later) {
            if !self.may_see_topic(&step.topic) {
                step.topic = HIDDEN_TOPIC.into();
            }
        }
        plan.notes.retain(|note| self.may_read(note));
        plan
    }

    pub(super) fn redact_loss_report(&self, mut loss: LossView) -> LossView {
        loss.partitions
            .retain(|partition| self.may_see_topic(&partition.topic));
        loss.copies.retain(|copy| self.may_see_topic(&copy.topic));
        loss.notes.retain(|note| self.may_read(note));
        loss
    }

    pub(super) fn redact_members(&self, mut view: MembersView) -> MembersView {
        // These reasons name the partitions that hold a drain back.
        let members = view.members.iter_mut();
        for entry in members.filter(|entry| !self.may_read(&entry.held)) {
            entry.held = HIDDEN_TOPIC.into();
            entry.facts = Vec::new();
        }
        view
    }

    /// A dry run still says what would happen to hidden topics.
    pub(super) fn redact_affected_topics(&self, mut touches: Vec<TouchView>) -> Vec<TouchView> {
        for touch in &mut touches {
            if !self.may_see_topic(&touch.topic) {
                touch.topic = HIDDEN_TOPIC.into();
            }
            if !self.may_read(&touch.note) {
                touch.note = "it concerns a topic on which you have no grant".into();
            }
        }
        touches
    }
}
