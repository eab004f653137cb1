//! Opens, prepares, finishes and installs the staged copy of one move.
//!
//! Invariants: the staging is open at most once; after a local disk failure, only the bytes that a
//! restart would find count as staged; the source's report and all staged bytes are durable before
//! a freeze or a promotion.

use super::{InboundMoveDriver, failed, total_bytes};
use crate::history::micros_since;
use crate::limits::REPORTED_BYTES_WAIT_MS;
use crate::{PartitionMover, report_file};
use narad_base::messages::MoveStepRequest;
use narad_core::ids::CopyId;
use narad_core::manifest::{InstallMark, Manifest, SegmentId};
use narad_core::moves::tail;
use narad_core::moves::target::{InboundMoveInput, SourcePartitionReport};
use narad_storage::{StageError, Staging};
use std::time::Instant;

impl InboundMoveDriver {
    async fn on_target_disk<T>(&self, work: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let result = work.await;
        let mut times = self.times.get();
        times.target_disk_us += micros_since(began);
        self.times.set(times);
        result
    }

    /// Opens this move's staging, or adopts that of an earlier move of the partition.
    pub(super) async fn open_or_adopt_staging(&self) -> Result<Staging, StageError> {
        let PartitionMover { root, options, .. } = &*self.mover;
        Staging::open_or_adopt(root, self.key, self.move_id, options).await
    }

    /// Takes the move's open staging directory, or reopens it if a cancelled or failed operation dropped it.
    pub(super) async fn take_or_reopen_staging(&self) -> Result<Staging, StageError> {
        let open = self.staging.borrow_mut().take();
        match open {
            Some(staging) => Ok(staging),
            None => self.open_or_adopt_staging().await,
        }
    }

    pub(super) fn put_back_staging(&self, staging: Staging) {
        self.staging.replace(Some(staging));
    }

    pub(super) async fn open_staging(&self) -> InboundMoveInput {
        self.staging.replace(None);
        match self.open_or_adopt_staging().await {
            Ok(staging) => {
                let staged = staging.progress();
                self.put_back_staging(staging);
                let saved =
                    report_file::load_move_report(&self.mover.root, self.key, self.move_id).await;
                let report = saved.report.clone();
                self.saved.replace(saved);
                InboundMoveInput::StagingReady { staged, report }
            }
            Err(error) => failed(error),
        }
    }

    pub(super) async fn reset_staged_copy(
        &self,
        set_aside: bool,
        decayed: &[SegmentId],
    ) -> InboundMoveInput {
        if let Err(error) = self.forget_report().await {
            return failed(error);
        }
        let result = async {
            let PartitionMover { root, options, .. } = &*self.mover;
            let mut staging = self.take_or_reopen_staging().await?;
            for kept in staging.keep_for_operator(root, decayed).await? {
                tracing::error!(
                    key = %self.key, kept = %kept.display(),
                    "the source holds a segment otherwise than it was when it was copied; the copied one is kept"
                );
            }
            if !set_aside {
                staging.reset().await?;
                return Ok::<_, StageError>(staging);
            }
            let aside = staging.set_aside(root).await?;
            tracing::warn!(key = %self.key, aside = %aside.display(), "staged bytes that are not the source's are kept aside");
            Staging::open_or_create(root, self.key, self.move_id, options).await
        };
        match result.await {
            Ok(staging) => self.report_staging_ready(staging),
            Err(error) => failed(error),
        }
    }

    pub(super) async fn retain_staged_segments(&self, keep: &[SegmentId]) -> InboundMoveInput {
        let result = async {
            let mut staging = self
                .take_or_reopen_staging()
                .await
                .map_err(|e| e.to_string())?;
            self.save_latest_report().await.map_err(|e| e.to_string())?;
            staging.keep(keep).await.map_err(|e| e.to_string())?;
            Ok::<_, String>(staging)
        };
        match result.await {
            Ok(staging) => self.report_staging_ready(staging),
            Err(error) => failed(error),
        }
    }

    pub(super) fn report_staging_ready(&self, staging: Staging) -> InboundMoveInput {
        let staged = staging.progress();
        self.put_back_staging(staging);
        InboundMoveInput::StagingReady {
            staged,
            report: self.saved.borrow().report.clone(),
        }
    }

    /// Saves the move source's report of its log to disk, unless it is already saved.
    pub(super) async fn save_source_report(
        &self,
        report: SourcePartitionReport,
    ) -> std::io::Result<()> {
        let saved = self.saved.borrow().clone();
        if saved.report.as_ref() != Some(&report) {
            let saved =
                report_file::save_move_report(&self.mover.root, self.key, &saved, report).await?;
            self.saved.replace(saved);
            self.saved_at.set(Some(Instant::now()));
        }
        Ok(())
    }

    /// Saves the latest report. Call this before making staged bytes durable: a restart that found
    /// more bytes than the saved report covers would take an incomplete copy for complete.
    pub(super) async fn save_latest_report(&self) -> std::io::Result<()> {
        let latest_report = self.latest_report.borrow().clone();
        match latest_report {
            Some(report) => self.save_source_report(report).await,
            None => Ok(()),
        }
    }

