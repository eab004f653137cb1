//! Small files, directories and renames, on the executor's blocking thread.
//!
//! Invariants: a durable operation also syncs the directory entry. A small file is replaced
//! atomically.

use super::blocking;
use super::names::change_names;
use crate::error::StorageError;
use crate::fault::{self, Op};
use futures::future::LocalBoxFuture;
use std::cell::Cell;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, StorageError>;

thread_local! {
    static TEMP_FILE_NUMBER: Cell<u64> = const { Cell::new(0) };
}

/// Replaces a small file atomically and durably: write a temporary file, sync, rename, sync the
/// directory.
pub(crate) fn replace_file(path: &Path, bytes: Vec<u8>) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let op = Op::Replace {
            path,
            bytes: &bytes,
        };
        fault::before(&op).map_err(|e| StorageError::io("replace", path, e))?;

        let target = path.to_path_buf();
        let content = bytes.clone();
        let attempt_number = TEMP_FILE_NUMBER.with(|counter| {
            counter.set(counter.get() + 1);
            counter.get()
        });

        blocking("replace", path, move || {
            let temporary = target.with_extension(format!("{attempt_number}.tmp"));
            let mut file = fs::File::create(&temporary)?;
            file.write_all(&content)
                .and_then(|()| file.sync_all())
                .and_then(|()| fs::rename(&temporary, &target))
                // Each attempt has its own name, so failed attempts would pile up.
                .inspect_err(|_| {
                    let _ = fs::remove_file(&temporary);
                })?;
            sync_parent(&target)
        })
        .await?;

        fault::after(&op);
        Ok(())
    })
}

/// A whole small file, or `None` when there is none.
pub(crate) fn read_small(path: &Path, limit: usize) -> LocalBoxFuture<'_, Result<Option<Vec<u8>>>> {
    Box::pin(async move {
        let file = path.to_path_buf();
        blocking("read", path, move || read_small_blocking(&file, limit)).await
    })
}

pub(crate) fn read_small_blocking(path: &Path, limit: usize) -> io::Result<Option<Vec<u8>>> {
    use std::io::Read as _;
    let file = match fs::File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("longer than the {limit} bytes that such a file may have"),
        ));
    }
    Ok(Some(bytes))
}

pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    fs::File::open(parent)?.sync_all()
}

/// Makes entries of a directory durable.
pub(crate) fn sync_dir(path: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let op = Op::SyncDir { path };
        fault::before(&op).map_err(|e| StorageError::io("sync directory", path, e))?;
        let dir = path.to_path_buf();
        blocking("sync directory", path, move || {
            fs::File::open(dir)?.sync_all()
        })
        .await?;
        fault::after(&op);
        Ok(())
    })
}

/// Makes a directory and its parents, durably.
pub(crate) fn create_dir(path: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        fault::before(&Op::CreateDir { path })
            .map_err(|e| StorageError::io("make directory", path, e))?;
        let dir = path.to_path_buf();
        change_names(move |dirs| create_dir_blocking(&dir, dirs))
            .await
            .map_err(|e| StorageError::io("make directory", path, e))?;
        fault::after(&Op::CreateDir { path });
        Ok(())
    })
}

fn create_dir_blocking(dir: &Path, changed: &mut Vec<PathBuf>) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent() {
        create_dir_blocking(parent, changed)?;
    }
    match fs::create_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }
    changed.extend(dir.parent().map(Path::to_owned));
    Ok(())
}

/// Renames a file or directory and makes that durable on both sides.
pub(crate) fn rename<'a>(from: &'a Path, to: &'a Path) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move { rename_if(from, to, || Ok(None::<()>)).await.map(|_| ()) })
}

/// As [`rename`], unless `find_conflict` returns a conflict. The check runs directly before the
/// rename, on the same thread.
pub(crate) async fn rename_if<T: Send + 'static>(
    from: &Path,
    to: &Path,
    find_conflict: impl FnOnce() -> io::Result<Option<T>> + Send + 'static,
) -> Result<Option<T>> {
    let op = Op::Rename { from, to };
    fault::before(&op).map_err(|e| StorageError::io("rename", from, e))?;

    let source = from.to_path_buf();
    let target = to.to_path_buf();
    let conflict = change_names(move |dirs| {
        if let Some(conflict) = find_conflict()? {
            return Ok(Some(conflict));
        }
        fs::rename(&source, &target)?;
        dirs.extend(
            [&target, &source]
                .into_iter()
                .filter_map(|name| name.parent())
                .map(Path::to_owned),
        );
        Ok(None)
    })
    .await
    .map_err(|e| StorageError::io("rename", from, e))?;

    if conflict.is_none() {
        fault::after(&op);
    }
    Ok(conflict)
}

/// Removes a file, if it is there. The directory is not synced.
pub(crate) fn remove_file(path: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let op = Op::Remove { path };
        fault::before(&op).map_err(|e| StorageError::io("remove", path, e))?;
        let file = path.to_path_buf();
        blocking("remove", path, move || match fs::remove_file(file) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        })
        .await?;
        fault::after(&op);
        Ok(())
    })
}

/// The sorted names in a directory; empty if the directory does not exist.
pub(crate) fn list_dir(path: &Path) -> LocalBoxFuture<'_, Result<Vec<String>>> {
    Box::pin(async move {
        let dir = path.to_path_buf();
        blocking("list", path, move || list_dir_blocking(&dir)).await
    })
}

pub(crate) fn list_dir_blocking(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    let mut names = Vec::new();
    for entry in entries {
        if let Ok(name) = entry?.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

pub(crate) fn exists(path: &Path) -> LocalBoxFuture<'_, Result<bool>> {
    Box::pin(async move {
        let file = path.to_path_buf();
        blocking("look at", path, move || file.try_exists()).await
    })
}

/// Bytes that may still be written to the disk of `path`.
pub(crate) fn available_bytes(path: &Path) -> LocalBoxFuture<'_, Result<u64>> {
    Box::pin(async move {
        let dir = path.to_path_buf();
        let bytes = blocking("look at free space of", path, move || {
            let s = nix::sys::statvfs::statvfs(&dir).map_err(io::Error::from)?;
            Ok(s.blocks_available() as u64 * s.fragment_size() as u64)
        })
        .await?;
        Ok(fault::available(bytes))
    })
}
