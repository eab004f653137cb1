//! A small real disk that tests can fill: ext4 on a loop device.
#![allow(
    dead_code,
    missing_docs,
    unreachable_pub,
    reason = "each test binary uses its own part"
)]

use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted file system that is unmounted at the end.
pub struct Mount(pub PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Creates a file system of `bytes` in the file `image` and mounts it.
pub fn small_disk(image: &Path, at: &Path, bytes: u64) -> Mount {
    disk_with_blocks(image, at, bytes, 512)
}

/// As [`small_disk`], with logical blocks of `block` bytes.
pub fn disk_with_blocks(image: &Path, at: &Path, bytes: u64, block: u64) -> Mount {
    required(make(image, at, bytes, block, false))
}

/// As [`disk_with_blocks`], in the first partition of the disk.
pub fn partition_with_blocks(image: &Path, at: &Path, bytes: u64, block: u64) -> Mount {
    required(make(image, at, bytes, block, true))
}

/// Any other file system, by the arguments of `mount`.
pub fn mount(args: &[&str], at: &Path) -> Mount {
    std::fs::create_dir_all(at).expect("the target directory can be written");
    required(run(Command::new("mount").args(args).arg(at)).map(|_| Mount(at.to_path_buf())))
}

/// `scripts/lib/nextest.sh` skips tests by their names where it may not mount.
fn required(mounted: Result<Mount, String>) -> Mount {
    mounted.unwrap_or_else(|why| {
        panic!("this test needs root, so its name must end in _as_root: {why}")
    })
}

fn make(image: &Path, at: &Path, bytes: u64, block: u64, parted: bool) -> Result<Mount, String> {
    std::fs::create_dir_all(at).expect("the target directory can be written");
    let file = std::fs::File::create(image).expect("the image can be made");
    file.set_len(bytes).expect("it is sparse");
    let block = block.to_string();
    let device = run(Command::new("losetup")
        .args(["--find", "--show", "--sector-size", &block])
        .args(parted.then_some("--partscan"))
        .arg(image))?;
    let holder = if parted {
        partition(&device, image, bytes)
    } else {
        Ok(device.clone())
    };
    let mounted = holder.and_then(|holder| {
        run(Command::new("mkfs.ext4").args(["-q", "-F", &holder]))?;
        run(Command::new("mount").arg(&holder).arg(at))
    });
    // The kernel detaches the device when it is unmounted, or at once if the mount failed.
    let _ = run(Command::new("losetup").args(["--detach", &device]));
    mounted.map(|_| Mount(at.to_path_buf()))
}

/// Adds a partition and creates its device file beside the image, because udev may not be running.
fn partition(device: &str, image: &Path, bytes: u64) -> Result<String, String> {
    let sectors = (bytes / 512 - 2048).to_string();
    run(Command::new("addpart").args([device, "1", "2048", &sectors]))?;
    let numbers = std::fs::read_to_string(device.replace("/dev", "/sys/class/block") + "p1/dev");
    let numbers = numbers.map_err(|error| error.to_string())?;
    let file = image.with_extension("p1").display().to_string();
    run(Command::new("mknod")
        .args([&file, "b"])
        .args(numbers.trim().split(':')))?;
    Ok(file)
}

fn run(command: &mut Command) -> Result<String, String> {
    match command.output() {
        Ok(out) if out.status.success() => {
            Ok(String::from_utf8_lossy(&out.stdout).trim().to_owned())
        }
        Ok(out) => Err(String::from_utf8_lossy(&out.stderr).trim().to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Makes the disk refuse the 4096-byte block `nth` of a file, as it does a bad sector: the block is
/// mapped to the end of the file system, and the device then ends before it. Nothing on the disk
/// may be open.
pub fn break_block(mount: &Mount, image: &Path, file: &Path, nth: u64) {
    let script = r#"set -e
        # Another test's mount namespace may keep the file system and its cache alive, so a copy is mounted.
        mount -o remount,ro "$1"
        umount "$1"
        cp --sparse=always "$2" "$2.new"
        mv "$2.new" "$2"
        last=$(($(stat -c %s "$2") / 4096 - 1))
        printf 'setb %s\nbmap %s %s %s\n' $last "${3#"$1"}" "$4" $last | debugfs -w -f - "$2"
        mount -o loop "$2" "$1"
        truncate -s -4096 "$2"
        losetup --set-capacity "$(findmnt -no SOURCE "$1")""#;
    run(Command::new("sh")
        .args(["-c", script, "sh"])
        .args([&mount.0, image, file])
        .arg(nth.to_string()))
    .unwrap();
    assert_eq!(
        std::fs::read(file).map(drop).unwrap_err().raw_os_error(),
        Some(nix::libc::EIO)
    );
}
