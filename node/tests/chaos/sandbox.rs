//! Runs a test in namespaces of its own: its processes, mounts and network end with it, however it
//! ends.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const INSIDE: &str = "NARAD_CHAOS_INSIDE";
const UNSHARE: &str = "setpriv --pdeathsig KILL unshare --mount --propagation private --net --pid --fork --kill-child --mount-proc";
/// Bounds the waits that can have no deadline of their own, as for a mount or a killed process. A
/// round takes minutes.
const DEADLINE: Duration = Duration::from_secs(3_600);

/// A program and its first arguments, with spaces between them.
pub(crate) fn command(words: &str) -> Command {
    let mut words = words.split(' ');
    let mut command = Command::new(words.next().unwrap());
    command.args(words);
    command
}

pub(crate) fn run(command: &mut Command) {
    let output = command.output();
    assert!(
        output.as_ref().is_ok_and(|output| output.status.success()),
        "{command:?}: {output:?}"
    );
}

pub(crate) fn sleep_ms(ms: u64) {
    std::thread::sleep(Duration::from_millis(ms));
}

/// This namespace began with copies of their mounts, which would keep a disk in use after its test
/// has unmounted it.
fn release_other_tests_disks() {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    for point in mounts
        .lines()
        .rev()
        .filter_map(|line| line.split(' ').nth(1))
    {
        let point = point.replace(r"\040", " ");
        if point.starts_with(concat!(env!("CARGO_TARGET_TMPDIR"), "/")) {
            let _ = command("umount --lazy --no-mtab").arg(point).output();
        }
    }
}

/// Starts the calling test again inside, where it runs `test` with an empty directory, which stays
/// if it fails.
pub(crate) fn sandboxed(test: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(INSIDE) {
        release_other_tests_disks();
        // Nodes find others on their disk there, and the numbers of loop devices are used again.
        run(&mut command("mount -t tmpfs none /dev/shm"));
        return test(Path::new(&dir));
    }

    narad_launch::skip_without!(Devices);

    let name = std::thread::current().name().unwrap().to_owned();
    let dir = std::env::var_os("NARAD_CHAOS_DIR")
        .map_or(env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from)
        .join(name.replace("::", "-"));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();

    let mut inside = command(UNSHARE)
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", &name, "--include-ignored", "--nocapture"])
        .env(INSIDE, &dir)
        .spawn()
        .unwrap();

    let began = Instant::now();
    while inside.try_wait().unwrap().is_none() {
        if began.elapsed() > DEADLINE {
            inside.kill().unwrap();
            panic!("it hangs; logs and disks are in {}", dir.display());
        }
        sleep_ms(50);
    }

    assert!(
        inside.wait().unwrap().success(),
        "logs and disks are in {}",
        dir.display()
    );
    std::fs::remove_dir_all(dir).unwrap();
}
