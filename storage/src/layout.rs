//! The directories of copies under a data directory: naming, listing and deleting them.
//!
//! Invariants: the directory name of a real copy carries topic incarnation, partition and epoch,
//! and deleting a copy touches only that directory (rule R2).

pub(crate) mod copy_index;
pub(crate) mod proof;
mod rescued;

pub(crate) use rescued::RESCUED;
pub use rescued::{delete_rescued, keep_for_operator, scan_rescued, segments_in};

use crate::disk;
use crate::error::StorageError;
use crate::format::list::SegmentList;
use crate::format::meta;
use crate::format::segment::file_name;
use crate::limits::MAX_LIST_BYTES;
use crate::removal;
use narad_core::ids::{CopyId, Epoch, MoveId, Offset, PartitionIndex, PartitionKey, TopicId};
use narad_core::manifest::{InstallMark, SegmentId};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const STAGED_FILE: &str = "staged.json";
const PARTITIONS: &str = "partitions";
const DELETING: &str = "deleting";
pub(crate) const STAGING: &str = "staging";
pub(crate) const ASIDE: &str = "aside";
pub(crate) const DAMAGED: &str = "damaged";
pub(crate) const ACKED_FILE: &str = "acked";
/// The id of an ingress WAL.
pub(crate) const IDENTITY_FILE: &str = "identity";
pub(crate) const SALVAGE_FILE: &str = "salvage.json";
pub(crate) const REROUTED_FILE: &str = "rerouted";
pub(crate) const LIST_FILE: &str = "segments.list";
pub(crate) const META_FILE: &str = "meta";

/// Ends the names of what this process deletes, so that none is that of an interrupted deletion.
static OWN_TRASH_SUFFIX: LazyLock<String> =
    LazyLock::new(|| format!("-{:016x}", RandomState::new().hash_one(())));

/// Directory of a real copy.
pub fn partition_dir(root: &Path, copy: CopyId) -> PathBuf {
    partitions_root(root).join(format!(
        "t{}-p{}-e{}",
        copy.key.topic, copy.key.partition, copy.epoch
    ))
}

/// Directory of a copy in progress.
pub fn staging_dir(root: &Path, key: PartitionKey, move_id: MoveId) -> PathBuf {
    staging_root(root).join(format!("t{}-p{}-m{move_id}", key.topic, key.partition))
}

pub(crate) fn partitions_root(root: &Path) -> PathBuf {
    root.join(PARTITIONS)
}

pub(crate) fn staging_root(root: &Path) -> PathBuf {
    root.join(STAGING)
}

/// Durably moves what a move has staged in `dir` to a free name in `parent`, and returns that.
pub(crate) async fn move_staged_to(
    parent: &Path,
    dir: &Path,
    key: PartitionKey,
    move_id: MoveId,
) -> Result<PathBuf, StorageError> {
    disk::create_dir(parent).await?;

    let mut number = 0;
    loop {
        let to = parent.join(format!(
            "t{}-p{}-m{move_id}-{number}",
            key.topic, key.partition
        ));
        if !disk::exists(&to).await? {
            disk::rename(dir, &to).await?;
            return Ok(to);
        }
        number += 1;
    }
}

/// The path in `damaged/` for a staged segment that its source has lost; creates the directory.
/// `None` if this move has kept that segment already: the first version was the good one, and a
/// source that keeps changing must not fill the disk.
pub(crate) async fn damaged_segment(
    root: &Path,
    key: PartitionKey,
    move_id: MoveId,
    id: SegmentId,
) -> Result<Option<PathBuf>, StorageError> {
    let name = format!("t{}-p{}-m{move_id}", key.topic, key.partition);
    let dir = root.join(DAMAGED).join(name);
    let path = dir.join(file_name(id));
    if disk::exists(&path).await? {
        return Ok(None);
    }
    disk::create_dir(&dir).await?;
    Ok(Some(path))
}