    /// Deletes the source's report from memory and disk, because it does not describe the bytes copied so far.
    async fn forget_report(&self) -> std::io::Result<()> {
        let cleared = self.saved.borrow().without_report();
        self.saved.replace(cleared);
        self.latest_report.replace(None);
        report_file::delete_move_report_durably(&self.mover.root, self.key, self.move_id).await
    }

    pub(super) async fn prepare_install(
        &self,
        next: CopyId,
        report: SourcePartitionReport,
    ) -> InboundMoveInput {
        // The handover must be the last lease update, and a promotion needs the standby of this session (P4).
        self.while_following(self.lease_update_ended()).await;
        let permit = self.permit.acquire(self.source_bytes.get());
        if self.while_following(permit).await {
            return InboundMoveInput::WaitedForPermit;
        }
        self.follow_to_report(REPORTED_BYTES_WAIT_MS).await;
        let result = async {
            self.latest_report.replace(Some(report.clone()));
            self.save_latest_report().await.map_err(|e| e.to_string())?;
            let mut staging = self
                .take_or_reopen_staging()
                .await
                .map_err(|e| e.to_string())?;
            let lag_bytes = self
                .source_bytes
                .get()
                .saturating_sub(total_bytes(&staging.progress()));
            staging.expect_tail(tail::estimate_handoff_tail_bytes(
                lag_bytes,
                self.write_bytes_per_s.get(),
            ));
            match staging
                .prepare_install(next, &self.mover.root, &report.manifest)
                .await
            {
                Ok(()) => {
                    self.put_back_staging(staging);
                    Ok(())
                }
                // The staged files cannot be trusted after this error. Close them; the state machine reopens them.
                Err(error) => {
                    staging.wait_idle().await;
                    Err(error.to_string())
                }
            }
        };
        match self.on_target_disk(result).await {
            Ok(()) => InboundMoveInput::InstallPrepared,
            Err(why) => failed(why),
        }
    }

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
        let finished = self
            .on_target_disk(staging.finish(capture, mark, next))
            .await;
        let mut freeze = self.freeze.get();
        freeze.split.persist_us = micros_since(began);
        self.freeze.set(freeze);
        match finished {
            Ok(installed) => {
                // Keep the staged files open, so that closing them does not prolong the partition's write freeze.
                self.put_back_staging(staging);
                self.installed.replace(Some((next, installed)));
                InboundMoveInput::Finished
            }
            Err(
                error @ (StageError::Mismatch { .. }
                | StageError::Short { .. }
                | StageError::BadBytes { .. }
                | StageError::NotContiguous { .. }),
            ) => {
                self.put_back_staging(staging);
                if let Err(error) = self.forget_report().await {
                    tracing::warn!(key = %self.key, %error, "the source's report is not deleted");
                }
                InboundMoveInput::Mismatch {
                    why: error.to_string(),
                }
            }
            // The staged files cannot be trusted after this error. Close them; the state machine reopens them.
            Err(error) => {
                staging.wait_idle().await;
                failed(error)
            }
        }
    }

    pub(super) async fn install_staged_copy(&self, next: CopyId) -> InboundMoveInput {
        let result = async {
            let mut staging = self.take_or_reopen_staging().await?;
            staging
                .install(&self.mover.root, next)
                .await
                .map(|()| staging)
        };
        match self.on_target_disk(result).await {
            Ok(staging) => {
                self.put_back_staging(staging);
                InboundMoveInput::Installed
            }
            Err(error) => failed(error),
        }
    }

    /// Saves the frozen source's report before an installed copy returns to staging, as [`Self::save_latest_report`]
    /// does for other staged bytes. A move that found the copy installed at startup reads the report from the copy.
    async fn save_installed_report(&self, copy: CopyId) -> Result<(), String> {
        if self.latest_report.borrow().is_none() {
            let root = &self.mover.root;
            let found = narad_storage::installed_manifest(root, copy, self.move_id).await;
            let manifest = found.map_err(|error| error.to_string())?;
            let saved = report_file::load_move_report(root, self.key, self.move_id).await;
            self.saved.replace(saved);
            self.latest_report
                .replace(manifest.map(|manifest| SourcePartitionReport {
                    move_id: self.move_id,
                    manifest,
                }));
        }
        self.save_latest_report()
            .await
            .map_err(|error| error.to_string())
    }

    pub(super) async fn roll_back_install(&self, copy: CopyId) -> InboundMoveInput {
        if let Some(mut staging) = self.staging.take() {
            staging.wait_idle().await;
        }
        self.installed.replace(None);
        if let Err(why) = self.save_installed_report(copy).await {
            return failed(why);
        }
        let request = |answer| MoveStepRequest::RollBack {
            copy,
            move_id: self.move_id,
            answer,
        };
        match self
            .mover
            .ctx
            .shard_for_partition(self.key)
            .send_and_await_reply(request)
            .await
        {
            Ok(Ok(())) => InboundMoveInput::RolledBack,
            Ok(Err(fault)) => failed(fault.message),
            Err(error) => failed(error),
        }
    }
}
