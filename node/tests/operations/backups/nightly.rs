//! A slow backup does not stop the queue, and the next one has the same unchanged files.

use crate::support::{founders, wait_for};
use crate::uptime::{fill_segments, segment_files};
use crate::{fails, json, narad, ok, run, says, with_topic, words};
use narad_base::data_dir::copying::list_recursively;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

#[test]
fn a_queue_is_released_once_it_is_copied_and_all_else_when_the_command_is_killed() {
    let mut cluster = founders(
        "backup-slow",
        1,
        &["--segment-bytes=1MiB", "--scrub-bytes-per-s=0"],
    );
    let server = with_topic(&mut cluster);
    fill_segments(&server, 3);
    run(&server, "consume t --follow --count 3");
    let node = &mut cluster.nodes[0];
    node.restart();

    // Opening a pipe blocks, as a destination does that hangs.
    let segment = segment_files(node).remove(1);
    fs::remove_file(&segment).unwrap();
    nix::unistd::mkfifo(&segment, nix::sys::stat::Mode::S_IRWXU).unwrap();

    run(&server, "topic create queue --partitions 1 --delete-acked");
    run(&server, "produce queue --count 5 --size 900KiB");
    let dir = cluster.dir.join("backup");
    let mut command = narad(&server, &["backup", dir.to_str().unwrap()])
        .spawn()
        .unwrap();
    wait_for("the backup has begun", || {
        dir.join("n1.partial").metadata().ok()
    });

    run(&server, "consume queue --follow --count 5");
    wait_for("the queue deletes", || {
        (crate::described(&server, "queue")["partitions"][0]["start"] == 5).then_some(())
    });
    let trim = || json(&server, &words("topic trim t"))["records"].take();
    assert_eq!(trim(), 0);
    says(&run(&server, "topic trim t"), &["until the running backup"]);

    command.kill().unwrap();
    command.wait().unwrap();
    wait_for("the other log is released", || (trim() == 3).then_some(()));
    says(
        &fails(&server, &["backup", dir.to_str().unwrap()]),
        &["n1.partial", "another copy is being made"],
    );
}

/// The segments that have their size and second in both backups. No such file has changed.
fn unchanged_segments(earlier: &Path, later: &Path) -> Vec<PathBuf> {
    let looks = |file: &Path| {
        file.metadata()
            .ok()
            .map(|found| (found.len(), found.mtime()))
    };

    let mut files = list_recursively(later).unwrap();
    files.retain(|file| {
        let before = earlier.join(file.strip_prefix(later).unwrap());
        let looks_unchanged = file.is_file() && looks(file) == looks(&before);
        assert!(
            !looks_unchanged || fs::read(file).unwrap() == fs::read(before).unwrap(),
            "{file:?}"
        );
        looks_unchanged && file.to_string_lossy().contains("/partitions/")
    });
    files
}

#[test]
fn only_files_with_the_same_bytes_keep_their_size_and_time() {
    let mut cluster = founders(
        "backup-nightly",
        1,
        &["--segment-bytes=1MiB", "--scrub-bytes-per-s=0"],
    );
    let server = with_topic(&mut cluster);
    fill_segments(&server, 5);
    // A footer is written in the background, which changes its segment's time.
    cluster.nodes[0].restart();
    let nights = ["monday", "tuesday", "wednesday"].map(|name| cluster.dir.join(name));
    let command = |night: usize| ["backup", nights[night].to_str().unwrap()];

    ok(&server, &command(0));
    run(&server, "consume t --follow --count 1");
    run(&server, "produce t --count 1 --size 1");
    ok(&server, &command(1));
    assert_eq!(unchanged_segments(&nights[0], &nights[1]).len(), 4);

    let decayed = fs::File::options()
        .write(true)
        .open(&segment_files(&cluster.nodes[0])[2])
        .unwrap();
    let modified = decayed.metadata().unwrap().modified().unwrap();
    decayed.write_all_at(b"decayed", 300_000).unwrap();
    decayed.set_modified(modified).unwrap();
    says(&fails(&server, &command(2)), &["has damage"]);
    assert!(unchanged_segments(&nights[1], &nights[2]).len() < 5);
}
