//! Gives each move the versions of the metadata that concern it. Otherwise every step of one move
//! would wake all others.

use narad_core::ids::PartitionKey;
use narad_core::meta::MetaState;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch::{Receiver, Sender, channel};

/// A metadata watch channel for each move of one mover.
#[derive(Default)]
pub(super) struct MoveMetadataWatchers(RefCell<BTreeMap<PartitionKey, Sender<Arc<MetaState>>>>);

impl MoveMetadataWatchers {
    /// Subscribes a move to metadata changes. `now` counts as the first, since the move began from
    /// an older version.
    pub(super) fn watch_partition(
        &self,
        key: PartitionKey,
        now: Arc<MetaState>,
    ) -> Receiver<Arc<MetaState>> {
        let (sender, mut receiver) = channel(now);
        receiver.mark_changed();
        self.0.borrow_mut().insert(key, sender);
        receiver
    }

    pub(super) fn unwatch_partition(&self, key: PartitionKey) {
        self.0.borrow_mut().remove(&key);
    }

    /// Forwards metadata changes to the moves that they concern, until shutdown, and then closes
    /// the channels.
    pub(super) async fn forward_relevant_changes(&self, mut meta: Receiver<Arc<MetaState>>) {
        while meta.changed().await.is_ok() {
            let now = meta.borrow_and_update().clone();
            for (key, sender) in self.0.borrow().iter() {
                sender.send_if_modified(|seen| {
                    let before = std::mem::replace(seen, now.clone());
                    differs(*key, &before, &now)
                });
            }
        }
        self.0.take();
    }
}

/// Whether the metadata that a move reads has changed: the partition's assignment or its owner's
/// liveness.
fn differs(key: PartitionKey, seen: &MetaState, now: &MetaState) -> bool {
    let assignment = now.assignment(key);
    let liveness = |state: &MetaState| {
        let owner = state.members.get(&assignment?.owner)?;
        Some((owner.status, owner.deaths))
    };
    seen.assignment(key) != assignment || liveness(seen) != liveness(now)
}
