//! Keeps glommio from looking disks up.
//!
//! glommio 0.9 reads the properties of a disk from `/sys/dev/block/MAJOR:0`, whatever its minor
//! number is. That is another disk, or a partition, over which it panics. Where it finds nothing it
//! still uses O_DIRECT, and does not poll the device. The storage layer asks for a file's block
//! size by itself.
//!
//! Invariants: only that look-up is hidden; every other path resolves as usual.

use nix::errno::Errno;
use std::ffi::CStr;

/// Whether `realpath` is to fail for this path; `errno` is set then.
pub fn hides(path: &CStr) -> bool {
    let device = path.to_bytes().strip_prefix(b"/sys/dev/block/");
    let major = device.and_then(|device| device.strip_suffix(b":0"));
    let hidden = major.is_some_and(|major| major.iter().all(u8::is_ascii_digit));
    if hidden {
        Errno::ENOENT.set();
    }
    hidden
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_wrapper_hides_only_the_first_device_of_a_major_number() {
        for device in std::fs::read_dir("/sys/dev/block").unwrap() {
            let path = device.unwrap().path();
            // Another test may just have removed its loop device.
            let is_hidden = path.canonicalize().is_err() && path.exists();
            assert_eq!(
                is_hidden,
                path.to_str().unwrap().ends_with(":0"),
                "{path:?}"
            );
        }
    }
}
