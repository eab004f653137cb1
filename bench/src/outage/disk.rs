//! A node's own file system on a loop device, which can hang or be full.
//!
//! Invariants: it is thawed and unmounted however this process ends.

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::{Error, Read, Result};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Keeps the file system until its input ends. A destructor would not run if this process were
/// killed, and nothing can end a node that writes to a frozen file system.
const KEEPER: &str = r#"
    mkdir "$1" && { test -e "$1.img" || truncate -s 2G "$1.img"; } &&
        mkfs.ext4 -q -m 0 -E lazy_journal_init=1 "$1.img" >&2 &&
        mount -o loop,noinit_itable "$1.img" "$1" || exit
    trap '' PIPE
    echo
    read -r line
    fsfreeze --unfreeze "$1" 2>/dev/null
    umount --lazy "$1"
    umount --lazy "$1.img" 2>/dev/null
"#;
const BLOCK_BYTES: i64 = 4_096;

pub(super) struct Disk {
    pub(super) dir: PathBuf,
    keeper: Child,
}

impl Disk {
    /// Its image is `DIR.img`, which may be a model disk.
    pub(super) fn mount(dir: &Path) -> Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", KEEPER, "sh"]).arg(dir).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut disk = Self {
            dir: dir.to_owned(),
            keeper: command.spawn()?,
        };

        let mut output = disk.keeper.stdout.take().expect("it is piped");
        match output.read(&mut [0])? {
            0 => Err(Error::other("mkfs.ext4 or mount has failed")),
            _ => Ok(disk),
        }
    }

    pub(super) fn set_frozen(&self, is_frozen: bool) -> Result<()> {
        let flag = if is_frozen { "--freeze" } else { "--unfreeze" };
        let status = Command::new("fsfreeze").arg(flag).arg(&self.dir).status()?;
        match status.success() {
            true => Ok(()),
            false => Err(Error::other(format!("fsfreeze {flag}: {status}"))),
        }
    }

    /// Takes every free block, in ever smaller steps. That writes nothing, so it is quick.
    pub(super) fn fill(&self) -> Result<()> {
        let filler = File::create(self.dir.join("filler"))?;
        let mut taken_bytes = 0;
        let mut step_bytes = 1 << 30;
        while step_bytes >= BLOCK_BYTES {
            match fallocate(&filler, FallocateFlags::empty(), taken_bytes, step_bytes) {
                Ok(()) => taken_bytes += step_bytes,
                Err(Errno::ENOSPC) => step_bytes /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    pub(super) fn make_room(&self) -> Result<()> {
        std::fs::remove_file(self.dir.join("filler"))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The wait closes the keeper's input first.
        let _ = self.keeper.wait();
    }
}
