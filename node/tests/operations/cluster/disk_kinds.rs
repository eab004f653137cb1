//! Disks as users have them: partitions, other block sizes, files of another owner.

use crate::support::{Node, founders, wait_for};
use crate::{
    lines_and_notes, move_to, numbered, ok, produce, says, small_disk, wait_metric, with_topic,
};
use narad_launch::ALLOW_VOLATILE_DISK;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub(crate) fn put_on(node: &mut Node, disk: &Path) {
    node.dir = disk.join("data");
    node.set("--data-dir", &node.dir.display().to_string());
}

/// Gives a node a disk of its own, whose image is beside the mount point.
pub(crate) fn on_small_disk(node: &mut Node, bytes: u64) -> small_disk::Mount {
    let mount = small_disk::small_disk(&node.dir.with_extension("image"), &node.dir, bytes);
    put_on(node, &mount.0);
    mount
}

/// The directory of a node's only partition, and its segments in order.
pub(crate) fn segments(node: &Node) -> (PathBuf, Vec<PathBuf>) {
    let within = |dir: &Path| dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let dir = within(&node.dir.join("partitions")).next().unwrap();
    let mut files: Vec<_> = within(&dir)
        .filter(|file| file.extension().is_some_and(|end| end == "seg"))
        .collect();
    files.sort();
    (dir, files)
}

#[test]
fn a_partition_moves_between_block_sizes_both_ways_and_off_again_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("block-sizes", 3, &[]);
    let mut mounts = Vec::new();
    for (node, (block, way)) in
        cluster
            .nodes
            .iter_mut()
            .zip([(512, "splice"), (4096, "splice"), (4096, "read-send")])
    {
        let image = node.dir.with_extension("image");
        let at = node.dir.clone();
        let mount = small_disk::partition_with_blocks(&image, &at, 2 << 30, block);
        mounts.push(mount);
        put_on(node, &at);
        node.set("--copy-path", way);
    }

    let server = with_topic(&mut cluster);
    let mut all = Vec::new();
    for (round, to) in ["n2", "n1", "n3", "n2", "n1"].into_iter().enumerate() {
        // A large group, then small ones: the segment ends inside a larger block.
        for count in [20_000, 1, 2] {
            let lines = numbered(&format!("{round}-{count}"), count);
            produce(&server, "t", &lines);
            all.extend(lines);
            crate::wait_appended(&server, all.len());
        }
        move_to(&server, to);
    }

    let (mut got, _) = lines_and_notes(&server, &["peek", "t"]);
    got.sort();
    all.sort();
    assert!(got == all, "{} of {}", got.len(), all.len());

    move_to(&server, "n2");
    assert!(cluster.nodes[1].stop().success());
    ok(
        &server,
        &["verify", &cluster.nodes[1].dir.display().to_string()],
    );
}

#[test]
fn a_partition_that_cannot_be_opened_shows_everywhere_and_heals() {
    let mut cluster = founders("not-readable", 1, &[]);
    let root = nix::unistd::geteuid().is_root();
    if root {
        cluster.nodes[0].starter = [
            "setpriv",
            "--inh-caps=-all",
            "--bounding-set=-dac_override,-dac_read_search",
        ]
        .map(String::from)
        .into();
    }

    cluster.nodes[0].set("--segment-bytes", "1MiB");
    let server = with_topic(&mut cluster);
    ok(
        &server,
        &["produce", "t", "--count", "60", "--size", "100KiB"],
    );

    let node = &mut cluster.nodes[0];
    let (dir, files) = segments(node);
    assert!(files.len() > 1);
    for path in [&files[0], &files[files.len() - 1], &dir.join("meta"), &dir] {
        assert!(node.stop().success());
        let allow = |allowed: bool| match root {
            true => std::os::unix::fs::chown(path, Some(if allowed { 0 } else { 4321 }), None),
            false => std::fs::set_permissions(
                path,
                PermissionsExt::from_mode(if allowed { 0o700 } else { 0o500 }),
            ),
        };

        std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)).unwrap();
        allow(false).unwrap();
        node.start();

        let told = wait_for("it is named", || {
            let (status, body) = node.http("GET", "/readyz")?;
            assert_eq!(status, 503);
            body.contains("t/0").then_some(body)
        });
        let cause = [
            path.to_str().unwrap(),
            if root { "uid 4321" } else { "chmod" },
        ];
        says(&told, &cause);
        says(
            &crate::fails(&server, &["consume", "t", "--timeout", "2s"]),
            &cause,
        );
        says(&ok(&server, &["topic", "describe", "t"]), &cause[..1]);
        wait_metric(node, "narad_failed_partitions 1");
        wait_for("members says so", || {
            ok(&server, &["cluster", "members"]).find("n1 cannot serve 1")
        });

        allow(true).unwrap();
        node.wait_ready();
        wait_metric(node, "narad_failed_partitions 0");
    }

    assert_eq!(ok(&server, &["consume", "t"]).lines().count(), 60);
}

#[test]
fn a_disk_that_can_lose_records_is_named_by_dev_and_by_every_member_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("disk-warning", 2, &[]);
    let hidden = cluster.dir.join("systemd-private-0");
    std::fs::create_dir(&hidden).unwrap();
    let hidden = hidden.display().to_string();

    // The second node is started as `narad dev`, in a private /tmp. That warning outranks any about
    // the test's own disk. The program is opened first, because the mount hides a clone in /tmp.
    let script =
        r#"exec 3<"$1" && mount --bind "$0" /tmp && shift 2 && exec /proc/self/fd/3 dev "$@""#;
    let node = &mut cluster.nodes[1];
    node.starter = ["unshare", "-m", "sh", "-c", script, &hidden]
        .map(String::from)
        .into();
    node.set("--data-dir", "/tmp/n2");
    // It needs no permission for that.
    node.env.push((ALLOW_VOLATILE_DISK.into(), String::new()));

    cluster.start_ready();
    wait_for("the banner", || {
        cluster.nodes[1]
            .log()
            .contains("\nWarning: the data directory is in the service's private /tmp")
            .then_some(())
    });

    for node in &cluster.nodes {
        let is_warned = |id| {
            Some(
                node.member(id)?["disk_warning"]
                    .as_str()?
                    .contains("private /tmp"),
            )
        };
        wait_for("the leader has the report", || {
            is_warned("n2")?.then_some(())
        });
        assert_ne!(is_warned("n1"), Some(true));
        let told = crate::run(&node.addr(), "cluster members");
        says(
            &told,
            &["warning for n2: the data directory is in the service's"],
        );
    }
}
