//! Opens, prepares, finishes and installs the staged copy of one move.
//!
//! Invariants: the staging is open at most once; after a local disk failure, only the bytes that a
//! restart would find count as staged; all staged bytes are durable before a freeze, a promotion,
//! a rollback and a pause in which the source may stay away.

use super::{InboundMoveDriver, failed};
use crate::PartitionMover;
use crate::history::micros_since;
use crate::staged_copy::{StagedCopy, StagedCopyError};
use narad_base::messages::MoveStepRequest;
use narad_core::ids::CopyId;
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_core::moves::target::{
    Divergence, InboundMoveInput, SegmentByteRange, SourcePartitionReport,
};
use narad_storage::StageError;
use std::time::Instant;

impl InboundMoveDriver {
    pub(super) async fn open_staged_copy(&self) -> Result<StagedCopy, StageError> {
        let PartitionMover { root, options, .. } = &*self.mover;
        StagedCopy::open(root, self.key, self.move_id, options, self.reports.clone()).await
    }

    /// Takes the open staging, or reopens it if a cancelled or failed operation has dropped it.
    pub(super) async fn take_or_reopen_staging(&self) -> Result<StagedCopy, StageError> {
        match self.staging.take() {
            Some(staging) => Ok(staging),
            None => self.open_staged_copy().await,
        }
    }

    /// Keeps the staging open for the next operation, and returns what it holds.
    pub(super) fn put_back_staging(&self, staging: StagedCopy) -> Vec<SegmentState> {
        let staged = staging.progress();
        self.staging.replace(Some(staging));
        staged
    }

    fn staging_ready(&self, opened: Result<StagedCopy, StagedCopyError>) -> InboundMoveInput {
        match opened {
            Ok(staging) => InboundMoveInput::StagingReady {
                staged: self.put_back_staging(staging),
                report: self.reports.saved(),
            },
            Err(error) => failed(error),
        }
    }

    pub(super) async fn open_staging(&self) -> InboundMoveInput {
        if let Some(staging) = self.staging.take() {
            staging.close().await;
        }

        let _guard = match self
            .mover
            .rescue_before_adoption(self.key, self.move_id)
            .await
        {
            Ok(guard) => guard,
            Err(error) => return failed(error),
        };

        self.reports.load().await;
        let opened = self.open_staged_copy().await;
        self.staging_ready(opened.map_err(StagedCopyError::from))
    }

    pub(super) async fn set_staged_copy_aside(&self, decayed: &[SegmentId]) -> InboundMoveInput {
        let opened = async {
            let staging = self.take_or_reopen_staging().await?;
            let PartitionMover { root, options, .. } = &*self.mover;
            staging.set_aside(root, decayed, options).await
        };
        self.staging_ready(opened.await)
    }

    pub(super) async fn rescue_staged_copy(&self, divergence: Divergence) -> InboundMoveInput {
        self.close_staging().await;
        let _guard = self.mover.inbound.orphans.lock().await;

        let opened = async {
            let report = self
                .reports
                .latest()
                .expect("only verified bytes are rescued");
            self.mover
                .rescue_diverged(self.key, &report, divergence)
                .await?;

            self.reports
                .forget()
                .await
                .map_err(StagedCopyError::ReportStays)?;
            Ok(self.open_staged_copy().await?)
        };
        self.staging_ready(opened.await)
    }

    /// Syncs and closes the staging, whose last bytes may exist nowhere else by now.
    pub(crate) async fn close_staging(&self) {
        let Some(mut staging) = self.staging.take() else {
            return;
        };

        if let Err(error) = staging.sync().await {
            tracing::warn!(
                key = %self.key, %error,
                "failed to sync the copy of a move before closing it; its latest bytes may be lost"
            );
        }
        staging.close().await;
    }

    pub(super) async fn reset_staged_copy(&self, decayed: &[SegmentId]) -> InboundMoveInput {
        let emptied = async {
            let mut staging = self.take_or_reopen_staging().await?;
            staging.reset(&self.mover.root, decayed).await?;
            Ok(staging)
        };
        self.staging_ready(emptied.await)
    }

    pub(super) async fn retain_staged_segments(&self, keep: &[SegmentId]) -> InboundMoveInput {
        let trimmed = async {
            let mut staging = self.take_or_reopen_staging().await?;
            staging.keep(keep).await?;
            Ok(staging)
        };
        self.staging_ready(trimmed.await)
    }

    /// Makes durable what was heard and staged, so that a restart promotes neither more nor less.
    /// A failure shows again in the next operation that needs the disk.
    pub(super) async fn sync_before_pause(&self) {
        let is_finished = |staging: &StagedCopy| staging.is_finished();
        if self.streams.may_follow() || self.staging.borrow().as_ref().is_some_and(is_finished) {
            return;
        }

        let synced = match self.staging.take() {
            Some(mut staging) => {
                let synced = staging.sync().await;
                self.put_back_staging(staging);
                synced
            }
            None => self.reports.save().await.map_err(StagedCopyError::from),
        };
        if let Err(error) = synced {
            tracing::warn!(
                key = %self.key, %error,
                "failed to sync the copy of a move before a pause; a restart may lose its latest \
                 progress"
            );
        }
    }

