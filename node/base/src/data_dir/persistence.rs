//! Detects directories on non-persistent storage, such as tmpfs.
//!
//! No data directory is begun where jobs cannot last. An existing one only gets a warning, since a
//! refusal would lock away the jobs that it holds.

use super::DataDirError;
use super::power::PowerLossRisk;
use nix::sys::stat::{major, minor};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The reason why a location is not persistent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolatileStorageKind {
    Overlay,
    Tmpfs,
    RamDisk,
    PrivateTmp,
    Tmp,
}

impl VolatileStorageKind {
    /// Why `dir`, or the location where it would be created, is not persistent.
    pub fn detect(dir: &Path) -> Option<Self> {
        let (real, (major, minor), mounts) = locate(dir)?;
        danger(&real, &format!("{major}:{minor}"), &mounts)
    }

    /// Whether a backup on this kind of storage is worthless. From the other kinds, the operator
    /// can still copy it away.
    pub fn is_unfit_for_backup(self) -> bool {
        matches!(self, Self::Tmpfs | Self::RamDisk | Self::PrivateTmp)
    }
}

impl fmt::Display for VolatileStorageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Overlay => {
                "on an overlay, as a container's own layer is: all records are lost with the container; mount a volume there"
            }
            Self::Tmpfs => {
                "on tmpfs, in memory: all records are lost with the machine; use a disk (ext4, XFS)"
            }
            Self::RamDisk => {
                "on a RAM disk, in memory: all records are lost with the machine; use a real disk"
            }
            Self::PrivateTmp => {
                "in the service's private /tmp or /var/tmp (PrivateTmp=), which only the node sees and systemd deletes \
                 when the node stops; use a place that ReadWritePaths= names"
            }
            Self::Tmp => {
                "below /tmp, which the system empties: all records are lost then; use a place such as /var/lib"
            }
        })
    }
}

/// The real path of `dir`, or of the existing directory in which it would be made.
fn nearest_real_path(dir: &Path) -> Option<PathBuf> {
    let mut path = PathBuf::new();

    // The kernel cannot resolve `..` after a directory that is yet to be made, so this goes step by
    // step.
    for part in std::path::absolute(dir).ok()?.components() {
        if part == Component::ParentDir {
            path.pop();
        } else {
            path.push(part);
            path = path.canonicalize().unwrap_or(path);
        }
    }

    path.ancestors().find(|at| at.exists()).map(Path::to_owned)
}

/// The real path of `dir` or of the place where it would be made, the numbers of its device, and
/// the table of mounts.
fn locate(dir: &Path) -> Option<(PathBuf, (u32, u32), String)> {
    let real = nearest_real_path(dir)?;
    let device = real.metadata().map_or(0, |found| found.dev());
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts).into_owned();
    Some((real, (major(device) as u32, minor(device) as u32), mounts))
}

fn power_loss_risk(dir: &Path) -> Option<PowerLossRisk> {
    let (real, device, mounts) = locate(dir)?;
    PowerLossRisk::of_mount(nearest_mount(&real, &mounts)?, device)
}

/// Checks that jobs can last in a data directory that is to be begun at `dir`. Changes nothing.
///
/// # Errors
/// [`DataDirError::Volatile`], with the reason.
pub fn check_jobs_can_last(dir: &Path) -> Result<(), DataDirError> {
    // Whether a /tmp on a disk is ever emptied depends on the system, so it only gets the warning.
    let volatile =
        VolatileStorageKind::detect(dir).filter(|kind| *kind != VolatileStorageKind::Tmp);
    let risk = power_loss_risk(dir).filter(PowerLossRisk::skips_flushes);

    let reason = match (volatile, risk) {
        (Some(kind), _) => kind.to_string(),
        (None, Some(risk)) => risk.to_string(),
        (None, None) => return Ok(()),
    };
    Err(DataDirError::Volatile {
        path: dir.to_path_buf(),
        reason,
    })
}

