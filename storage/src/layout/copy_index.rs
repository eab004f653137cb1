//! An in-memory index of real copies, which finds one partition's copies without listing all
//! others.
//!
//! A data directory belongs to one process, so it is listed once, and each new copy is added before
//! its directory is created. An entry is only a hint: the disk decides whether the copy exists.

use super::{parse, partition_dir, partitions_root};
use crate::disk;
use narad_core::ids::{CopyId, Epoch, PartitionKey};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

#[derive(Default)]
struct CopyIndex {
    listed: bool,
    copies: BTreeSet<CopyId>,
}

fn with_index<T>(root: &Path, work: impl FnOnce(&mut CopyIndex) -> T) -> T {
    static ROOTS: Mutex<BTreeMap<PathBuf, CopyIndex>> = Mutex::new(BTreeMap::new());
    work(
        ROOTS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(root.to_path_buf())
            .or_default(),
    )
}

/// Records a copy that exists or is about to be created.
pub(crate) fn add(root: &Path, copy: CopyId) {
    with_index(root, |index| index.copies.insert(copy));
}

/// Forgets a deleted copy.
pub(super) fn remove(root: &Path, copy: CopyId) {
    with_index(root, |index| index.copies.remove(&copy));
}

/// Whether the partition surely has no copy, which saves a trip to the blocking thread.
pub(super) fn lacks(root: &Path, key: PartitionKey) -> bool {
    let first = CopyId {
        key,
        epoch: Epoch(0),
    };
    with_index(root, |index| {
        index.listed
            && index
                .copies
                .range(first..)
                .next()
                .is_none_or(|copy| copy.key != key)
    })
}

/// The real copies of a partition, by epoch. Blocks.
pub(crate) fn copies_blocking(root: &Path, key: PartitionKey) -> io::Result<Vec<CopyId>> {
    let copy = |(key, epoch)| CopyId {
        key,
        epoch: Epoch(epoch),
    };

    if !with_index(root, |index| index.listed) {
        for name in disk::list_dir_blocking(&partitions_root(root))?
            .iter()
            .filter_map(|name| parse(name, 'e'))
        {
            add(root, copy(name));
        }
        with_index(root, |index| index.listed = true);
    }

    let indexed_copies: Vec<CopyId> = with_index(root, |index| {
        index
            .copies
            .range(copy((key, 0))..=copy((key, u64::MAX)))
            .copied()
            .collect()
    });

    // The index may name copies that are not on the disk.
    let mut existing_copies = Vec::new();
    for copy in indexed_copies {
        if partition_dir(root, copy).try_exists()? {
            existing_copies.push(copy);
        }
    }
    Ok(existing_copies)
}
