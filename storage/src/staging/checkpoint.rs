//! Background checkpoints, which make a copy durable while further bytes arrive.
//!
//! Invariants: bytes are written before they are synced, and synced before `staged.json` names
//! them. One checkpoint runs at a time, and operations that need the files exclusively wait for it.
//! A failed checkpoint stops the copy.

use super::Staging;
use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::progress::{Progress, SegmentProgress};
use crate::layout;
use narad_hooks::{cold, tasks};
use std::cell::RefCell;
use std::rc::Rc;

/// A requested checkpoint.
#[derive(Debug)]
pub(super) struct Checkpoint {
    /// The number of the last write that the checkpoint covers.
    upto: u64,
    files: Vec<Rc<DiskFile>>,
    dir: bool,
    progress: Vec<u8>,
    running: Option<CheckpointTask>,
}

#[derive(Debug)]
struct CheckpointTask {
    task: tasks::Task<()>,
    result: Rc<RefCell<Option<Result<(), StorageError>>>>,
}

impl Staging {
    pub(super) fn progress_to_save(&self) -> Progress {
        let segments = self.segments.iter();
        let segments = segments.map(|s| SegmentProgress::of_staged(s.state(), s.resume_point()));
        Progress::new(segments.collect(), &self.marks)
    }

    /// Requests a [`Self::sync`] of all bytes so far in the background, while writes continue. Does
    /// nothing if a checkpoint is pending. A failure is returned by the next [`Self::write`] or
    /// [`Self::sync`].
    pub fn checkpoint(&mut self) {
        if self.checkpoint.is_some() || self.failed {
            return;
        }
        let dirty = self.segments.iter().filter(|s| s.is_dirty());
        self.checkpoint = Some(Checkpoint {
            upto: self.writes_started,
            files: dirty.map(|s| s.file().clone()).collect(),
            dir: std::mem::take(&mut self.dir_dirty),
            progress: self.progress_to_save().encode(),
            running: None,
        });
    }

    /// Starts or completes the pending checkpoint if it is ready; never waits.
    pub(super) fn poll_checkpoint(&mut self) -> Result<(), StageError> {
        let written = self.writes_ended;
        let dir = self.dir.clone();
        let Some(checkpoint) = &mut self.checkpoint else {
            return Ok(());
        };
        let Some(running) = &checkpoint.running else {
            if written >= checkpoint.upto {
                checkpoint.start(dir);
            }
            return Ok(());
        };
        let ended = running.result.borrow_mut().take();
        match ended {
            Some(result) => Ok(self.checkpoint_ended(result)?),
            None => Ok(()),
        }
    }

    /// Waits for a running checkpoint; discards one that has not started.
    pub(super) async fn join_checkpoint(&mut self) -> Result<(), StorageError> {
        let Some(checkpoint) = &mut self.checkpoint else {
            return Ok(());
        };
        let Some(running) = &mut checkpoint.running else {
            self.dir_dirty |= checkpoint.dir;
            self.checkpoint = None;
            return Ok(());
        };
        (&mut running.task).await;
        let result = running.result.borrow_mut().take().unwrap_or(Ok(()));
        self.checkpoint_ended(result)
    }

    fn checkpoint_ended(&mut self, result: Result<(), StorageError>) -> Result<(), StorageError> {
        if let Some(checkpoint) = self.checkpoint.take() {
            self.failed |= result.is_err();
            if result.is_ok() {
                for segment in &mut self.segments {
                    segment.synced(checkpoint.upto);
                }
            }
        }
        result
    }
}

impl Checkpoint {
    fn start(&mut self, dir: std::path::PathBuf) {
        let result = Rc::new(RefCell::new(None));
        let files = std::mem::take(&mut self.files);
        let sync_dir = self.dir;
        let progress = std::mem::take(&mut self.progress);
        let task_result = result.clone();
        let task = cold::spawn(async move {
            let done = make_durable(&dir, &files, sync_dir, progress).await;
            task_result.replace(Some(done));
        });
        self.running = Some(CheckpointTask { task, result });
    }
}

async fn make_durable(
    dir: &std::path::Path,
    files: &[Rc<DiskFile>],
    sync_dir: bool,
    progress: Vec<u8>,
) -> Result<(), StorageError> {
    let synced = cold::join_all(files.iter().map(|file| file.sync())).await;
    synced.into_iter().collect::<Result<(), _>>()?;
    if sync_dir {
        disk::sync_dir(dir).await?;
    }
    disk::replace_file(&dir.join(layout::STAGED_FILE), progress).await
}
