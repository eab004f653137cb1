//! The staging of one move, bound to its source's report.
//!
//! Invariants: the latest report is durable before any staged byte becomes so. Otherwise a restart
//! could find an older, lower high-watermark, and take an incomplete copy for complete. Only this
//! file can write to the staging, so no caller has to remember that.

use crate::reports::{ReportNotSaved, SourceReports};
use narad_core::ids::{CopyId, MoveId, PartitionKey};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{InstallMark, Manifest, SegmentId};
use narad_storage::{
    InstalledCopy, Options, RecordVisitor, StageBuf, StageError, Staging, WriteGate,
};
use std::ops::Deref;
use std::path::Path;
use std::rc::Rc;

/// Why staged bytes were not made durable or dropped.
#[derive(Debug, thiserror::Error)]
pub(super) enum StagedCopyError {
    /// The staged bytes are untouched; try again.
    #[error(transparent)]
    Report(#[from] ReportNotSaved),
    /// The staged bytes are untouched; try again.
    #[error("cannot delete the source's report: {0}")]
    ReportStays(std::io::Error),
    /// Open the staging again.
    #[error(transparent)]
    Stage(#[from] StageError),
}

/// A staging that others can read, and write only through these methods.
pub(super) struct StagedCopy {
    staging: Staging,
    reports: Rc<SourceReports>,
    has_unsynced_bytes: bool,
    /// The copy has its end state. An heir's shard may open it, so its files stay untouched.
    is_finished: bool,
}

impl Deref for StagedCopy {
    type Target = Staging;

    fn deref(&self) -> &Staging {
        &self.staging
    }
}

impl StagedCopy {
    /// Opens the move's staging, or adopts that of an earlier move of the partition.
    pub(super) async fn open(
        root: &Path,
        key: PartitionKey,
        move_id: MoveId,
        options: &Options,
        reports: Rc<SourceReports>,
    ) -> Result<Self, StageError> {
        let staging = Staging::open_or_adopt(root, key, move_id, options).await?;
        Ok(Self::new(staging, reports))
    }

    const fn new(staging: Staging, reports: Rc<SourceReports>) -> Self {
        Self {
            staging,
            reports,
            has_unsynced_bytes: false,
            is_finished: false,
        }
    }

    pub(super) const fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(super) fn declare_damage(&mut self, id: SegmentId, damaged: &[OffsetRange], records: u64) {
        self.staging.declare_damage(id, damaged, records);
    }

    /// Verifies the bytes and starts writing them. A restart does not find them yet.
    pub(super) async fn write(
        &mut self,
        segment: SegmentId,
        at: u64,
        bytes: StageBuf,
        gate: Option<Rc<WriteGate>>,
        visitor: Option<&mut dyn RecordVisitor>,
    ) -> Result<(), StageError> {
        self.has_unsynced_bytes = true;
        self.staging.set_gate(gate);
        self.staging
            .write_visiting(segment, at, bytes, visitor)
            .await
    }

    /// Starts a sync in the background if the report is saved, and returns whether it is.
    pub(super) fn try_checkpoint(&mut self) -> bool {
        let is_saved = self.reports.is_saved();
        if is_saved {
            self.staging.checkpoint();
        }
        is_saved
    }

    /// Makes the report and the staged bytes durable. Afterwards no write is in flight, also after
    /// an error.
    pub(super) async fn sync(&mut self) -> Result<(), StagedCopyError> {
        self.save_report().await?;

        if std::mem::take(&mut self.has_unsynced_bytes) && !self.is_finished {
            self.staging.sync().await?;
        }
        Ok(())
    }

    async fn save_report(&mut self) -> Result<(), ReportNotSaved> {
        let saved = self.reports.save().await;
        if saved.is_err() {
            // The caller may open the files again.
            self.staging.wait_idle().await;
        }
        saved
    }

    /// Keeps only these segments, durably.
    pub(super) async fn keep(&mut self, ids: &[SegmentId]) -> Result<(), StagedCopyError> {
        self.save_report().await?;
        Ok(self.staging.keep(ids).await?)
    }

    /// Makes the report and the staged bytes durable, and prepares room for a tail of this size.
    pub(super) async fn prepare_install(
        &mut self,
        root: &Path,
        next: CopyId,
        tail_bytes: u64,
    ) -> Result<(), StagedCopyError> {
        self.save_report().await?;

        let reported = self.reports.latest().map(|report| report.manifest);
        let reported = reported.unwrap_or_default();
        self.staging.expect_tail(tail_bytes);
        self.staging.prepare_install(next, root, &reported).await?;
        self.has_unsynced_bytes = false;
        Ok(())
    }

    pub(super) async fn install(&mut self, root: &Path, next: CopyId) -> Result<(), StageError> {
        self.staging.install(root, next).await
    }

    /// Writes the end state. That holds the capture and counts only with its bytes (R16), so the
    /// freeze waits for no save of the report.
    pub(super) async fn finish(
        &mut self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> Result<InstalledCopy, StageError> {
        let installed = self.staging.finish(capture, mark, next).await?;
        self.is_finished = true;
        Ok(installed)
    }

    /// Forgets the report, and moves the `decayed` segments to where nothing is deleted. That
    /// precedes [`Self::reset`] and [`Self::set_aside`].
    async fn disown(&mut self, root: &Path, decayed: &[SegmentId]) -> Result<(), StagedCopyError> {
        let forgotten = self.reports.forget().await;
        if let Err(error) = forgotten {
            self.staging.wait_idle().await;
            return Err(StagedCopyError::ReportStays(error));
        }

        for kept in self.staging.keep_for_operator(root, decayed).await? {
            tracing::error!(
                key = %self.key(), kept = %kept.display(),
                "a segment has changed on the source since it was copied; the earlier copy is \
                 kept. Check the source's disk"
            );
        }
        Ok(())
    }

    /// Drops the report and all staged bytes but the `decayed` segments.
    pub(super) async fn reset(
        &mut self,
        root: &Path,
        decayed: &[SegmentId],
    ) -> Result<(), StagedCopyError> {
        self.disown(root, decayed).await?;
        Ok(self.staging.reset().await?)
    }

    /// Drops the report, moves the staged bytes aside, and begins an empty staging.
    pub(super) async fn set_aside(
        mut self,
        root: &Path,
        decayed: &[SegmentId],
        options: &Options,
    ) -> Result<Self, StagedCopyError> {
        self.disown(root, decayed).await?;

        let key = self.key();
        let move_id = self.move_id();
        let aside = self.staging.set_aside(root).await?;
        tracing::warn!(
            %key, aside = %aside.display(),
            "the copy of a move does not match its source; copying from the start. The old copy is \
             set aside, and the node deletes it when it is no longer needed"
        );

        let staging = Staging::open_or_create(root, key, move_id, options).await?;
        Ok(Self::new(staging, self.reports))
    }

    /// Closes the files once no write is in flight. What was not synced is lost.
    pub(super) async fn close(mut self) {
        self.staging.wait_idle().await;
    }
}