    pub(super) async fn prepare_install(
        &self,
        next: CopyId,
        missing: &[SegmentByteRange],
    ) -> InboundMoveInput {
        // This may take a round trip, so it comes before the permit. It must also come before any
        // following, which could end and leave a part of these ranges staged.
        self.fetch_unless_followed(missing).await;

        // The handover must be the last lease update, and a promotion needs the standby of this
        // session (P4).
        self.while_following(self.lease_updates.ended()).await;
        // Clients would wait after the flip for whatever the shard has not done by then.
        self.while_following(self.summaries.drained()).await;

        let permit = self.permit.acquire(self.session.get().partition_bytes);
        if self.while_following(permit).await {
            return InboundMoveInput::WaitedForPermit;
        }
        self.follow_to_report(missing).await;

        let began = Instant::now();
        let preparing = self.prepare_staged_copy(next);
        if let Err(error) = self.measurements.on_target_disk(preparing).await {
            return failed(error);
        }

        let us = micros_since(began);
        InboundMoveInput::InstallPrepared { us }
    }

    async fn prepare_staged_copy(&self, next: CopyId) -> Result<(), StagedCopyError> {
        let mut staging = self.take_or_reopen_staging().await?;
        let lag = self.session.get().lag_of(&staging.progress());

        let tail_bytes = lag.expected_tail_bytes();
        let prepared = staging.prepare_install(&self.mover.root, next, tail_bytes);
        if let Err(error) = prepared.await {
            // The files cannot be trusted any more. The state machine has them opened again.
            staging.close().await;
            return Err(error);
        }

        self.put_back_staging(staging);
        Ok(())
    }

    /// Checks the staging against the source's capture, and makes it ready to install.
    pub(super) async fn finalize_staged_copy(
        &self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> InboundMoveInput {
        let began = Instant::now();
        let mut staging = match self.take_or_reopen_staging().await {
            Ok(staging) => staging,
            Err(error) => return failed(error),
        };

        let finishing = staging.finish(capture, mark, next);
        let result = self.measurements.on_target_disk(finishing).await;
        self.measurements
            .note_freeze(|freeze| freeze.split.persist_us = micros_since(began));

        match result {
            Ok(installed) => {
                // The files stay open, since closing them would prolong the freeze.
                self.put_back_staging(staging);
                self.installed.set(Some((next, installed)));
                InboundMoveInput::Finished
            }
            // The staged bytes differ from the capture, but the staging stays usable.
            Err(
                error @ (StageError::Mismatch { .. }
                | StageError::Short { .. }
                | StageError::BadBytes { .. }
                | StageError::NotContiguous { .. }),
            ) => {
                self.put_back_staging(staging);
                if let Err(error) = self.reports.forget().await {
                    tracing::warn!(
                        key = %self.key, %error,
                        "failed to delete the source's report for a copy that does not match it; \
                         the copy is not installed"
                    );
                }
                InboundMoveInput::Mismatch {
                    why: error.to_string(),
                }
            }
            // The files cannot be trusted any more. The state machine has them opened again.
            Err(error) => {
                staging.close().await;
                failed(error)
            }
        }
    }

    pub(super) async fn install_staged_copy(&self, next: CopyId) -> InboundMoveInput {
        let mut staging = match self.take_or_reopen_staging().await {
            Ok(staging) => staging,
            Err(error) => return failed(error),
        };

        let installing = staging.install(&self.mover.root, next);
        let installed = self.measurements.on_target_disk(installing).await;

        // Also after a failure, the rollback has followed bytes to sync.
        self.put_back_staging(staging);
        match installed {
            Ok(()) => InboundMoveInput::Installed,
            Err(error) => failed(error),
        }
    }

    /// Saves the capture's report, which the rollback removes from the copy. A move that has found
    /// the copy installed at its start reads the report from there.
    async fn save_installed_report(&self, copy: CopyId) -> Result<(), StagedCopyError> {
        if self.reports.latest().is_none() {
            self.reports.load().await;

            let found = narad_storage::installed_manifest(&self.mover.root, copy, self.move_id);
            if let Some(manifest) = found.await.map_err(StageError::from)? {
                let report = SourcePartitionReport::new(self.move_id, &manifest);
                self.reports.on_source_report(&report);
            }
        }
        Ok(self.reports.save().await?)
    }

    /// Undoes an install: saves the source's report, syncs and closes the staging, and has the
    /// shard take the copy back.
    pub(super) async fn roll_back_install(&self, copy: CopyId) -> InboundMoveInput {
        self.installed.set(None);
        if let Err(error) = self.save_installed_report(copy).await {
            return failed(error);
        }

        self.close_staging().await;

        let request = |answer| MoveStepRequest::RollBack {
            copy,
            move_id: self.move_id,
            answer,
        };
        let shard = self.mover.ctx.shard_for_partition(self.key);
        match shard.send_and_await_reply(request).await {
            Ok(Ok(())) => InboundMoveInput::RolledBack,
            Ok(Err(fault)) => failed(fault.message),
            Err(error) => failed(error),
        }
    }
}