fn parse(name: &str, last: char) -> Option<(PartitionKey, u64)> {
    let mut parts = name.split('-');
    let topic = parts.next()?.strip_prefix('t')?.parse().ok()?;
    let partition = parts.next()?.strip_prefix('p')?.parse().ok()?;
    let number = parts.next()?.strip_prefix(last)?.parse().ok()?;
    let key = PartitionKey {
        topic: TopicId(topic),
        partition: PartitionIndex(partition),
    };
    let exact = format!("t{topic}-p{partition}-{last}{number}") == name;
    (parts.next().is_none() && exact).then_some((key, number))
}

/// The partition whose directory (real, in progress or set aside) has this name.
pub(crate) fn key_of_name(name: &str) -> Option<PartitionKey> {
    let aside = name.rsplit_once('-').and_then(|(n, _)| parse(n, 'm'));
    let found = parse(name, 'e').or_else(|| parse(name, 'm')).or(aside);
    found.map(|(key, _)| key)
}

/// A real copy found on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundCopy {
    /// The identity, from the directory's name.
    pub copy: CopyId,
    /// The directory.
    pub path: PathBuf,
    /// The install mark, present until the flip is known (rule R3).
    pub install: Option<InstallMark>,
    /// The high-watermark in the meta file; exact while the copy has an install mark.
    pub hwm: Offset,
    /// The durable end in the meta file; exact while the copy has an install mark.
    pub end: Offset,
}

/// A copy in progress found on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundStaging {
    /// The partition.
    pub key: PartitionKey,
    /// The move that created the copy.
    pub move_id: MoveId,
    /// The directory.
    pub path: PathBuf,
}

/// Everything under a data directory that belongs to partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Real copies.
    pub copies: Vec<FoundCopy>,
    /// Copies in progress.
    pub stagings: Vec<FoundStaging>,
    /// Copies in progress that were set aside.
    pub asides: Vec<PathBuf>,
    /// Directories with unknown names; they are left alone.
    pub unknown: Vec<PathBuf>,
}

/// Lists real copies and copies in progress.
///
/// # Errors
/// The disk's error, or [`StorageError::NewerVersion`] for a copy of a newer program.
pub async fn scan(root: &Path) -> Result<Inventory, StorageError> {
    let base = root.to_path_buf();
    disk::blocking("scan", root, move || Ok(scan_blocking(&base))).await?
}

/// As [`scan`], without the real copies.
pub async fn scan_staged(root: &Path) -> Result<Inventory, StorageError> {
    let base = root.to_path_buf();
    disk::blocking("scan", root, move || {
        Ok(scan_staged_blocking(&base, Inventory::default()))
    })
    .await?
}

/// The real copies of one partition. The cost does not depend on the number of other partitions.
///
/// # Errors
/// As [`scan`].
pub async fn copies_of(root: &Path, key: PartitionKey) -> Result<Vec<FoundCopy>, StorageError> {
    if copy_index::lacks(root, key) {
        return Ok(Vec::new());
    }
    let base = root.to_path_buf();
    disk::blocking("list", root, move || -> io::Result<Scan<Vec<FoundCopy>>> {
        let mut copies = Vec::new();
        for copy in copy_index::copies_blocking(&base, key)? {
            match read_copy_blocking(&partition_dir(&base, copy), key, copy.epoch)? {
                Ok(copy) => copies.push(copy),
                Err(newer) => return Ok(Err(newer)),
            }
        }
        Ok(Ok(copies))
    })
    .await?
    .map_err(newer)
}

fn newer((path, found): (PathBuf, u32)) -> StorageError {
    StorageError::NewerVersion {
        path,
        found,
        supported: crate::format::known_below(found),
    }
}

/// A result whose error is the path and version of a file from a newer release.
type Scan<T> = Result<T, (PathBuf, u32)>;

