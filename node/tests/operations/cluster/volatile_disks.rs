//! No data directory is begun where jobs cannot last. The chaos tests have disks without barriers.

use crate::cluster::disk_kinds::put_on;
use crate::small_disk::{Mount, mount};
use crate::support::{Cluster, Node, founders, started};
use crate::{narad, numbered, ok, produce, says, text, wait_consumed, with_topic};
use narad_launch::ALLOW_VOLATILE_DISK;
use std::fs;
use std::path::Path;
use std::process::Command;

fn in_memory(cluster: &Cluster, kind: &str) -> Mount {
    mount(&["-t", kind, "none"], &cluster.dir.join(kind))
}

fn is_empty(dir: &Path) -> bool {
    dir.read_dir().unwrap().next().is_none()
}

/// Runs a command without the tests' permission, which must then refuse for this reason.
#[track_caller]
fn is_refused(command: &mut Command, reason: &str) {
    narad_launch::process::limit_time(command, crate::support::HANG);
    let output = command.env_remove(ALLOW_VOLATILE_DISK).output().unwrap();

    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    says(&text(&output), &[reason, "--allow-volatile-disk"]);
}

#[track_caller]
fn start_and_check_are_refused(node: &mut Node, dir: &Path, reason: &str) {
    node.set("--data-dir", dir.to_str().unwrap());
    is_refused(&mut node.command(), reason);
    is_refused(node.command().arg("--check"), reason);
}

#[test]
fn no_path_into_memory_begins_a_data_directory_or_leaves_anything_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("volatile-paths", 1, &[]);
    let tmpfs = in_memory(&cluster, "tmpfs");
    let ramfs = in_memory(&cluster, "ramfs");
    std::os::unix::fs::symlink(&tmpfs.0, cluster.dir.join("link")).unwrap();

    for place in [
        "tmpfs",
        "tmpfs/not/there",
        "link",
        "link/new",
        "new/../link/new",
        "ramfs/new",
    ] {
        let dir = cluster.dir.join(place);
        start_and_check_are_refused(&mut cluster.nodes[0], &dir, "in memory");
    }

    assert!(is_empty(&tmpfs.0) && is_empty(&ramfs.0));
    assert!(!cluster.dir.join("new").exists());
}

#[test]
fn a_link_that_leads_nowhere_fails_the_check_as_it_does_a_start() {
    let mut cluster = founders("volatile-dangling", 1, &[]);
    let target = cluster.dir.join("missing");
    let node = &mut cluster.nodes[0];
    std::os::unix::fs::symlink(&target, &node.dir).unwrap();

    let checked = node.command().arg("--check").output().unwrap();
    assert_eq!(checked.status.code(), Some(1), "{}", text(&checked));
    node.start();
    assert_eq!(node.wait_end().code(), Some(1));
    assert!(!target.exists());
}

#[test]
fn an_overlay_is_refused_and_with_permission_gets_a_warning_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("volatile-overlay", 1, &[]);
    // The clone may be on an overlay itself, which cannot hold the layers of another.
    let image = cluster.dir.join("image");
    let disk = crate::small_disk::small_disk(&image, &cluster.dir.join("disk"), 2 << 30);
    let layers = ["lowerdir", "upperdir", "workdir"].map(|layer| {
        fs::create_dir(disk.0.join(layer)).unwrap();
        format!("{layer}={}", disk.0.join(layer).display())
    });
    let args = ["-t", "overlay", "-o", &layers.join(","), "none"];
    let overlay = mount(&args, &cluster.dir.join("layer"));

    start_and_check_are_refused(&mut cluster.nodes[0], &overlay.0, "mount a volume");

    put_on(&mut cluster.nodes[0], &overlay.0);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("a", 1));
    says(
        &cluster.nodes[0].log(),
        &["WARN", "on an overlay", "volume"],
    );
    cluster.nodes[0].kill();
}

#[test]
fn an_existing_directory_in_memory_opens_without_permission_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("volatile-existing", 1, &[]);
    let tmpfs = in_memory(&cluster, "tmpfs");
    put_on(&mut cluster.nodes[0], &tmpfs.0);
    let server = with_topic(&mut cluster);
    let jobs = numbered("job", 3);
    produce(&server, "t", &jobs);

    let node = &mut cluster.nodes[0];
    node.env.push((ALLOW_VOLATILE_DISK.into(), String::new()));
    let checked = node.command().arg("--check").output().unwrap();
    assert!(checked.status.success(), "{}", text(&checked));
    says(&text(&checked), &["WARN", "on tmpfs"]);

    node.restart();
    wait_consumed(&server, "t", &jobs);
    cluster.nodes[0].kill();
}

#[test]
fn a_restore_into_memory_needs_permission_as_root() {
    narad_launch::skip_without!(Root);
    let cluster = started("volatile-restore", 1, &[]);
    let tmpfs = in_memory(&cluster, "tmpfs");
    let backup = cluster.dir.join("backup");
    let server = cluster.nodes[0].addr();
    ok(&server, &["backup", backup.to_str().unwrap()]);

    let to = tmpfs.0.join("data");
    let mut restore = narad("", &["restore"]);
    restore.arg(backup.join("n1")).arg("--data-dir").arg(&to);
    is_refused(&mut restore, "in memory");
    assert!(is_empty(&tmpfs.0));

    let permitted = restore.arg("--allow-volatile-disk").output().unwrap();
    assert!(permitted.status.success(), "{}", text(&permitted));
    assert!(to.join("node.json").exists());
}
