//! The directory of a run: partitions in it, and making sure that it goes away.
//!
//! Invariants: nothing outside a directory that the run has made is touched.

use crate::rig::place::temp_dir_in;
use narad_core::ids::{CopyId, Epoch, PartitionIndex, PartitionKey, TopicId, WallMs};
use narad_storage::{Log, Options, Record, StorageError};
use rand::prelude::{RngCore, SeedableRng, SmallRng};
use std::cell::Cell;
use std::io;
use std::path::Path;
use tempfile::TempDir;

/// A directory of this run; removed when dropped.
#[derive(Debug)]
pub struct Place {
    dir: TempDir,
    next: Cell<u32>,
}

impl Place {
    /// Makes one below `parent`.
    pub fn new(parent: &Path) -> io::Result<Self> {
        Ok(Self {
            dir: temp_dir_in(parent)?,
            next: Cell::new(0),
        })
    }

    /// Its path.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// An identity that no other log of this run has.
    pub fn copy(&self) -> CopyId {
        self.next.set(self.next.get() + 1);
        CopyId {
            key: PartitionKey {
                topic: TopicId(1),
                partition: PartitionIndex(self.next.get()),
            },
            epoch: Epoch(1),
        }
    }

    /// A new log.
    pub async fn log(&self, options: &Options) -> Result<Log, StorageError> {
        Log::create(self.dir.path(), self.copy(), options).await
    }

    /// Removes a partition with its log, so that the next measurement has the room.
    pub async fn remove(&self, log: Log) -> Result<(), StorageError> {
        let copy = log.copy();
        log.close().await?;
        narad_storage::layout::delete_copy(self.dir.path(), copy).await
    }
}

/// `count` records of `len` bytes, no two alike.
pub fn records(seed: u64, count: usize, len: usize) -> Vec<Record> {
    let mut rng = SmallRng::seed_from_u64(seed);
    (0..count as u64)
        .map(|n| {
            let mut value = vec![0; len];
            rng.fill_bytes(&mut value);
            Record {
                time: WallMs(1_700_000_000_000 + n),
                ..Record::new(value)
            }
        })
        .collect()
}