/// Why the data directory is not persistent or may lose data in a power cut, a sentence each.
fn dangers(dir: &Path) -> impl Iterator<Item = String> {
    let volatile = VolatileStorageKind::detect(dir);
    let risk = power_loss_risk(dir);
    let volatile = volatile.map(|kind| format!("the data directory is {kind}"));
    let risk = risk.map(|risk| {
        format!("a power cut can lose confirmed records: the data directory is {risk}")
    });
    volatile.into_iter().chain(risk)
}

/// Logs why the data directory can lose records.
pub(super) fn warn_unless_persistent(dir: &Path) {
    for danger in dangers(dir) {
        tracing::warn!(data_dir = %dir.display(), "{danger}");
    }
}

/// The greatest reason why the data directory can lose records, for operators.
pub fn disk_warning(dir: &Path) -> Option<String> {
    dangers(dir).next()
}

/// A field of a line of proc_pid_mountinfo(5): device, root and mount point are fields 2 to 4.
fn field(line: &str, index: usize) -> &str {
    line.split(' ').nth(index).unwrap_or_default()
}

fn nearest_mount<'a>(dir: &Path, mounts: &'a str) -> Option<&'a str> {
    // Of several mounts at one point the last hides the others, and `max_by_key` picks the last.
    mounts
        .lines()
        .filter(|line| dir.starts_with(field(line, 4).replace("\\040", " ")))
        .max_by_key(|line| field(line, 4).len())
}

fn danger(dir: &Path, device: &str, mounts: &str) -> Option<VolatileStorageKind> {
    let nearest = nearest_mount(dir, mounts);
    if nearest.is_some_and(|line| field(line, 3).contains("/systemd-private-")) {
        return Some(VolatileStorageKind::PrivateTmp);
    }
    let mount = mounts.lines().find(|line| field(line, 2) == device);
    let kind = mount.and_then(|line| line.split_once(" - ")?.1.split_once(' '));
    Some(match kind.unwrap_or_default() {
        ("overlay" | "aufs" | "fuse.fuse-overlayfs", _) => VolatileStorageKind::Overlay,
        ("tmpfs" | "devtmpfs" | "ramfs" | "rootfs", _) => VolatileStorageKind::Tmpfs,
        (_, source) if source.starts_with("/dev/zram") || source.starts_with("/dev/ram") => {
            VolatileStorageKind::RamDisk
        }
        _ if dir.starts_with("/tmp") => VolatileStorageKind::Tmp,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_lasts_and_the_layer_around_it_does_not() {
        let mounts = "1 0 0:40 / / rw master:1 - overlay overlay rw\n\
                      2 1 259:2 /volumes/a /data rw - ext4 /dev/nvme0n1p2 rw\n\
                      3 1 252:0 / /fast rw - ext4 /dev/zram0 rw\n\
                      4 1 259:2 /var/tmp/systemd-private-0-narad.service-0/tmp /var/tmp rw - ext4 /dev/nvme0n1p2 rw\n\
                      5 4 259:2 /volumes/b /var/tmp/my\\040disk rw - ext4 /dev/nvme0n1p2 rw\n";
        let told = |dir, device| danger(Path::new(dir), device, mounts);
        assert_eq!(told("/data", "259:2"), None);
        assert_eq!(told("/tmpdata", "8:1"), None);
        assert_eq!(
            told("/var/lib/narad", "0:40"),
            Some(VolatileStorageKind::Overlay)
        );
        assert_eq!(told("/fast", "252:0"), Some(VolatileStorageKind::RamDisk));
        assert_eq!(told("/tmp/a", "259:2"), Some(VolatileStorageKind::Tmp));
        assert_eq!(
            told("/var/tmp/a", "259:2"),
            Some(VolatileStorageKind::PrivateTmp)
        );
        assert_eq!(told("/var/tmp/my disk/a", "259:2"), None);
    }
}
