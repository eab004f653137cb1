//! Whether a directory is in a place that does not last.
//!
//! What this file keeps true: it only tells; a node starts there all the same, as people do for a first try.

use nix::sys::stat::{major, minor};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Warns if `dir`, or the place where it would be made, does not last.
pub fn warn_unless_lasting(dir: &Path) {
    let Some(real) = dir.ancestors().find_map(|at| at.canonicalize().ok()) else {
        return;
    };
    let device = real.metadata().map_or(0, |found| found.dev());
    let device = format!("{}:{}", major(device), minor(device));
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    if let Some(danger) = danger(&real, &device, &String::from_utf8_lossy(&mounts)) {
        tracing::warn!(data_dir = %dir.display(), "the data directory is {danger}");
    }
}

fn danger(dir: &Path, device: &str, mounts: &str) -> Option<&'static str> {
    let mount = mounts
        .lines()
        .find(|line| line.split(' ').nth(2) == Some(device));
    let kind = mount.and_then(|line| line.split_once(" - ")?.1.split_once(' '));
    Some(match kind.unwrap_or_default() {
        ("overlay" | "aufs" | "fuse.fuse-overlayfs", _) => {
            "on an overlay, as a container's own layer is: all records are lost with the container; mount a volume there"
        }
        ("tmpfs" | "devtmpfs" | "ramfs" | "rootfs", _) => {
            "on tmpfs, in memory: all records are lost with the machine; use a disk (ext4, XFS)"
        }
        (_, source) if source.starts_with("/dev/zram") || source.starts_with("/dev/ram") => {
            "on a RAM disk, in memory: all records are lost with the machine; use a real disk"
        }
        _ if dir.starts_with("/tmp") => {
            "below /tmp, which the system empties: all records are lost then; use a place such as /var/lib/narad"
        }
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
                      3 1 252:0 / /fast rw - ext4 /dev/zram0 rw\n";
        let told = |dir, device| danger(Path::new(dir), device, mounts);
        assert_eq!(told("/data", "259:2"), None);
        assert_eq!(told("/tmpdata", "8:1"), None);
        assert!(told("/var/lib/narad", "0:40").unwrap().contains("overlay"));
        assert!(told("/fast", "252:0").unwrap().contains("RAM disk"));
        assert!(told("/tmp/a", "259:2").unwrap().contains("/tmp"));
    }
}
