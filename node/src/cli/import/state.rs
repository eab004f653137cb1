//! The file that says how far an import is.

use crate::cli::files::{replace, unwritable};
use crate::cli::{CliError, CliResult};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

/// Why a record is not here as it is at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Missing {
    /// It was sent and did not arrive.
    NotStored,
    /// The source fails to answer with it.
    Unreadable,
    /// Key and payload exceed the topic's limit.
    TooLarge,
    /// The payload is here. The key, which looks generated, did not fit beside it.
    Key,
}

/// One partition. Every offset before `next` is here, gone, `missing` or `sent`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Position {
    #[serde(skip)]
    pub(super) next: u64,
    /// Tells the source's topic from an earlier one of that name.
    pub(super) created_at: u64,
    /// What is sent next lands at this offset here, or later.
    pub(super) end_here: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) missing: BTreeMap<u64, Missing>,
    /// Digests of the records whose outcome is unknown.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) sent: BTreeMap<u64, String>,
}

#[derive(Default, Serialize, Deserialize)]
struct Saved {
    from: String,
    /// By `TOPIC@INCARNATION/PARTITION`, so that a topic which was made anew here is filled anew.
    next: BTreeMap<String, u64>,
    /// By the same keys.
    #[serde(default)]
    partitions: BTreeMap<String, Position>,
    /// The names here, by the names at the source.
    #[serde(default)]
    renamed: BTreeMap<String, String>,
}

pub(super) struct State {
    path: PathBuf,
    directory: File,
    saved: Saved,
    /// Two imports with one file would store every record twice.
    _lock: File,
}

impl State {
    pub(super) fn open(path: &Path, from: &str) -> CliResult<Self> {
        let wrong = |why: String| {
            CliError::new(
                "file",
                format!("{}: {why}", path.display()),
                "correct it, or name another --state",
            )
        };
        let (directory, lock) = beside(path).map_err(|error| unwritable(path, &error))?;
        // A file system without locks is no reason to refuse.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            let message = format!("another import uses {}", path.display());
            return Err(CliError::new("file", message, "wait until it ends"));
        }
        let saved: Saved = match std::fs::read_to_string(path) {
            Ok(text) => serde_json::from_str(text.trim_start_matches('\u{feff}'))
                .map_err(|why| wrong(why.to_string()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Saved {
                from: from.into(),
                ..Saved::default()
            },
            Err(error) => return Err(CliError::file(path, &error)),
        };
        if saved.from != from {
            let why = format!("it belongs to an import from {:?}", saved.from);
            return Err(wrong(why));
        }
        Ok(Self {
            path: path.to_owned(),
            directory,
            saved,
            _lock: lock,
        })
    }

    pub(super) fn rename(&mut self, there: &str, here: &str) {
        self.saved.renamed.insert(there.into(), here.into());
    }

    pub(super) fn name_here(&self, there: &str) -> String {
        let renamed = self.saved.renamed.get(there);
        renamed.map_or(there, String::as_str).into()
    }

    pub(super) fn position(&self, key: &str) -> Option<Position> {
        Some(Position {
            next: *self.saved.next.get(key)?,
            ..self.saved.partitions.get(key).cloned().unwrap_or_default()
        })
    }

    pub(super) fn set(&mut self, key: &str, position: &Position) -> CliResult {
        self.saved.next.insert(key.into(), position.next);
        self.saved.partitions.insert(key.into(), position.clone());
        self.save()
    }

    /// Durably: after a power cut, an older file would have records stored again.
    pub(super) fn save(&self) -> CliResult {
        let text = serde_json::to_string_pretty(&self.saved)?;
        replace(&self.path, &text, 0o644)?;
        let synced = self.directory.sync_all();
        synced.map_err(|error| unwritable(&self.path, &error))
    }
}

/// The file's directory and its lock file. The file itself is replaced, so it cannot hold a lock.
fn beside(path: &Path) -> std::io::Result<(File, File)> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(&path);
    std::fs::create_dir_all(directory)?;
    let lock = path.with_added_extension("lock");
    let lock = File::options().append(true).create(true).open(lock)?;
    Ok((File::open(directory)?, lock))
}
