//! The source's latest report to one move, and how much of that is on the disk.
//!
//! Invariants: one save runs at a time, and is never dropped midway.

use crate::limits::SOURCE_REPORT_SAVE_INTERVAL_MS;
use crate::report_file::{self, SavedMoveSourceReport};
use narad_core::ids::{MoveId, PartitionKey};
use narad_core::moves::target::SourcePartitionReport;
use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Why the source's report is not on the disk. The one before it stands.
#[derive(Debug, thiserror::Error)]
#[error("cannot save the source's report: {0}")]
pub(super) struct ReportNotSaved(io::Error);

/// The reports of one move's source.
pub(super) struct SourceReports {
    root: PathBuf,
    key: PartitionKey,
    move_id: MoveId,
    latest: RefCell<Option<SourcePartitionReport>>,
    saved: RefCell<SavedMoveSourceReport>,
    saved_at: Cell<Option<Instant>>,
}

impl SourceReports {
    pub(super) fn new(root: &Path, key: PartitionKey, move_id: MoveId) -> Self {
        Self {
            root: root.to_owned(),
            key,
            move_id,
            latest: RefCell::default(),
            saved: RefCell::default(),
            saved_at: Cell::default(),
        }
    }

    /// Reads what this move has saved, perhaps before a restart.
    pub(super) async fn load(&self) {
        let saved = report_file::load_move_report(&self.root, self.key, self.move_id).await;
        self.saved.replace(saved);
    }

    pub(super) fn saved(&self) -> Option<SourcePartitionReport> {
        self.saved.borrow().report.clone()
    }

    pub(super) fn latest(&self) -> Option<SourcePartitionReport> {
        self.latest.borrow().clone()
    }

    /// Takes this report as the latest. No staged byte becomes durable before it does.
    pub(super) fn on_source_report(&self, report: &SourcePartitionReport) {
        let mut latest = self.latest.borrow_mut();
        if latest.as_ref() != Some(report) {
            *latest = Some(report.clone());
        }
    }

    /// Whether a restart would know all that was heard.
    pub(super) fn is_saved(&self) -> bool {
        let latest = self.latest.borrow();
        latest.is_none() || *latest == self.saved.borrow().report
    }

    /// Time until a pass saves the report, so that short passes do not each pay for a sync.
    pub(super) fn until_save_due(&self) -> Duration {
        let interval = Duration::from_millis(SOURCE_REPORT_SAVE_INTERVAL_MS);
        let saved_at = self.saved_at.get();
        saved_at.map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed()))
    }

    /// Makes the latest report durable.
    pub(super) async fn save(&self) -> Result<(), ReportNotSaved> {
        if self.is_saved() {
            return Ok(());
        }
        let report = self.latest().expect("it differs from the saved one");

        let before = self.saved.borrow().clone();
        let saved = report_file::save_move_report(&self.root, self.key, &before, report).await;
        self.saved.replace(saved.map_err(ReportNotSaved)?);
        self.saved_at.set(Some(Instant::now()));
        Ok(())
    }

    /// Durably forgets the report, because it does not describe the staged bytes.
    pub(super) async fn forget(&self) -> io::Result<()> {
        self.saved.replace_with(|saved| saved.without_report());
        self.latest.replace(None);
        self.saved_at.set(None);

        report_file::delete_move_report_durably(&self.root, self.key, self.move_id).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use glommio::LocalExecutor;
    use narad_core::ids::{Offset, PartitionIndex, TopicId};
    use narad_core::manifest::Manifest;

    const KEY: PartitionKey = PartitionKey {
        topic: TopicId(1),
        partition: PartitionIndex(0),
    };
    const MOVE: MoveId = MoveId(7);

    fn report(hwm: u64) -> SourcePartitionReport {
        let manifest = Manifest {
            hwm: Offset(hwm),
            ..Manifest::default()
        };
        SourcePartitionReport::new(MOVE, &manifest)
    }

    async fn after_restart(root: &Path) -> Option<SourcePartitionReport> {
        let reports = SourceReports::new(root, KEY, MOVE);
        reports.load().await;
        reports.saved()
    }

    #[test]
    fn a_report_counts_as_saved_only_when_a_restart_would_find_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path();
        LocalExecutor::default().run(async {
            let reports = SourceReports::new(root, KEY, MOVE);
            reports.on_source_report(&report(10));
            assert!(!reports.is_saved());

            reports.save().await.expect("saved");
            assert!(reports.is_saved());

            reports.on_source_report(&report(20));
            assert!(!reports.is_saved());
            assert_eq!(after_restart(root).await, Some(report(10)));

            reports.forget().await.expect("forgotten");
            assert_eq!(reports.latest(), None);
            assert_eq!(after_restart(root).await, None);
        });
    }

    #[test]
    fn a_report_stays_unsaved_when_its_save_fails() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("moves"), "no directory").expect("written");
        LocalExecutor::default().run(async {
            let reports = SourceReports::new(dir.path(), KEY, MOVE);
            reports.on_source_report(&report(10));

            assert!(reports.save().await.is_err());
            assert!(!reports.is_saved());
            assert_eq!(reports.saved(), None);
        });
    }
}