fn read_copy_blocking(path: &Path, key: PartitionKey, epoch: Epoch) -> io::Result<Scan<FoundCopy>> {
    let bytes = proof::read_meta_blocking(path)?;
    let meta = match meta::decode_file(&bytes.unwrap_or_default()) {
        Ok(file) => file.newest,
        Err(version) => return Ok(Err((path.to_path_buf(), version))),
    };
    Ok(Ok(FoundCopy {
        copy: CopyId { key, epoch },
        path: path.to_path_buf(),
        install: meta.as_ref().and_then(|m| m.install),
        hwm: meta.as_ref().map_or(Offset(0), |m| m.hwm),
        end: meta.map_or(Offset(0), |m| m.durable_end),
    }))
}

fn list(dir: &Path) -> Result<Vec<String>, StorageError> {
    disk::list_dir_blocking(dir).map_err(|error| StorageError::io("list", dir, error))
}

fn scan_blocking(root: &Path) -> Result<Inventory, StorageError> {
    let mut inventory = Inventory::default();
    for name in list(&partitions_root(root))? {
        let path = partitions_root(root).join(&name);
        let Some((key, epoch)) = parse(&name, 'e') else {
            inventory.unknown.push(path);
            continue;
        };

        let epoch = Epoch(epoch);
        let copy = match read_copy_blocking(&path, key, epoch) {
            Ok(copy) => copy.map_err(newer)?,
            // Only this copy fails, when it is opened. Without an install mark it is never
            // rolled back.
            Err(_) => FoundCopy {
                copy: CopyId { key, epoch },
                path,
                install: None,
                hwm: Offset(0),
                end: Offset(0),
            },
        };
        inventory.copies.push(copy);
    }

    scan_staged_blocking(root, inventory)
}

fn scan_staged_blocking(root: &Path, mut found: Inventory) -> Result<Inventory, StorageError> {
    for name in list(&staging_root(root))? {
        let path = staging_root(root).join(&name);
        match parse(&name, 'm') {
            Some((key, id)) => found.stagings.push(FoundStaging {
                key,
                move_id: MoveId(id),
                path,
            }),
            None => found.unknown.push(path),
        }
    }
    let aside = root.join(ASIDE);
    found.asides = list(&aside)?.iter().map(|name| aside.join(name)).collect();
    Ok(found)
}

/// Durably deletes a partition's stagings that were set aside. Call it once the owner serves again.
pub async fn delete_asides(root: &Path, key: PartitionKey) -> Result<(), StorageError> {
    let dir = root.join(ASIDE);
    let prefix = format!("t{}-p{}-m", key.topic, key.partition);
    for name in disk::list_dir(&dir).await? {
        if name.starts_with(&prefix) {
            delete_via_trash(root, &dir.join(name)).await?;
        }
    }
    Ok(())
}

/// The real copy of a partition on this node, of any epoch.
pub(crate) async fn real_copy(
    root: &Path,
    key: PartitionKey,
) -> Result<Option<CopyId>, StorageError> {
    if copy_index::lacks(root, key) {
        return Ok(None);
    }
    let base = root.to_path_buf();
    disk::blocking("list", root, move || {
        Ok(copy_index::copies_blocking(&base, key)?.pop())
    })
    .await
}

/// Durably deletes the real copy with exactly this identity; its log must be closed. The directory
/// is renamed first, so a crash never leaves half a copy under a real name.
///
/// # Errors
/// [`StorageError::NoSuchCopy`], or the disk's error.
pub async fn delete_copy(root: &Path, copy: CopyId) -> Result<(), StorageError> {
    let path = partition_dir(root, copy);
    if !disk::exists(&path).await? {
        return Err(StorageError::NoSuchCopy { copy, path });
    }
    delete_via_trash(root, &path).await?;
    copy_index::remove(root, copy);
    Ok(())
}

