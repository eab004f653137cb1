//! Compares the staging of a move that has ended with its partition's log, since the owner may have
//! been restored since that move last did.
//!
//! Invariants: a staging is compared once after each start of another member, and is not deleted
//! while that is due.

use super::RescueError;
use crate::source::{MoveSourceCallError, MoveSourceClient};
use crate::{PartitionMover, report_file};
use narad_core::ids::{MoveId, NodeId, PartitionKey};
use narad_core::meta::MetaState;
use narad_core::moves::target::{AbandonedStaging, Divergence};
use narad_storage::{FoundStaging, Staging};

impl From<MoveSourceCallError> for RescueError {
    fn from(error: MoveSourceCallError) -> Self {
        Self::Owner(match error {
            MoveSourceCallError::Unreachable(why) => why,
            MoveSourceCallError::Refused(_) => "the partition is changing its owner".into(),
        })
    }
}

impl PartitionMover {
    pub(super) fn is_comparison_due(&self, key: PartitionKey, move_id: MoveId) -> bool {
        let state = self.ctx.applied_metadata();
        let compared_at = self.inbound.lock().compared_at.get(&move_id).copied();

        compared_at < Some(state.latest_start_of_others(&self.ctx.id))
            && state
                .owner_to_compare_with(&self.ctx.id, key, move_id)
                .is_some()
    }

    /// Has an ended move's staging compared if that is due, and returns whether it is.
    pub(crate) async fn request_comparison(&self, key: PartitionKey, move_id: MoveId) -> bool {
        let is_due = self.is_comparison_due(key, move_id);
        if is_due {
            // A search that is under way would publish a result without this partition.
            let _guard = self.inbound.orphans.lock().await;
            self.announce_rescue(key);
        }
        is_due
    }

    pub(super) async fn compare_abandoned(
        &self,
        state: &MetaState,
        staging: &FoundStaging,
    ) -> Result<(), RescueError> {
        let FoundStaging { key, move_id, .. } = *staging;
        let owner = state.owner_to_compare_with(&self.ctx.id, key, move_id);
        let Some(owner) = owner.filter(|_| self.is_comparison_due(key, move_id)) else {
            return Ok(());
        };

        let saved = report_file::load_move_report(&self.root, key, move_id).await;
        if let Some(report) = saved.report
            && let Some(divergence) = self.ask_for_divergence(owner, staging).await?
        {
            return Ok(self.rescue_diverged(key, &report, divergence).await?);
        }

        let latest_start = state.latest_start_of_others(&self.ctx.id);
        self.inbound
            .lock()
            .compared_at
            .insert(move_id, latest_start);
        Ok(())
    }

    async fn ask_for_divergence(
        &self,
        owner: &NodeId,
        staging: &FoundStaging,
    ) -> Result<Option<Divergence>, RescueError> {
        let FoundStaging { key, move_id, .. } = *staging;
        let staged = Staging::open_or_create(&self.root, key, move_id, &self.options)
            .await?
            .progress();
        if staged.is_empty() {
            return Ok(None);
        }

        let source = self.sessionless_client(key, owner.clone());
        let (copy, _) = source.refresh_manifest(None).await?;

        Ok(match AbandonedStaging::compare(&copy.manifest, &staged) {
            AbandonedStaging::Held => None,
            AbandonedStaging::Lost(divergence) => Some(divergence),
            AbandonedStaging::HeldIfPrefix(segment, divergence) => {
                (!source.segment_prefix_matches(&segment).await?).then_some(divergence)
            }
        })
    }

    pub(crate) fn sessionless_client(&self, key: PartitionKey, owner: NodeId) -> MoveSourceClient {
        MoveSourceClient {
            ctx: self.ctx.clone(),
            pool: self.pool.clone(),
            key,
            move_id: MoveId::NONE,
            owner,
        }
    }
}
