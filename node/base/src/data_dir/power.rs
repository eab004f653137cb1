//! Startup syncs and checks which ensure that a synced record survives a power cut.
//! `storage/FORMAT.md` lists the assumptions.

use std::fmt;
use std::fs::{self, File};
use std::io;

/// Syncs the file system of an open file. A killed process or a `cp` leaves names and extents that
/// are visible and not durable, and new records would depend on them.
pub(super) fn sync_file_system(file: &File) -> io::Result<()> {
    // The first `syncfs` call also reports an earlier write error of any file on that file system.
    Ok(nix::unistd::syncfs(file).or_else(|_| nix::unistd::syncfs(file))?)
}

/// Why a sync on a mount does not make records durable.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PowerLossRisk {
    NoBarriers { option: String },
    NoBarriersInSuperblock,
    NoJournal,
    Untested { kind: String },
}

impl PowerLossRisk {
    /// The risk of the mount that this line of proc_pid_mountinfo(5) describes.
    pub(super) fn of_mount(mount: &str, device: (u32, u32)) -> Option<Self> {
        let has_cache = narad_storage::has_volatile_cache(device);
        let task = ext4_file(device, "/sys/fs/ext4", "journal_task");
        // Options that ext4 takes from its superblock are missing from the mount's line.
        let all_options = ext4_file(device, "/proc/fs/ext4", "options");
        Self::judge(mount, &all_options, has_cache, task.trim() == "<none>")
    }

    /// Whether a sync leaves records in the disk's cache. The other risks are only possible losses.
    pub(super) fn skips_flushes(&self) -> bool {
        matches!(self, Self::NoBarriers { .. } | Self::NoBarriersInSuperblock)
    }

    fn judge(mount: &str, all_options: &str, has_cache: bool, lacks_journal: bool) -> Option<Self> {
        let mut fields = mount.split_once(" - ")?.1.split(' ');
        let kind = fields.next()?;
        let options = fields.nth(1)?;
        let skips_flushes = |option: &&str| option.ends_with("nobarrier") || *option == "barrier=0";
        match (kind, options.split(',').find(skips_flushes)) {
            (_, Some(option)) if has_cache => Some(Self::NoBarriers {
                option: option.into(),
            }),
            _ if has_cache && all_options.lines().any(|option| skips_flushes(&option)) => {
                Some(Self::NoBarriersInSuperblock)
            }
            ("ext4" | "xfs", _) => lacks_journal.then_some(Self::NoJournal),
            // These file systems already get the warning about non-persistent storage.
            ("overlay" | "tmpfs" | "ramfs", _) => None,
            _ => Some(Self::Untested { kind: kind.into() }),
        }
    }
}

/// The text of a file in which the kernel describes the device's ext4 file system; empty for other
/// file systems.
fn ext4_file((major, minor): (u32, u32), dir: &str, file: &str) -> String {
    let read = || {
        let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        let name = device.file_name()?.to_str()?;
        fs::read_to_string(format!("{dir}/{name}/{file}")).ok()
    };
    read().unwrap_or_default()
}

impl fmt::Display for PowerLossRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoBarriers { option } => write!(
                f,
                "mounted with {option}, so a sync does not flush the disk's volatile cache; mount it without that option"
            ),
            Self::NoBarriersInSuperblock => f.write_str(
                "mounted with nobarrier from its superblock, so a sync does not flush the disk's volatile cache; remove that with tune2fs -o ^nobarrier, or -E mount_opts=, and mount it again",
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
            PowerLossRisk::judge(&line, "rw\nbarrier\n", has_cache, false)
                .map(|risk| risk.to_string())
        };
        assert_eq!(risk("ext4 /dev/sda rw,data=ordered", true), None);
        assert_eq!(risk("xfs /dev/sda rw,attr2", true), None);
        assert_eq!(risk("ext4 /dev/sda rw,nobarrier", false), None);

        let stored = |has_cache| {
            let line = "2 1 259:2 / /data rw - ext4 /dev/sda rw";
            PowerLossRisk::judge(line, "rw\nnobarrier\n", has_cache, false)
        };
        assert_eq!(stored(true), Some(PowerLossRisk::NoBarriersInSuperblock));
        assert_eq!(stored(false), None);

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