/// Durably moves a real copy into `damaged/`, which nodes neither scan nor delete. Its log must be
/// closed. Returns the new path.
///
/// # Errors
/// [`StorageError::NoSuchCopy`], or the disk's error.
pub async fn set_copy_aside(root: &Path, copy: CopyId) -> Result<PathBuf, StorageError> {
    let path = partition_dir(root, copy);
    if !disk::exists(&path).await? {
        return Err(StorageError::NoSuchCopy { copy, path });
    }
    let dir = root.join(DAMAGED);
    disk::create_dir(&dir).await?;
    let to = dir.join(format!(
        "t{}-p{}-e{}",
        copy.key.topic, copy.key.partition, copy.epoch
    ));
    // An epoch of a partition has one copy on a disk, so the name is free.
    disk::rename(&path, &to).await?;
    Ok(to)
}

/// Makes a closed copy that of a later epoch. It can be repeated after a crash. Acks beyond the
/// frontier are dropped.
pub async fn adopt_copy(root: &Path, copy: CopyId, epoch: Epoch) -> Result<CopyId, StorageError> {
    let dir = partition_dir(root, copy);
    let path = dir.join(META_FILE);
    let owned_dir = dir.clone();
    let bytes =
        disk::blocking("read", &path, move || proof::read_meta_blocking(&owned_dir)).await?;
    if let Ok(Some(saved)) = meta::decode_file(&bytes.unwrap_or_default()).map(|file| file.newest) {
        let adopted_meta = meta::Meta {
            has_journal: false,
            epoch,
            install: None,
            ..saved
        };
        disk::replace_file(&path, adopted_meta.encode_file()).await?;
    }

    let path = dir.join(LIST_FILE);
    let bytes = disk::read_small(&path, MAX_LIST_BYTES).await?;
    if let Ok(list) = SegmentList::decode(&bytes.unwrap_or_default()) {
        disk::replace_file(&path, SegmentList { epoch, ..list }.encode()).await?;
    }

    // The rename comes last, so that after a crash the copy is still found under its old epoch.
    let adopted = CopyId { epoch, ..copy };
    disk::rename(&dir, &partition_dir(root, adopted)).await?;
    Ok(adopted)
}

/// Durably deletes a copy in progress, if it exists.
pub async fn delete_staging(
    root: &Path,
    key: PartitionKey,
    move_id: MoveId,
) -> Result<(), StorageError> {
    let path = staging_dir(root, key, move_id);
    if !disk::exists(&path).await? {
        return Ok(());
    }
    delete_via_trash(root, &path).await
}

async fn delete_via_trash(root: &Path, path: &Path) -> Result<(), StorageError> {
    static DELETIONS: AtomicU64 = AtomicU64::new(0);
    let number = DELETIONS.fetch_add(1, Ordering::Relaxed);
    let name = path.file_name().unwrap_or_default().display();
    let dir = root.join(DELETING);
    let trash = dir.join(format!("{name}-{number}{}", *OWN_TRASH_SUFFIX));

    disk::create_dir(&dir).await?;
    disk::rename(path, &trash).await?;
    removal::remove_tree(&trash).await
}

/// Finishes the deletions of earlier processes. New deletions may run meanwhile.
///
/// # Errors
/// The disk's first error, after everything else has been tried.
pub async fn finish_deletions(root: &Path) -> Result<(), StorageError> {
    let dir = root.join(DELETING);
    let mut outcome = Ok(());
    for name in disk::list_dir(&dir).await? {
        if !name.ends_with(&*OWN_TRASH_SUFFIX) {
            outcome = outcome.and(removal::remove_tree(&dir.join(name)).await);
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_round_trip_and_look_alikes_are_refused() {
        let copy = CopyId {
            key: PartitionKey {
                topic: TopicId(7),
                partition: PartitionIndex(3),
            },
            epoch: Epoch(2),
        };
        let path = partition_dir(Path::new("/d"), copy);
        assert_eq!(path, Path::new("/d/partitions/t7-p3-e2"));
        assert_eq!(parse("t7-p3-e2", 'e'), Some((copy.key, 2)));
        for bad in [
            "t7-p3-e02",
            "t7-p3-e2-x",
            "t7-p3-m2",
            "t7-p3",
            "",
            "t+7-p3-e2",
        ] {
            assert_eq!(parse(bad, 'e'), None, "{bad}");
        }
    }
}
