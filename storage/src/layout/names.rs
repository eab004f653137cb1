//! Finds a partition's real copies without listing those of all others.
//!
//! A data directory belongs to one process. So it is listed once, and every name is added before it is made. A name
//! here only says where to look: the disk decides.

use super::{parse, partition_dir, partitions_root};
use crate::disk;
use narad_core::ids::{CopyId, Epoch, PartitionKey};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

#[derive(Default)]
struct Names {
    listed: bool,
    copies: BTreeSet<CopyId>,
}

fn with<T>(root: &Path, work: impl FnOnce(&mut Names) -> T) -> T {
    static ROOTS: Mutex<BTreeMap<PathBuf, Names>> = Mutex::new(BTreeMap::new());
    work(
        ROOTS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(root.to_path_buf())
            .or_default(),
    )
}

/// This copy is there, or about to be.
pub(crate) fn add(root: &Path, copy: CopyId) {
    with(root, |names| names.copies.insert(copy));
}

/// This copy is gone for good.
pub(super) fn remove(root: &Path, copy: CopyId) {
    with(root, |names| names.copies.remove(&copy));
}

/// The real copies of a partition, by epoch. Blocks.
pub(crate) fn copies_now(root: &Path, key: PartitionKey) -> io::Result<Vec<CopyId>> {
    let copy = |(key, epoch)| CopyId {
        key,
        epoch: Epoch(epoch),
    };
    if !with(root, |names| names.listed) {
        for name in disk::list_dir_now(&partitions_root(root))?
            .iter()
            .filter_map(|name| parse(name, 'e'))
        {
            add(root, copy(name));
        }
        with(root, |names| names.listed = true);
    }
    let named: Vec<CopyId> = with(root, |names| {
        names
            .copies
            .range(copy((key, 0))..=copy((key, u64::MAX)))
            .copied()
            .collect()
    });
    let mut found = Vec::new();
    for copy in named {
        if partition_dir(root, copy).try_exists()? {
            found.push(copy);
        }
    }
    Ok(found)
}
