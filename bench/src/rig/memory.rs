//! A disk in memory: ext4 on a loop device. Without a real disk in the way, a run shows what
//! processor and link allow.

use crate::error::{RigError, cannot};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// Unmounted when dropped, which frees its memory.
pub(crate) struct MemoryDisk(TempDir);

fn run(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    let failed = |why: &dyn std::fmt::Display| io::Error::other(format!("{program}: {why}"));
    let output = command.output().map_err(|error| failed(&error))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(failed(&String::from_utf8_lossy(&output.stderr).trim())),
    }
}

impl MemoryDisk {
    /// If one is wanted, mounts it below `dir` with room for `bytes` beside the nodes' own needs,
    /// and points `dir` to it.
    pub(crate) fn replace(
        dir: &mut PathBuf,
        is_wanted: bool,
        bytes: u64,
    ) -> Result<Option<Self>, RigError> {
        if !is_wanted {
            return Ok(None);
        }
        let advice = "run as root, with room in /dev/shm, or leave out --in-memory";
        let disk = Self::mount(dir, bytes.saturating_add(2 << 30))
            .map_err(cannot("make a disk in memory", advice))?;
        *dir = disk.path().to_owned();
        Ok(Some(disk))
    }

    fn mount(dir: &Path, bytes: u64) -> io::Result<Self> {
        let mut image = tempfile::NamedTempFile::new_in("/dev/shm")?;
        // Every page is written once, so that no copy waits for its allocation.
        io::copy(
            &mut io::Read::take(io::repeat(0), bytes),
            &mut io::BufWriter::with_capacity(1 << 20, &mut image),
        )?;
        let keep_pages = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
        run(Command::new("mkfs.ext4")
            .args(["-q", "-m0", "-E", keep_pages])
            .arg(image.path()))?;
        let at = tempfile::tempdir_in(dir)?;
        run(Command::new("mount")
            .args(["-o", "loop"])
            .args([image.path(), at.path()]))?;
        Ok(Self(at))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for MemoryDisk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(self.path())) {
            eprintln!("{} is still mounted: {error}", self.path().display());
        }
    }
}
