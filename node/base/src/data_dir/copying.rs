//! Copies files of a data directory into a new one, for backup and restore. Everything here blocks.
//!
//! The copy gets its name only when it is whole and synced. Files are cloned where the file system
//! can, else copied. Hard links would not do, because a node truncates files in place.

use narad_storage::backup::{BackupFile, FileContent};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Bytes copied between two syncs, so that a backup never builds up many dirty pages.
const STEP_BYTES: u64 = 64 << 20;
/// Disk space allowed per reflinked file: its last partial block, and the file system's metadata.
const CLONE_BYTES: u64 = 64 << 10;
/// Most attempts to get a consistent read of files that keep changing.
const READINGS_MAX: usize = 100;

/// A directory copy in progress. Dropping it unfinished deletes the partial copy.
pub struct DirectoryCopy {
    from: PathBuf,
    to: PathBuf,
    pub partial: PathBuf,
    /// Whether the file system supports reflinks, which share blocks between a file and its copy.
    clones: bool,
    /// Disk space that the copy must leave free for a node on the same disk, in bytes.
    reserve_bytes: u64,
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn explain_leftover(error: io::Error) -> io::Error {
    let advice =
        "it exists: another copy is being made there, or a crash has left it and you can delete it";
    match error.kind() {
        io::ErrorKind::AlreadyExists => io::Error::new(error.kind(), advice),
        _ => error,
    }
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = fs::read_dir(dir)
        .map_err(at(dir))?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    all.sort();
    Ok(all)
}

/// Every file and directory below `dir`, parents first.
pub fn list_recursively(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for path in entries(dir)? {
        let below = if path.symlink_metadata()?.is_dir() {
            list_recursively(&path)?
        } else {
            Vec::new()
        };
        all.push(path);
        all.extend(below);
    }
    Ok(all)
}

impl DirectoryCopy {
    /// Starts a copy in a temporary directory beside `to`, which must not exist.
    pub fn begin(from: &Path, to: &Path) -> io::Result<Self> {
        if to.exists() {
            return Err(at(to)(io::ErrorKind::AlreadyExists.into()));
        }
        // `to` does not exist yet, so its nearest existing ancestor shows where it really lies.
        let existing_ancestor = to
            .ancestors()
            .find_map(|ancestor| ancestor.canonicalize().ok())
            .unwrap_or_default();
        if existing_ancestor.starts_with(from.canonicalize()?) {
            return Err(at(to)(io::Error::other(
                "it lies inside the directory that is copied",
            )));
        }

        let partial = to.with_added_extension("partial");
        to.parent()
            .map_or(Ok(()), super::private::create_dirs_durably)
            .map_err(at(to))?;
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&partial)
            .map_err(explain_leftover)
            .map_err(at(&partial))?;

        let mut copy = Self {
            from: from.into(),
            to: to.into(),
            partial,
            clones: false,
            reserve_bytes: 0,
        };
        copy.clones = copy.try_clone()?;
        // On the same disk, a tenth of the free space is left to the node. Cloning shows that too,
        // since subvolumes of one btrfs have different device numbers.
        if copy.clones || copy.partial.metadata()?.dev() == from.metadata()?.dev() {
            copy.reserve_bytes = copy.free_bytes()? / 10;
        }
        Ok(copy)
    }

    /// Finds out with a small file whether the file system clones between the two directories.
    fn try_clone(&self) -> io::Result<bool> {
        let small = self.from.join(super::NODE_FILE);
        let trial = self.partial.join("clone");
        let from = File::open(&small).map_err(at(&small))?;
        let to = File::create_new(&trial).map_err(at(&self.to))?;
        // SAFETY: FICLONE takes two descriptors, which stay open, and touches no memory of this
        // process.
        let result =
            unsafe { nix::libc::ioctl(to.as_raw_fd(), nix::libc::FICLONE, from.as_raw_fd()) };
        fs::remove_file(trial)?;
        Ok(result == 0)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = nix::sys::statvfs::statvfs(&self.partial)?;
        Ok(disk.blocks_available() * disk.fragment_size())
    }

