//! Dry runs of deleting or detaching a topic, which list the affected topics. They are refused
//! whenever the change would be.

use super::Api;
use super::queues::UnreachedNodes;
use narad_base::faults;
use narad_base::lookup::topic_in_local_metadata;
use narad_core::access::Operation;
use narad_core::ids::TopicId;
use narad_core::meta::{MetaState, Topic};
use narad_core::plural::count_with_noun;
use narad_core::retention::Retention;
use narad_shard::upkeep::describe::StatsFrom;
use narad_wire::error::WireFault;
use narad_wire::view::{Count, Relation, TopicView, TouchView};
use std::sync::Arc;

impl Api {
    /// The topics that [`Self::delete_topic`] would affect.
    pub(crate) async fn preview_delete_topic(
        &self,
        name: &str,
    ) -> Result<Vec<TouchView>, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        self.ctx().raft_read_barrier().await?;
        let state = self.ctx().applied_metadata();
        let topic = topic_in_local_metadata(&state, name)?;
        self.may_still_change(name)?;

        let views = self
            .describe_topics(
                &related(&state, &topic),
                Retention::default(),
                StatsFrom::AllMembers,
            )
            .await;
        let own_view = views.iter().find(|view| view.name == name);
        let undispatched = own_view.and_then(TouchView::of_undispatched);

        let mut touches = TouchView::of_delete(named(&views, name)?, &views);
        touches.extend(undispatched);

        // A preview that names no loss must mean that there is none.
        if !touches.iter().any(TouchView::may_lose_jobs) {
            touches.extend(self.loss_at_unreached_nodes(&topic).await);
        }
        Ok(self.redact_affected_topics(touches))
    }

    /// A node that does not answer may hold jobs of any topic in its ingress WALs.
    async fn loss_at_unreached_nodes(&self, topic: &Arc<Topic>) -> Option<TouchView> {
        let mut unreached = UnreachedNodes::default();
        let wait = false;
        self.ask_ingress_wals(topic, wait, None, &mut unreached)
            .await;

        let name = topic.name.as_str();
        let node_count = unreached.into_views().len();
        let nodes = count_with_noun(node_count, "node", "nodes");
        let note = format!("{name} loses any jobs that wait at {nodes} that cannot be asked");
        (node_count > 0).then(|| TouchView::new(name, Relation::Itself, Count::AtLeast(0), note))
    }

    /// The topics that [`Self::detach_child_topic`] would affect.
    pub(crate) async fn preview_detach_child(
        &self,
        name: &str,
        parent: Option<&str>,
    ) -> Result<Vec<TouchView>, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let (parent, child) = self.find_parent_attachment(name, parent).await?;
        let topics = self
            .describe_topics(
                &[parent, child.topic],
                Retention::default(),
                StatsFrom::Owners,
            )
            .await;
        Ok(self.redact_affected_topics(TouchView::of_detach(named(&topics, name)?, &topics)))
    }
}

/// A topic, its parent, its dead-letter topic, and the topics that send dead letters to it or to
/// its dead-letter topic.
fn related(state: &MetaState, topic: &Topic) -> Vec<TopicId> {
    let dead_letter = topic.settings.dead_letter.as_ref();
    let named = [Some(&topic.name), topic.parent.as_ref(), dead_letter];
    let named = named.into_iter().flatten();
    let targets = std::iter::once(&topic.name).chain(dead_letter);

    let mut related: Vec<_> = named.filter_map(|name| state.topic_by_name(name)).collect();
    related.extend(targets.flat_map(|name| state.dead_letter_sources(name)));
    related.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    related.dedup_by_key(|topic| topic.id);

    related.iter().map(|topic| topic.id).collect()
}

fn named<'a>(topics: &'a [TopicView], name: &str) -> Result<&'a TopicView, WireFault> {
    let found = topics.iter().find(|topic| topic.name == name);
    found.ok_or_else(|| faults::unknown_topic(name))
}
