//! The block size of a file: the alignment of positions and lengths in direct I/O. And its disk's
//! physical sector and kind of cache.
//!
//! Invariants: the size comes from the file itself or its own device. Logs, copies and the offline
//! check all use it.

use crate::limits::{MIN_BLOCK_BYTES, PAGE_BYTES};
use nix::libc;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};

/// The block size of an open file: from `statx` (Linux 6.1), else from sysfs, else 4096, which also
/// suits every smaller size.
///
/// # Errors
/// The block is larger than the 4096 bytes in which the format lays out its files.
pub fn block_bytes(file: &impl AsRawFd) -> io::Result<u64> {
    let reported = stat(file.as_raw_fd()).and_then(|stat| {
        let device = (stat.stx_dev_major, stat.stx_dev_minor);
        direct_alignment(&stat).or_else(|| of_device(&in_sysfs(device)))
    });
    usable(reported)
}

/// The least that a file's disk writes, and so the least that a power cut can tear; at most a page,
/// which is also the answer for an unknown disk.
pub(crate) fn sector_bytes(file: &impl AsRawFd) -> u64 {
    thread_local! {
        /// A journal opens its file for every save, and sysfs is slow.
        static KNOWN: RefCell<BTreeMap<(u32, u32), u64>> = const { RefCell::new(BTreeMap::new()) };
    }
    let Some(stat) = stat(file.as_raw_fd()) else {
        return PAGE_BYTES;
    };
    KNOWN.with_borrow_mut(|known| {
        let entry = known.entry((stat.stx_dev_major, stat.stx_dev_minor));
        *entry.or_insert_with_key(|device| sector_of(&in_sysfs(*device)))
    })
}

fn sector_of(device: &Path) -> u64 {
    let told = queue_setting(device, "physical_block_size").and_then(|text| text.parse().ok());
    told.filter(|sector| PAGE_BYTES.is_multiple_of(*sector))
        .unwrap_or(PAGE_BYTES)
}

/// Whether a power cut may lose writes that the device with this major and minor number has
/// completed. An unknown one may.
pub fn has_volatile_cache(device: (u32, u32)) -> bool {
    queue_setting(&in_sysfs(device), "write_cache").is_none_or(|mode| mode != "write through")
}

/// The major and minor number of a file's device, if the kernel confirms direct I/O on the file.
pub(crate) fn direct_device(file: &impl AsRawFd) -> Option<(u32, u32)> {
    let stat = stat(file.as_raw_fd())?;
    direct_alignment(&stat).map(|_| (stat.stx_dev_major, stat.stx_dev_minor))
}

/// Whether a device has a volatile cache that no single write can bypass.
pub(crate) fn needs_flushes(device: (u32, u32)) -> bool {
    let is = |name, value| queue_setting(&in_sysfs(device), name).is_some_and(|text| text == value);
    is("write_cache", "write back") && is("fua", "0")
}

fn direct_alignment(stat: &libc::statx) -> Option<u64> {
    let is_told = stat.stx_mask & libc::STATX_DIOALIGN != 0 && stat.stx_dio_offset_align != 0;
    is_told.then_some(stat.stx_dio_offset_align.into())
}

pub(crate) fn in_sysfs((major, minor): (u32, u32)) -> PathBuf {
    format!("/sys/dev/block/{major}:{minor}").into()
}

fn usable(reported: Option<u64>) -> io::Result<u64> {
    let block = reported.unwrap_or(PAGE_BYTES).max(MIN_BLOCK_BYTES);
    if PAGE_BYTES.is_multiple_of(block) {
        return Ok(block);
    }
    let why = format!(
        "the disk has blocks of {block} bytes; use one with blocks of {PAGE_BYTES} bytes or less"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

fn stat(fd: RawFd) -> Option<libc::statx> {
    let mut stat = std::mem::MaybeUninit::<libc::statx>::zeroed();
    let flags = libc::AT_EMPTY_PATH;
    let mask = libc::STATX_DIOALIGN;
    // SAFETY: the path is a C string, and the kernel writes one `statx`, for which zeros are valid
    // too.
    unsafe {
        (libc::statx(fd, c"".as_ptr(), flags, mask, stat.as_mut_ptr()) == 0)
            .then(|| stat.assume_init())
    }
}

fn of_device(device: &Path) -> Option<u64> {
    queue_setting(device, "logical_block_size")?.parse().ok()
}

/// A disk partition has no `queue` directory; its parent, the disk, has one.
pub(crate) fn queue_setting(device: &Path, name: &str) -> Option<String> {
    ["queue", "../queue"].into_iter().find_map(|queue| {
        let text = std::fs::read_to_string(device.join(queue).join(name)).ok()?;
        Some(text.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_has_the_block_of_its_disk() {
        let root = crate::temp_dir();
        let sys = root.path();
        for dir in ["nvme1n1/queue", "nvme1n1/nvme1n1p2"] {
            std::fs::create_dir_all(sys.join(dir)).unwrap();
        }
        std::fs::write(sys.join("nvme1n1/queue/logical_block_size"), "2048\n").unwrap();
        std::fs::write(sys.join("nvme1n1/queue/physical_block_size"), "1024\n").unwrap();
        std::os::unix::fs::symlink("nvme1n1/nvme1n1p2", sys.join("259:0")).unwrap();
        let found = ["nvme1n1", "259:0", "0:31"].map(|name| of_device(&sys.join(name)));
        let sectors = ["259:0", "0:31"].map(|name| sector_of(&sys.join(name)));
        root.close().unwrap();
        assert_eq!(sectors, [1024, 4096]);
        assert_eq!(found, [Some(2048), Some(2048), None]);
    }

    #[test]
    fn an_unknown_block_is_the_largest_and_a_larger_one_is_refused() {
        assert_eq!(usable(None).unwrap(), 4096);
        assert_eq!(usable(Some(1)).unwrap(), 512);
        assert!(
            usable(Some(16384))
                .unwrap_err()
                .to_string()
                .contains("16384")
        );
    }
}
