//! Asks a cluster whether it has removed a node, and what has become of the topics on its disk.
//!
//! Invariants: a cluster that neither removed the node nor lost it in a quorum recovery gets
//! nothing, because it may be the wrong cluster; a topic counts as deleted only if a leader has
//! confirmed that the cluster once had it.

use super::sending::Patience;
use super::{Redirect, SalvageError};
use narad_base::data_dir::DataDir;
use narad_base::data_dir::restored::OLD_RAFT_DIR;
use narad_core::ids::{NodeId, TopicId};
use narad_core::meta::MetaState;
use narad_core::salvage::SalvageFacts;
use narad_wire::client::Client;
use narad_wire::error::WireError;
use narad_wire::runtime::Glommio;
use narad_wire::view::{FarewellView, TopicView};
use std::collections::BTreeMap;

/// What a cluster has confirmed after the node had left.
pub(super) struct Farewell {
    topics: BTreeMap<TopicId, TopicView>,
    pub(super) facts: SalvageFacts,
    /// The metadata on the salvaged disk; empty if it cannot be read.
    on_disk: MetaState,
    redirects: Vec<Redirect>,
}

/// Where the records of one of the disk's topics go.
pub(super) enum Destination<'a> {
    /// To the topic itself, or to the one that the operator has named for it.
    Topic(&'a TopicView),
    /// Nowhere, since someone has deleted the topic.
    Deleted,
    /// They stay on the disk, since a recovery has lost the topic of this name.
    Lost(String),
}

impl Farewell {
    pub(super) async fn fetch(
        client: &Client<Glommio>,
        dir: &DataDir,
        redirects: &[Redirect],
    ) -> Result<Self, SalvageError> {
        let on_disk = read_metadata(dir).await;
        let node = dir.node_id();
        let line = dir
            .cluster_id()
            .zip(on_disk.as_ref().map(MetaState::latest_quorum_recovery));

        let patience = Patience::new();
        let (view, facts) = loop {
            match client.farewell_with_facts(node.as_str(), line).await {
                Ok(answer) => break answer,
                Err(error) => patience.pause(error).await?,
            }
        };
        if dir.cluster_id().is_some_and(|own| own.0 != view.cluster) {
            return Err(SalvageError::OtherCluster { node: node.clone() });
        }

        let topics = confirmed_topics(node, view)?;
        let facts = serde_json::from_str(&facts).map_err(|error| WireError::Protocol {
            message: error.to_string(),
        })?;

        Ok(Self {
            topics,
            facts,
            on_disk: on_disk.unwrap_or_default(),
            redirects: redirects.to_vec(),
        })
    }

    pub(super) fn destination(&self, topic: TopicId) -> Destination<'_> {
        if let Some(view) = self.topics.get(&topic) {
            return Destination::Topic(view);
        }
        if !self.is_lost(topic) {
            return Destination::Deleted;
        }

        let name = self.name_on_disk(topic);
        let redirect = self.redirects.iter().find(|redirect| redirect.lost == name);
        let target = redirect.and_then(|redirect| self.topic_named(&redirect.topic));
        target.map_or(Destination::Lost(name), Destination::Topic)
    }

    /// Fails unless each redirect leads from a lost topic to an existing one.
    pub(super) fn check_redirects(&self) -> Result<(), SalvageError> {
        for (index, Redirect { lost, topic }) in self.redirects.iter().enumerate() {
            let mut names = self.on_disk.names.iter();
            let by_name = names
                .find(|(name, _)| name.as_str() == lost)
                .map(|(_, id)| *id);
            let id = by_name.or_else(|| lost.strip_prefix('@')?.parse().ok().map(TopicId));

            let problem =
                if !id.is_some_and(|id| self.is_lost(id) && self.name_on_disk(id) == *lost) {
                    format!("this disk has no lost topic {lost:?}")
                } else if self.topic_named(topic).is_none() {
                    format!("the cluster has no topic {topic:?}")
                } else if self.redirects[..index]
                    .iter()
                    .any(|earlier| earlier.lost == *lost)
                {
                    format!("--into names {lost:?} twice")
                } else {
                    continue;
                };
            return Err(SalvageError::BadRedirect(problem));
        }
        Ok(())
    }

    fn is_lost(&self, topic: TopicId) -> bool {
        !self.facts.has_known_topic(topic) && !self.topics.contains_key(&topic)
    }

    /// A topic's name, or its id if the disk does not know the name.
    fn name_on_disk(&self, topic: TopicId) -> String {
        let known = self.on_disk.topics.get(&topic);
        known.map_or_else(|| format!("@{topic}"), |topic| topic.name.to_string())
    }

    fn topic_named(&self, name: &str) -> Option<&TopicView> {
        self.topics.values().find(|topic| topic.name == name)
    }
}

async fn read_metadata(dir: &DataDir) -> Option<MetaState> {
    // A restored node that has not caught up has its own history in the older directory.
    let older = dir.path().join(OLD_RAFT_DIR);
    let raft_dir = if older.exists() {
        older
    } else {
        dir.path().join("raft")
    };

    let contents = narad_raft::rescue::contents(&raft_dir, dir.node_id().as_str()).await;
    let contents = contents.map_err(|error| error.to_string());
    contents
        .and_then(|found| narad_control::rebuild_metadata_from_log(&found))
        .inspect_err(|error| {
            tracing::warn!(
                error,
                "failed to read the metadata on this disk; the salvage continues, but shows a \
                 topic that the cluster has lost by its id"
            )
        })
        .ok()
}

/// Returns the cluster's topics, if it confirms that it removed this node or lost it in a quorum
/// recovery.
fn confirmed_topics(
    node: &NodeId,
    view: FarewellView,
) -> Result<BTreeMap<TopicId, TopicView>, SalvageError> {
    if !view.removed && !view.lost {
        return Err(SalvageError::NotRemoved { node: node.clone() });
    }
    let topics = view.topics.into_iter();
    Ok(topics.map(|topic| (TopicId(topic.id), topic)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_did_not_remove_the_node_gets_nothing() {
        let node = NodeId::parse("n3").expect("an id");
        let mut view = FarewellView::default();
        let refused = confirmed_topics(&node, view.clone());
        assert!(matches!(refused, Err(SalvageError::NotRemoved { node }) if node.0 == "n3"));
        for (removed, lost) in [(true, false), (false, true)] {
            view.removed = removed;
            view.lost = lost;
            assert!(
                confirmed_topics(&node, view.clone())
                    .expect("its cluster")
                    .is_empty()
            );
        }
    }
}
