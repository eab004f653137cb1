//! Deletes staging directories that no move needs.
//!
//! Invariants: staged bytes are deleted only after a read barrier, and only if the topic is gone,
//! this node owns the partition, or the owner has confirmed that it serves (until then they may be
//! the last copy); staging that a running move may adopt, or that is to be rescued, is kept; a
//! report stays as long as its staging.

use crate::limits::ABANDONED_STAGING_RETENTION_MS;
use crate::{PartitionMover, report_file};
use narad_core::ids::{Epoch, NodeId, PartitionIndex, PartitionKey, TopicId};
use narad_core::meta::MetaState;
use narad_core::reclaim::{StagingCleanup, decide_staging_cleanup};
use narad_storage::{StorageError, layout};
use narad_wire::runtime::cold;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

impl PartitionMover {
    /// Starts a background task that deletes the staging directories that no partition move needs.
    pub(super) fn delete_unused_staging(self: Rc<Self>) {
        cold::spawn(async move {
            if let Err(why) = self.sweep_now().await {
                tracing::debug!(why, "left-over staging is looked at again later");
            }
        })
        .detach();
    }

    /// Deletes the stagings, set-aside copies and report files that ended moves have left.
    async fn sweep_now(&self) -> Result<(), String> {
        let to_message = |error: &dyn std::fmt::Display| error.to_string();
        let scan = layout::scan_staged(&self.root)
            .await
            .map_err(|error| to_message(&error))?;

        let is_idle = |key| !self.inbound.lock().running.contains_key(&key);
        let stagings: Vec<_> = scan
            .stagings
            .into_iter()
            .filter(|staging| is_idle(staging.key))
            .collect();
        let asides: Vec<_> = scan
            .asides
            .into_iter()
            .filter_map(|path| Some((key_of(&path)?, path)))
            .filter(|(key, _)| is_idle(*key))
            .collect();

        // Check for report files too: a move that crashed after installing its copy leaves them,
        // but no staging.
        let has_no_moves = self.inbound.lock().running.is_empty();
        let has_leftovers = !stagings.is_empty()
            || !asides.is_empty()
            || (has_no_moves && report_file::any_move_has_report(&self.root).await);
        if !has_leftovers {
            return Ok(());
        }

        // The metadata is read after the barrier, so that nothing is deleted on a stale view.
        let barrier = self
            .ctx
            .raft_read_barrier()
            .await
            .map_err(|error| to_message(&error))?;
        let state = self.ctx.applied_metadata();

        for staging in stagings {
            let may_delete_staging = !self.request_comparison(staging.key, staging.move_id).await
                && self.may_delete(&state, staging.key, &staging.path).await;
            // Check again before deleting: a move of this partition may have begun during the call
            // to its owner.
            if may_delete_staging && is_idle(staging.key) {
                barrier
                    .delete_staged_copy(&self.root, staging.key, staging.move_id)
                    .await
                    .map_err(|error| to_message(&error))?;
                self.inbound.lock().out_of_space.remove(&staging.key);
                tracing::info!(key = %staging.key, move_id = %staging.move_id, "left-over staging deleted");
            }
        }

        for (key, path) in asides {
            if self.may_delete(&state, key, &path).await && is_idle(key) {
                barrier
                    .delete_set_aside_copies(&self.root, key)
                    .await
                    .map_err(|error| to_message(&error))?;
                tracing::info!(%key, "bytes that were set aside are deleted: the partition is served");
            }
        }

        self.delete_unused_reports()
            .await
            .map_err(|error| to_message(&error))
    }

    async fn delete_unused_reports(&self) -> Result<(), StorageError> {
        // A running move has no staging while its copy is installed, so these are listed first.
        let mut needed = self.inbound.running_moves();
        for staging in layout::scan_staged(&self.root).await?.stagings {
            needed.push((staging.key, staging.move_id));
        }

        // Moves may have begun meanwhile. Every move that runs here has been applied here.
        for (key, assignment) in self.ctx.applied_metadata().moving_partitions() {
            needed.extend(
                assignment
                    .target
                    .as_ref()
                    .map(|target| (key, target.move_id)),
            );
        }

        self.inbound
            .lock()
            .compared_at
            .retain(|compared, _| needed.iter().any(|(_, id)| id == compared));
        report_file::delete_ended_moves_reports(&self.root, needed).await;
        Ok(())
    }

    async fn may_delete(&self, state: &MetaState, key: PartitionKey, path: &Path) -> bool {
        if self.ctx.rescues.any(state, |pending| pending == key) {
            return false;
        }

        match decide_staging_cleanup(&self.ctx.id, state, key) {
            StagingCleanup::Keep => false,
            StagingCleanup::Delete => true,
            StagingCleanup::AskOwner { owner, epoch } => {
                let out_of_space = self.inbound.lock().out_of_space.contains(&key);
                (out_of_space || old_enough(path)) && self.serves(key, owner, epoch).await
            }
        }
    }

    async fn serves(&self, key: PartitionKey, owner: NodeId, epoch: Epoch) -> bool {
        let source = self.sessionless_client(key, owner);
        matches!(source.serves_epoch(epoch).await, Ok(true))
    }
}

/// Parses the partition from a directory name of the form `tT-pP-…`.
fn key_of(path: &Path) -> Option<PartitionKey> {
    let mut parts = path.file_name()?.to_str()?.split('-');
    let topic = parts.next()?.strip_prefix('t')?.parse().ok()?;
    let partition = parts.next()?.strip_prefix('p')?.parse().ok()?;
    Some(PartitionKey {
        topic: TopicId(topic),
        partition: PartitionIndex(partition),
    })
}

/// Whether the directory has been unchanged for [`ABANDONED_STAGING_RETENTION_MS`]. An unreadable
/// mtime counts as recent.
fn old_enough(path: &Path) -> bool {
    let modified = std::fs::metadata(path).and_then(|meta| meta.modified());
    modified
        .ok()
        .and_then(|time| SystemTime::now().duration_since(time).ok())
        .is_some_and(|age| age >= Duration::from_millis(ABANDONED_STAGING_RETENTION_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_tells_its_partition() {
        let key = |name: &str| key_of(Path::new(name));
        let expected = PartitionKey {
            topic: TopicId(5),
            partition: PartitionIndex(2),
        };
        assert_eq!(key("/x/aside/t5-p2-m9-0"), Some(expected));
        for foreign in ["/x/lost+found", "/x/t5", "/x/5-2", "/"] {
            assert_eq!(key(foreign), None, "{foreign}");
        }
    }
}