    fn place(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self
            .partial
            .join(path.strip_prefix(&self.from).map_err(io::Error::other)?))
    }

    pub fn create_directory(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(self.place(dir)?)
    }

    /// Copies the `wanted` files of a directory that is being written to. They are read until two
    /// readings agree.
    pub fn copy_files_when_stable(&self, dir: &Path, wanted: fn(&str) -> bool) -> io::Result<()> {
        self.create_directory(dir)?;

        let read_files = || {
            let files = entries(dir)?.into_iter().filter(|path| {
                path.is_file()
                    && path
                        .file_name()
                        .and_then(|name| name.to_str())
                        .is_some_and(wanted)
            });
            files
                .map(|path| Ok((fs::read(&path).map_err(at(&path))?, path)))
                .collect::<io::Result<Vec<_>>>()
        };

        let mut previous_reading = None;
        for _ in 0..READINGS_MAX {
            match read_files() {
                Ok(files) if previous_reading.as_ref() == Some(&files) => {
                    return files
                        .iter()
                        .try_for_each(|(bytes, path)| fs::write(self.place(path)?, bytes));
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // The files have changed, or one has vanished while they were read, so read again.
                files => previous_reading = files.ok(),
            }
        }
        Err(at(dir)(io::Error::other("its files keep changing")))
    }

    /// Fails unless files of these sizes fit at the destination. On the source's disk, a tenth of
    /// the free space must remain.
    pub fn check_free_space(&self, sizes: impl IntoIterator<Item = u64>) -> io::Result<()> {
        let most = if self.clones { CLONE_BYTES } else { u64::MAX };
        let bytes: u64 = sizes.into_iter().map(|size| size.min(most)).sum();
        let free = self.free_bytes()?.saturating_sub(self.reserve_bytes);
        if bytes > free {
            return Err(at(&self.to)(io::Error::other(format!(
                "it needs {}, and {} are free",
                narad_text::units::format_size(bytes),
                narad_text::units::format_size(free)
            ))));
        }
        Ok(())
    }

    /// Writes one file of a log. A segment keeps its time, so that tools such as rsync know it for
    /// unchanged. Its bytes change only together with its length.
    pub fn add(&self, file: &BackupFile, is_still_wanted: &dyn Fn() -> bool) -> io::Result<()> {
        let path = &file.path;
        self.create_parent(path)?;

        match &file.content {
            FileContent::Bytes(bytes) => fs::write(self.place(path)?, bytes),
            FileContent::Open(from, len) => {
                self.copy_front(from, path, *len, is_still_wanted).map(drop)
            }
            FileContent::Segment(len) => {
                let from = File::open(path).map_err(at(path))?;
                let modified = from.metadata()?.modified()?;
                let to = self.copy_front(&from, path, *len, is_still_wanted)?;
                // A file system that refuses this only makes the file look new.
                let _ = to.set_modified(modified);
                Ok(())
            }
        }
    }

    /// Copies a whole file.
    pub fn copy_file(&self, path: &Path) -> io::Result<()> {
        self.create_parent(path)?;
        let from = File::open(path).map_err(at(path))?;
        self.copy_front(&from, path, from.metadata()?.len(), &|| true)
            .map(drop)
    }

    fn create_parent(&self, path: &Path) -> io::Result<()> {
        path.parent()
            .map_or(Ok(()), |dir| self.create_directory(dir))
    }

    /// Copies a file's first `bytes_left` bytes, and returns the copy. Aborts once
    /// `is_still_wanted` reports that the requester has gone.
    fn copy_front(
        &self,
        from: &File,
        path: &Path,
        mut bytes_left: u64,
        is_still_wanted: &dyn Fn() -> bool,
    ) -> io::Result<File> {
        let mut to = File::create_new(self.place(path)?)?;

        while bytes_left > 0 {
            if !is_still_wanted() {
                return Err(io::ErrorKind::Interrupted.into());
            }

            // Other writers use the disk too, and a file system may refuse to clone one file.
            self.check_free_space([bytes_left])?;
            match io::copy(&mut from.take(bytes_left.min(STEP_BYTES)), &mut to).map_err(at(path))? {
                0 => return Err(at(path)(io::ErrorKind::UnexpectedEof.into())),
                copied => bytes_left -= copied,
            }
            to.sync_data()?;

            // Cached pages would slow the node's direct writes.
            for file in [from, &to] {
                let _ = nix::fcntl::posix_fadvise(
                    file,
                    0,
                    0,
                    nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
                );
            }
        }
        Ok(to)
    }

    /// Syncs everything and renames the copy to its final path.
    pub fn sync_and_rename(&self) -> io::Result<()> {
        for path in list_recursively(&self.partial)?
            .iter()
            .chain([&self.partial])
        {
            File::open(path)?.sync_all().map_err(at(path))?;
        }
        fs::rename(&self.partial, &self.to).map_err(at(&self.to))?;
        self.to
            .parent()
            .map_or(Ok(()), |above| File::open(above)?.sync_all())
    }
}

impl Drop for DirectoryCopy {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.partial);
    }
}
