//! The node's list of [suspects](narad_core::suspicion), merged from the opinions of its shards.
//!
//! Each shard has its own connections, and so probes for itself. What one finds steers all.

use narad_core::ids::{NodeId, ShardIndex};
use narad_core::suspicion::{Suspects, Suspicion};
use narad_wire::view::Unreached;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use tokio::sync::watch;

/// The peers that this node routes around.
#[derive(Default)]
pub struct SuspectList {
    opinions: Mutex<BTreeMap<(NodeId, ShardIndex), Suspicion>>,
    merged: watch::Sender<Suspects>,
}

impl SuspectList {
    /// Replaces a shard's opinion of a peer, and logs when the peer enters or leaves the list.
    pub fn set(&self, shard: ShardIndex, peer: &NodeId, opinion: Option<Suspicion>) {
        let mut opinions = self.opinions.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = match opinion {
            Some(suspicion) => opinions.insert((peer.clone(), shard), suspicion),
            None => opinions.remove(&(peer.clone(), shard)),
        };
        if previous == opinion {
            return;
        }

        let all = opinions
            .iter()
            .map(|((node, _), suspicion)| (node.clone(), *suspicion));
        let suspects = Suspects::from_iter(all);
        let cause = suspects.of(peer).filter(|_| suspects.contains(peer));
        let was_suspect = self.merged.send_replace(suspects).contains(peer);
        drop(opinions);

        match (was_suspect, cause) {
            (false, Some(cause)) => {
                tracing::warn!(
                    %peer, reason = cause.reason(),
                    "a peer may have failed; routing new records to other nodes where possible"
                )
            }
            (true, None) => {
                tracing::info!(%peer, "a peer is no suspect any more: it is well, or marked dead")
            }
            (false, None) | (true, Some(_)) => {}
        }
    }

    pub fn get(&self) -> Suspects {
        self.merged.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Suspects> {
        self.merged.subscribe()
    }

    /// The list as operators see it.
    pub fn views(&self) -> Vec<Unreached> {
        let view = |(node, cause): (&NodeId, Suspicion)| Unreached {
            node: node.0.clone(),
            reason: cause.reason().into(),
        };
        self.get().iter().map(view).collect()
    }
}
