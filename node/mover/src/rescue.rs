//! Rescues staged records whose source has lost them, and has the shards salvage them.
//!
//! A move that meets a restored source rescues its own staging. A move whose source is forgotten
//! just ends, perhaps while this node is down, and so does one that is cancelled before it has met
//! the restored source. Their stagings are found by a search of the disk.
//!
//! A rescue only moves the staging to `rescued/`, as a readable log. The partition's shard then
//! puts its records into the ingress WAL, and deletes it. Until then the partition is published as
//! *pending*, so that a drain, a purge or a backup does not overlook those records.
//!
//! Invariants: such a staging is rescued before a new move adopts it, and before the janitor
//! deletes it or its report; only bytes that their move has verified are salvaged (R4, R12).

mod abandoned;

use crate::inbound::Orphans;
use crate::limits::{REPEATED_ERROR_LOG_INTERVAL_MS, RESCUE_RETRY_MS};
use crate::{PartitionMover, report_file};
use narad_base::messages::MoveStepRequest;
use narad_core::ids::{MoveId, Offset, PartitionKey};
use narad_core::meta::MetaState;
use narad_core::moves::target::{Divergence, SourcePartitionReport};
use narad_core::salvage::Rebirth;
use narad_storage::{FoundStaging, Log, StageError, StorageError, layout, rescue_staging};
use narad_wire::error::WireFault;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// Why a staging has to be looked at again.
#[derive(Debug, thiserror::Error)]
pub(super) enum RescueError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Stage(#[from] StageError),
    #[error("what an earlier move has copied cannot be compared with its owner's log yet: {0}")]
    Owner(String),
}

/// Whether a staging holds records of a log that was given up.
pub async fn is_orphaned(
    staging: &FoundStaging,
    rebirth: Option<Rebirth>,
) -> Result<bool, StorageError> {
    let Some(rebirth) = rebirth else {
        return Ok(false);
    };
    Ok(rebirth.orphans(staging.move_id, &layout::segments_in(staging).await?))
}

/// Rescues the staging of a move that has ended. `None` if that move had not verified it, in which
/// case it is kept for the operator.
pub async fn rescue_ended_move(
    root: &Path,
    staging: &FoundStaging,
) -> Result<Option<FoundStaging>, StageError> {
    let FoundStaging { key, move_id, .. } = *staging;

    // A move may adopt an earlier move's bytes. Without its report, nothing shows that they are
    // those of the log that was lost.
    let saved = report_file::load_move_report(root, key, move_id).await;
    let Some(report) = saved.report else {
        let kept = layout::keep_for_operator(root, staging).await?;
        tracing::error!(
            %key, kept = %kept.display(),
            "failed to salvage the records of an unfinished move, because they were never compared \
             with their source; they are lost unless they are produced again. Their files are kept, \
             and narad dump shows them"
        );
        return Ok(None);
    };

    let reported = report.manifest_for_salvage(Offset(0));
    Ok(Some(rescue_staging(root, key, move_id, &reported).await?))
}

impl PartitionMover {
    /// Salvages what is rescued, whenever [`Self::wake_rescues`] has found that something may be.
    pub(super) async fn run_rescues(self: Rc<Self>) {
        let attempts_per_warning = REPEATED_ERROR_LOG_INTERVAL_MS.div_ceil(RESCUE_RETRY_MS);

        loop {
            self.inbound.rescue_wanted.notified().await;

            // These may be the last copies of their records, so the retries never end.
            let mut failures: u64 = 0;
            while let Err(why) = self.salvage_rescued_copies().await {
                if failures.is_multiple_of(attempts_per_warning) {
                    tracing::warn!(
                        %why,
                        "failed to salvage the records of an unfinished move; retrying"
                    );
                }
                failures += 1;
                glommio::timer::sleep(Duration::from_millis(RESCUE_RETRY_MS)).await;
            }
        }
    }

    /// Call it when the metadata has changed, or a move has ended.
    pub(super) fn wake_rescues(&self, state: &MetaState) {
        let rescues = &self.ctx.rescues;
        let mut moves = self.inbound.lock();
        rescues
            .has_running_move
            .store(!moves.running.is_empty(), Ordering::SeqCst);

        // A member that has started may have been restored from a backup, and may then lack records
        // that are staged here.
        let latest_start = state.latest_start_of_others(&self.ctx.id);
        let has_new_start =
            std::mem::replace(&mut moves.latest_start, latest_start) != latest_start;
        if has_new_start || rescues.any(state, |_| true) {
            self.inbound.rescue_wanted.notify_one();
        }
    }

    /// Searches and salvages until a search finds nothing. Only that last search publishes that the
    /// salvaged partitions are no longer pending.
    async fn salvage_rescued_copies(&self) -> Result<(), Box<dyn std::error::Error>> {
        loop {
            // One copy that cannot be rescued or salvaged must not hold up the others.
            let (rescued_copies, mut failure) = self.search_disk().await?;
            let is_done = rescued_copies.is_empty();
            for rescued in rescued_copies {
                if let Err(fault) = self.have_salvaged(rescued).await {
                    failure = Some(fault.message);
                }
            }

            match failure {
                Some(why) => return Err(why.into()),
                None if is_done => return Ok(()),
                None => {}
            }
        }
    }

