//! What a backup copies of one open log or WAL.
//!
//! The small files of a busy log never hold still, so a backup does not read them. The log encodes
//! them from memory, and names a durable length for each file that only grows.
//!
//! Invariants: the meta file covers every frame of the journal; the list describes exactly the
//! segments of the cut.

use crate::disk;
use crate::error::StorageError;
use crate::format::meta::Meta;
use crate::layout::{ACKED_FILE, IDENTITY_FILE, LIST_FILE, META_FILE};
use crate::log::Pin;
use crate::store::Store;
use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// One file of a backup.
#[derive(Debug)]
pub struct BackupFile {
    /// Its place in the data directory.
    pub path: PathBuf,
    /// Where its bytes come from.
    pub content: FileContent,
}

/// The bytes of a [`BackupFile`].
#[derive(Debug)]
pub enum FileContent {
    /// These bytes.
    Bytes(Vec<u8>),
    /// The first so many bytes of a file, which the log may have unlinked since.
    Open(File, u64),
    /// The first so many bytes of the segment at the path. They never change.
    Segment(u64),
}

impl BackupFile {
    /// The length of the copy.
    pub const fn bytes(&self) -> u64 {
        match &self.content {
            FileContent::Bytes(bytes) => bytes.len() as u64,
            FileContent::Open(_, len) | FileContent::Segment(len) => *len,
        }
    }
}

/// Keeps a log or a WAL from deleting segments, until it is dropped or the log stops.
#[derive(Debug)]
pub struct BackupPin {
    store: Rc<Store>,
    _pin: Pin,
    saved_meta: RefCell<Option<Meta>>,
}

impl BackupPin {
    pub(crate) fn new(store: &Rc<Store>) -> Self {
        let start = store.state.borrow().meta.start();
        Self {
            store: store.clone(),
            _pin: Pin::new(store, start),
            saved_meta: RefCell::default(),
        }
    }

    /// The directory of the log.
    pub fn dir(&self) -> &Path {
        &self.store.dir
    }

    /// False once the log has stopped or was closed. Its next opening knows nothing of this pin.
    pub fn is_held(&self) -> bool {
        self.store.ensure_open().is_ok()
    }

    pub(crate) fn file_of(&self, name: &str, bytes: Vec<u8>) -> BackupFile {
        BackupFile {
            path: self.dir().join(name),
            content: FileContent::Bytes(bytes),
        }
    }

    /// The files that say which records are done by now.
    pub async fn positions(&self) -> Result<Vec<BackupFile>, StorageError> {
        // No file of the journal is replaced before it is open.
        let _permit = self.store.journal_lock.acquire_permit(1).await;
        let meta = self.store.next_meta();
        let mut wanted = self.store.journal_files();
        wanted.extend([ACKED_FILE, IDENTITY_FILE].map(|name| (self.dir().join(name), u64::MAX)));

        let mut files = disk::blocking("open", self.dir(), || open_existing(wanted)).await?;
        files.push(self.file_of(META_FILE, meta.encode_file()));
        self.saved_meta.replace(Some(meta));
        Ok(files)
    }

    /// The meta file of [`Self::positions`] again, with its cursors' streams ended.
    pub fn meta_without_streams(&self) -> Option<BackupFile> {
        let mut meta = self.saved_meta.take()?;
        for cursor in &mut meta.cursors {
            *cursor = cursor.without_stream();
        }
        Some(self.file_of(META_FILE, meta.encode_file()))
    }

    /// The segments up to the present durable end, and their list.
    pub fn cut(&self) -> Vec<BackupFile> {
        let state = self.store.state.borrow();
        let list = state.list(&self.store).encode();

        let segments = self.store.durable_files(state.meta.start()).into_iter();
        let segments = segments.map(|(path, len)| BackupFile {
            path,
            content: FileContent::Segment(len),
        });
        segments.chain([self.file_of(LIST_FILE, list)]).collect()
    }
}

/// Opens those of the files that exist, each to be copied up to its given length at most.
fn open_existing(wanted: Vec<(PathBuf, u64)>) -> io::Result<Vec<BackupFile>> {
    let mut files = Vec::new();
    for (path, max_len) in wanted {
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };

        let len = file.metadata()?.len().min(max_len);
        files.push(BackupFile {
            path,
            content: FileContent::Open(file, len),
        });
    }
    Ok(files)
}
