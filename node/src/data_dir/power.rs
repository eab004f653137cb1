//! Startup syncs and checks which ensure that a synced record survives a power cut. `storage/FORMAT.md` lists the
//! assumptions.

use std::fmt;
use std::fs::{self, File};
use std::io;

/// Syncs the file system of an open file. A killed process or a `cp` leaves names and extents that are visible and not
/// durable, and new records would depend on them.
pub(super) fn sync_file_system(file: &File) -> io::Result<()> {
    // The first `syncfs` call also reports an earlier write error of any file on that file system.
    Ok(nix::unistd::syncfs(file).or_else(|_| nix::unistd::syncfs(file))?)
}

/// Why a sync on a mount does not make records durable.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PowerLossRisk {
    NoBarriers { option: String },
    NoJournal,
    Untested { kind: String },
}

impl PowerLossRisk {
    /// The risk of the mount that this line of proc_pid_mountinfo(5) describes.
    pub(super) fn of_mount(mount: &str, device: (u32, u32)) -> Option<Self> {
        let has_cache = narad_storage::has_volatile_cache(device);
        Self::judge(mount, has_cache, lacks_journal(device))
    }

    fn judge(mount: &str, has_cache: bool, lacks_journal: bool) -> Option<Self> {
        let mut fields = mount.split_once(" - ")?.1.split(' ');
        let (kind, options) = (fields.next()?, fields.nth(1)?);
        let skips_flushes = |option: &&str| option.ends_with("nobarrier") || *option == "barrier=0";
        match (kind, options.split(',').find(skips_flushes)) {
            (_, Some(option)) if has_cache => Some(Self::NoBarriers {
                option: option.into(),
            }),
            ("ext4" | "xfs", _) => lacks_journal.then_some(Self::NoJournal),
            // These file systems already get the warning about non-persistent storage.
            ("overlay" | "tmpfs" | "ramfs", _) => None,
            _ => Some(Self::Untested { kind: kind.into() }),
        }
    }
}

/// Whether the device has an ext4 file system without a journal.
fn lacks_journal((major, minor): (u32, u32)) -> bool {
    let task = || {
        let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        let name = device.file_name()?.to_str()?;
        fs::read_to_string(format!("/sys/fs/ext4/{name}/journal_task")).ok()
    };
    task().is_some_and(|task| task.trim() == "<none>")
}

impl fmt::Display for PowerLossRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoBarriers { option } => write!(
                f,
                "mounted with {option}, so a sync does not flush the disk's volatile cache; mount it without that option"
            ),
            Self::NoJournal => f.write_str(
                "on a file system without a journal, which a cut can leave damaged; add one with tune2fs -O has_journal",
            ),
            Self::Untested { kind } => write!(
                f,
                "on {kind}, whose syncs Narad is not tested with; use ext4 or XFS"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PowerLossRisk;

    #[test]
    fn barriers_count_only_with_a_cache_and_other_file_systems_are_named() {
        let risk = |mount: &str, has_cache| {
            let line = format!("2 1 259:2 / /data rw - {mount}");
            PowerLossRisk::judge(&line, has_cache, false).map(|risk| risk.to_string())
        };
        assert_eq!(risk("ext4 /dev/sda rw,data=ordered", true), None);
        assert_eq!(risk("xfs /dev/sda rw,attr2", true), None);
        assert_eq!(risk("ext4 /dev/sda rw,nobarrier", false), None);
        for (mount, cause) in [
            ("ext4 /dev/sda rw,nobarrier", "with nobarrier"),
            ("f2fs /dev/sda rw,fsync_mode=nobarrier", "with fsync_mode="),
            ("ext2 /dev/sda rw", "use ext4 or XFS"),
            ("nfs4 host:/data rw", "on nfs4"),
        ] {
            assert!(risk(mount, true).unwrap().contains(cause), "{mount}");
        }
    }
}
