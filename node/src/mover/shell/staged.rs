//! Opens, fills, finishes and installs the staged copy of one move.
//!
//! Invariants: the staging is open at most once; after a local disk failure, only the bytes that a
//! restart would find count as staged; the source's report and all staged bytes are durable before
//! a freeze or a promotion.

use super::{InboundMoveDriver, failed, total_bytes};
use crate::messages::MoveStepRequest;
use crate::mover::history::micros_since;
use crate::mover::limits::{SMALL_COPY_PASS_MAX_BYTES, SOURCE_REPORT_SAVE_INTERVAL_MS};
use crate::mover::receive::{SegmentCopyError, SegmentDownload};
use crate::mover::{PartitionMover, report_file};
use futures::future::{Either, join, select};
use narad_core::defaults::SMALL_PARTITION_BYTES;
use narad_core::ids::{CopyId, HandoffId};
use narad_core::manifest::{InstallMark, Manifest, SegmentId};
use narad_core::moves::tail;
use narad_core::moves::target::{InboundMoveInput, SegmentByteRange, SourcePartitionReport};
use narad_storage::{StageError, Staging};
use std::time::{Duration, Instant};

/// Why a copy pass failed, as far as the move's state machine needs to know.
enum CopyFailure {
    /// This node's disk is full, so another node may be a better target.
    NoRoom(String),
    /// Any other failure; a retry may succeed.
    Other(String),
}

impl From<SegmentCopyError> for CopyFailure {
    fn from(error: SegmentCopyError) -> Self {
        let why = error.to_string();
        match error {
            SegmentCopyError::Stage(StageError::Full { .. }) => Self::NoRoom(why),
            _ => Self::Other(why),
        }
    }
}