    /// Asks the partition's shard to salvage and delete a rescued copy, and waits for that.
    async fn have_salvaged(&self, rescued: FoundStaging) -> Result<(), WireFault> {
        let shard = self.ctx.shard_for_partition(rescued.key);
        let path = rescued.path.clone();

        // A standby lease table is only in memory, so it can belong to this copy only if this
        // process has rescued it. The acks of another log would hide unfinished records.
        let has_standby = self.inbound.orphans.lock().await.contains(&path);

        let request = |answer| MoveStepRequest::SalvageRescued {
            rescued,
            has_standby,
            answer,
        };
        shard.send_and_await_reply(request).await??;

        self.inbound.orphans.lock().await.remove(&path);
        Ok(())
    }

    /// Rescues the stagings that need it, publishes what is pending, and returns the rescued
    /// copies, with the reason if a staging could not be dealt with.
    async fn search_disk(&self) -> Result<(Vec<FoundStaging>, Option<String>), StorageError> {
        let state = self.ctx.applied_metadata();
        let mut orphans = self.inbound.orphans.lock().await;

        // These moves still have their files open, or have an install to take back.
        let running = self.inbound.running_moves();
        let mut pending = BTreeSet::new();
        for &(key, move_id) in &running {
            let may_be_orphaned = state
                .rebirth(key)
                .is_some_and(|rebirth| rebirth.may_have_ended(move_id));
            if may_be_orphaned || self.is_comparison_due(key, move_id) {
                pending.insert(key);
            }
        }

        let mut failure = None;
        for staging in layout::scan_staged(&self.root).await?.stagings {
            if !running.contains(&(staging.key, staging.move_id))
                && let Err(error) = self.rescue_if_lost(&state, &staging, &mut orphans).await
            {
                pending.insert(staging.key);
                failure = Some(error.to_string());
            }
        }

        let rescued_copies = layout::scan_rescued(&self.root).await?;
        pending.extend(rescued_copies.iter().map(|rescued| rescued.key));
        self.ctx.rescues.set(&state, pending);
        Ok((rescued_copies, failure))
    }

    /// Rescues what earlier moves of a partition have staged, if that is needed. The move adopts
    /// the rest while it holds the returned lock.
    pub(super) async fn rescue_before_adoption(
        &self,
        key: PartitionKey,
        move_id: MoveId,
    ) -> Result<Option<MutexGuard<'_, Orphans>>, RescueError> {
        let is_earlier = |staging: &FoundStaging| staging.key == key && staging.move_id != move_id;

        // Most moves find nothing to adopt, and need not wait for a search that holds the lock.
        let stagings = layout::scan_staged(&self.root).await?.stagings;
        if !stagings.iter().any(is_earlier) {
            return Ok(None);
        }

        // The disk is listed again, because such a search may have moved a staging meanwhile.
        let mut orphans = self.inbound.orphans.lock().await;
        let state = self.ctx.applied_metadata();
        for staging in layout::scan_staged(&self.root).await?.stagings {
            if is_earlier(&staging) {
                self.rescue_if_lost(&state, &staging, &mut orphans).await?;
            }
        }
        Ok(Some(orphans))
    }

    /// Rescues a staging if its source was forgotten, or turns out to have been restored.
    async fn rescue_if_lost(
        &self,
        state: &MetaState,
        staging: &FoundStaging,
        orphans: &mut Orphans,
    ) -> Result<(), RescueError> {
        if !is_orphaned(staging, state.rebirth(staging.key)).await? {
            return self.compare_abandoned(state, staging).await;
        }

        self.announce_rescue(staging.key);
        let rescued = rescue_ended_move(&self.root, staging).await?;
        orphans.extend(rescued.map(|rescued| rescued.path));
        Ok(())
    }

    /// Rescues a closed staging whose source has gone back in time. The caller holds the lock.
    pub(super) async fn rescue_diverged(
        &self,
        key: PartitionKey,
        report: &SourcePartitionReport,
        divergence: Divergence,
    ) -> Result<(), StageError> {
        self.announce_rescue(key);

        let reported = report.manifest_for_salvage(divergence.from);
        let rescued = rescue_staging(&self.root, key, report.move_id, &reported).await?;
        let Some(segment) = divergence.at_source else {
            return Ok(());
        };

        // If the source has appended nothing since, it is known which records it still has.
        let log = Log::open_rescued(&rescued, &self.options).await?;
        if log.digest_prefix(segment.id, segment.durable_len).await? == Some(segment.digest) {
            log.note_handed_over(segment.id.base..segment.end).await?;
        }
        Ok(log.close().await?)
    }

    /// Comes before the staging is moved, so that its records count as pending throughout.
    fn announce_rescue(&self, key: PartitionKey) {
        self.ctx.rescues.add(key);
        self.inbound.rescue_wanted.notify_one();
    }
}
