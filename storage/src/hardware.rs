//! What the kernel says of this machine, and of the disk under a directory.
//!
//! Invariants: what cannot be found out is `unknown` or 0, and is never guessed.

use crate::block::{in_sysfs, queue_setting};
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const UNKNOWN: &str = "unknown";

/// A machine, and one of its disks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hardware {
    /// Name of the host.
    pub host: String,
    /// Release of the kernel.
    pub kernel: String,
    /// Model of the processor.
    pub processor: String,
    /// Processors that this process may use.
    pub processors: usize,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Load average of the last minute.
    pub load: String,
    /// The disk.
    pub disk: DiskDevice,
}

/// The disk under a directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskDevice {
    /// Name of the device, as in `nvme0n1`.
    pub device: String,
    /// What its maker calls it.
    pub model: String,
    /// File system.
    pub filesystem: String,
    /// Logical block, in bytes.
    pub logical_block_bytes: u64,
    /// `write back` has a volatile cache that a sync has to flush.
    pub write_cache: String,
}

impl Hardware {
    /// Of this machine, and of the disk under `dir`.
    pub fn of(dir: &Path) -> Self {
        let memory = nix::sys::sysinfo::sysinfo().map(|info| info.ram_total());
        let loads = line("/proc/loadavg").unwrap_or_default();
        let load = loads.split_whitespace().next().map(String::from);

        Self {
            host: or_unknown(line("/proc/sys/kernel/hostname")),
            kernel: or_unknown(line("/proc/sys/kernel/osrelease")),
            processor: or_unknown(processor_model()),
            processors: allowed_processors(),
            memory_bytes: memory.unwrap_or(0),
            load: or_unknown(load),
            disk: DiskDevice::of(dir),
        }
    }
}

impl DiskDevice {
    fn of(dir: &Path) -> Self {
        // No device has the number 0, so nothing is found for a directory that is missing.
        let number = fs::metadata(dir).map_or(0, |meta| meta.dev());
        let major = nix::libc::major(number);
        let minor = nix::libc::minor(number);
        let entry = in_sysfs((major, minor));

        let target = fs::read_link(&entry).unwrap_or_default();
        let name = target.file_name().map(|name| name.to_string_lossy().into());
        // A partition has no model; its parent, the disk, has one.
        let places = ["device/model", "../device/model"];
        let model = places.iter().find_map(|place| line(entry.join(place)));
        let block = queue_setting(&entry, "logical_block_size");

        Self {
            device: or_unknown(name),
            model: or_unknown(model),
            filesystem: or_unknown(filesystem(&format!("{major}:{minor}"))),
            logical_block_bytes: block.and_then(|text| text.parse().ok()).unwrap_or(0),
            write_cache: or_unknown(queue_setting(&entry, "write_cache")),
        }
    }
}

fn or_unknown(text: Option<String>) -> String {
    text.unwrap_or_else(|| UNKNOWN.into())
}

/// A small file as one line.
fn line(path: impl AsRef<Path>) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    Some(text.trim().to_owned())
}

/// Asks for the main thread, since the caller's may be pinned to one processor.
fn allowed_processors() -> usize {
    let allowed = nix::sched::sched_getaffinity(nix::unistd::getpid()).unwrap_or_default();
    let all = 0..nix::sched::CpuSet::count();
    all.filter(|cpu| allowed.is_set(*cpu) == Ok(true)).count()
}

fn processor_model() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == "model name").then(|| value.trim().to_owned())
    })
}

/// The kind of the file system on the device with this number.
fn filesystem(number: &str) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    mounts.lines().find_map(|mount| {
        let (places, rest) = mount.split_once(" - ")?;
        let device = places.split(' ').nth(2)?;
        let (kind, _) = rest.split_once(' ')?;
        (device == number).then(|| kind.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_described() {
        let hardware = Hardware::of(Path::new("."));
        assert!(hardware.processors > 0 && hardware.memory_bytes > 0);
        assert_ne!(hardware.kernel, UNKNOWN);
    }

    #[test]
    fn a_missing_directory_has_no_disk() {
        let nowhere = Hardware::of(Path::new("/no such directory"));
        assert_eq!(nowhere.disk.device, UNKNOWN);
    }
}