impl InboundMoveDriver {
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
    async fn save_latest_report(&self) -> std::io::Result<()> {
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

    /// Time until the source's report is saved again, so that short copy passes do not each pay for a disk sync.
    fn until_save_due(&self) -> Duration {
        let at = self
            .saved_at
            .get()
            .filter(|_| self.saved.borrow().report.is_some());
        let since = at.map(|at| at.elapsed());
        since.map_or(Duration::ZERO, |since| {
            Duration::from_millis(SOURCE_REPORT_SAVE_INTERVAL_MS).saturating_sub(since)
        })
    }

    pub(super) async fn copy_segment_ranges(
        &self,
        ranges: &[SegmentByteRange],
        throttled: bool,
        renew: Option<HandoffId>,
        report: SourcePartitionReport,
    ) -> InboundMoveInput {
        let began = Instant::now();
        self.live_bytes.set(0);
        self.latest_report.replace(Some(report));
        self.copying.set(Some(began));
        let mut staging = match self.take_or_reopen_staging().await {
            Ok(staging) => staging,
            Err(error) => {
                self.copying.set(None);
                return failed(error);
            }
        };
        let copied = if renew.is_some() {
            // Under the freeze, the source's report is saved only with the finished copy, or before a forced
            // promotion. After an earlier crash, the move resumes as if that report had never arrived.
            self.receive_into_staging(&mut staging, ranges, throttled, renew)
                .await
                .map_err(CopyFailure::from)
        } else {
            self.copy_unfrozen(&mut staging, ranges, throttled).await
        };
        let bytes = self.live_bytes.replace(0);
        self.copying.set(None);
        self.copied
            .set(self.copied.get().plus(bytes, micros_since(began)));
        if renew.is_some() {
            let mut freeze = self.freeze.get();
            freeze.split.drain_us = micros_since(began);
            freeze.bytes = bytes;
            self.freeze.set(freeze);
        }
        match copied {
            Ok(bytes) => {
                let staged = staging.progress();
                self.put_back_staging(staging);
                InboundMoveInput::Copied {
                    staged,
                    bytes,
                    elapsed_us: micros_since(began),
                }
            }
            Err(failure) => self.copy_failed(staging, failure).await,
        }
    }

    /// Reopens the staging after a failed copy, so that only bytes that a restart would find count
    /// as staged.
    async fn copy_failed(&self, mut staging: Staging, failure: CopyFailure) -> InboundMoveInput {
        // No write may be in flight when the files are reopened.
        match self.save_latest_report().await {
            Ok(()) => {
                if let Err(error) = staging.sync().await {
                    tracing::warn!(key = %self.key, %error, "staged bytes not synced");
                }
            }
            Err(error) => {
                tracing::warn!(key = %self.key, %error, "the source's report is not saved");
                staging.wait_idle().await;
            }
        }
        // A partition copy that is already installed is reopened only after it is rolled back to staging.
        let opened = if staging.is_installed() {
            Ok(staging)
        } else {
            drop(staging);
            self.open_or_adopt_staging().await
        };
        match opened {
            Ok(staging) => {
                let staged = staging.progress();
                self.put_back_staging(staging);
                match failure {
                    CopyFailure::NoRoom(why) => InboundMoveInput::NoRoom { staged, why },
                    CopyFailure::Other(why) => InboundMoveInput::CopyFailed { staged, why },
                }
            }
            Err(error) => failed(error),
        }
    }

    /// Runs one copy pass while the source still appends. It waits for no sync: the source's report is saved
    /// concurrently once due, and checkpoints then run in the background. `PrepareInstall` syncs the rest.
    async fn copy_unfrozen(
        &self,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
        throttled: bool,
    ) -> Result<u64, CopyFailure> {
        // Saturate, because the byte ranges come from a peer and their sum may overflow.
        let own = ranges.iter().fold(0_u64, |sum, range| {
            sum.saturating_add(range.to.saturating_sub(range.from))
        });
        // In its check for free disk space, a nearly finished move ignores what other moves still need.
        let others = if own > SMALL_COPY_PASS_MAX_BYTES {
            self.older_moves_bytes_left()
        } else {
            0
        };
        let needed = own.saturating_add(others);
        if let Err(error) = staging.check_room(needed).await {
            return Err(SegmentCopyError::from(error).into());
        }
        let mut copying =
            std::pin::pin!(self.receive_into_staging(staging, ranges, throttled, None));
        let due = std::pin::pin!(glommio::timer::sleep(self.until_save_due()));
        let (copied, saved) = match select(&mut copying, due).await {
            Either::Left((copied, _)) => (copied, Ok(())),
            Either::Right(((), _)) => join(copying, self.save_latest_report()).await,
        };
        saved.map_err(|error| {
            CopyFailure::Other(format!("cannot save the source's report: {error}"))
        })?;
        copied.map_err(CopyFailure::from)
    }

    /// Bytes that older inbound moves still have to copy. When several moves do not fit together,
    /// the oldest proceeds.
    fn older_moves_bytes_left(&self) -> u64 {
        let moves = self.mover.inbound.lock();
        let views = moves.running.values().filter_map(|one| one.view.as_ref());
        let older = views.filter(|view| view.move_id < self.move_id.0);
        older.fold(0, |sum, view| sum.saturating_add(view.bytes_left))
    }

    /// Whether the source's latest report is on disk, which must precede syncing the copied bytes that it describes.
    fn report_is_saved(&self) -> bool {
        self.saved.borrow().report == *self.latest_report.borrow()
    }

    pub(super) async fn receive_into_staging(
        &self,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
        throttled: bool,
        renew: Option<HandoffId>,
    ) -> Result<u64, SegmentCopyError> {
        let addr = self.source.bulk_addr()?;
        let mut streams = self.streams.take();
        let is_small = self.source_bytes.get() < SMALL_PARTITION_BYTES;
        if is_small && streams.is_empty() {
            streams.extend(self.mover.idle_streams.take(&addr));
        }
        let receive = SegmentDownload {
            addr: &addr,
            tls: self.source.ctx.security.bulk.as_ref(),
            key: self.key,
            move_id: self.move_id,
            token: self.token.get(),
            throttle: throttled.then_some(&self.mover.throttle),
            priority: &self.mover.priority,
            renew: renew.map(|handoff_id| (&self.source, handoff_id)),
            interrupt: &self.interrupt,
            live_bytes: &self.live_bytes,
            metrics: &self.mover.ctx.metrics,
            report_is_saved: &|| self.report_is_saved(),
        };
        self.damage.borrow().declare_damage_to_staging(staging);
        let tail = (self.tail.take())
            .filter(|tail| renew.is_some() && ranges.last() == Some(&tail.segment_byte_range()));
        let by_stream = &ranges[..ranges.len() - usize::from(tail.is_some())];
        let mut result = receive.run(&mut streams, staging, by_stream).await;
        if let (Ok(_), Some(tail)) = (&result, tail) {
            result = receive.write_tail_to_staging(staging, &tail).await;
        }
        if is_small {
            self.mover.idle_streams.put(addr, &mut streams);
        }
        self.streams.replace(streams);
        let mut damage = self.damage.borrow_mut();
        if let Err(error) = &result {
            damage.record_copy_failure(error);
        }
        if damage.mark_mismatched_segments(&staging.progress()) {
            return result.and(Err(SegmentCopyError::Differs));
        }
        result
    }

    pub(super) async fn prepare_install(
        &self,
        next: CopyId,
        report: SourcePartitionReport,
    ) -> InboundMoveInput {
        if self.permit.acquire(self.source_bytes.get()).await {
            return InboundMoveInput::WaitedForPermit;
        }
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
        match result.await {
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
        let finished = staging.finish(capture, mark, next).await;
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
        match result.await {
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
