//! Backups of running nodes, and what a restore brings back.

use crate::small_disk::mount;
use crate::support::{founders, quick, wait_for};
use crate::{fails, json, load, numbered, ok, partition, produce, says, wait_consumed, with_topic};
use std::process::Command;

#[test]
fn a_cluster_under_load_is_restored_with_everything_acknowledged_before_its_backup() {
    let mut cluster = quick::founders("backup-cluster", 3, &["--shards=2"]);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.set("--segment-bytes", "1MiB"));
    let server = with_topic(&mut cluster);
    let other = cluster.nodes[1].addr();
    let dir = cluster.dir.join("backup").display().to_string();
    ok(&server, &["topic", "create", "child", "--parent", "t"]);

    let acked = numbered("acked", 100);
    let mut waiting = numbered(&"w".repeat(2_000), 2_000);
    produce(&server, "t", &acked);
    wait_consumed(&server, "t", &acked);

    // Through another node, so that records are in its WAL too.
    load::during(&other, || {
        produce(&other, "t", &waiting);
        ok(&server, &["backup", &dir]);
    });
    says(&fails(&server, &["backup", &dir]), &["exists"]);
    produce(&server, "t", &numbered("after", 1));

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &cluster.nodes {
        let from = format!("{dir}/{}", node.id);
        let to = node.dir.display().to_string();
        let restore = ["restore", &from, "--data-dir", &to, "--first"];
        ok("", &["verify", &from]);
        says(&fails("", &restore), &["not empty"]);
        std::fs::remove_dir_all(&node.dir).unwrap();
        ok("", &restore[..if node.id == "n2" { 5 } else { 4 }]);
    }

    cluster.nodes[1].start_ready();
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.wait_ready();

    let left = ok(&server, &["peek", "t"]);
    assert!(!left.contains("acked") && !left.contains("after"));

    let fresh = numbered("fresh", 500);
    produce(&other, "t", &fresh);
    waiting.extend(fresh);
    wait_consumed(&server, "t", &waiting);
    wait_consumed(&server, "child", &[acked, waiting].concat());
}

#[test]
fn nothing_moves_or_is_deleted_during_a_backup_and_an_abandoned_one_leaves_nothing() {
    let mut cluster = founders("backup-hold", 2, &[]);
    let server = with_topic(&mut cluster);
    let lines = numbered("r", 10);
    produce(&server, "t", &lines);
    wait_consumed(&server, "t", &lines);
    let dir = cluster.dir.join("backup");
    let at = server.clone();
    let path = dir.display().to_string();
    crate::client::with_client(vec![server.clone()], async move |client| {
        let _backup = client.begin_backup(&at, &path).await.unwrap();
        assert_eq!(json(&at, &["topic", "trim", "t"])["records"], 0);
        wait_for("the move is held back", || {
            let _ = (partition(&at)["target"] == "")
                .then(|| crate::narad(&at, &["cluster", "move", "t/0", "--to", "n2"]).output());
            json(&at, &["cluster", "moves"])["moves"][0]["last_error"]
                .as_str()?
                .contains("backup")
                .then_some(())
        });
    });
    wait_for("it moves", || {
        (partition(&server)["owner"] == "n2").then_some(())
    });
    wait_for("its files are removed", || {
        (dir.read_dir().unwrap().count() == 0).then_some(())
    });
}

#[test]
fn a_restored_node_that_is_still_starting_does_not_look_empty() {
    let mut cluster = founders("backup-starting", 1, &[]);
    let server = with_topic(&mut cluster);
    let dir = cluster.dir.join("backup").display().to_string();
    ok(&server, &["backup", &dir]);
    let node = &mut cluster.nodes[0];
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    let from = format!("{dir}/{}", node.id);
    let to = node.dir.display().to_string();
    ok("", &["restore", &from, "--data-dir", &to, "--first"]);
    node.start();
    let first_answer = wait_for("it lists its topics", || {
        let output = crate::narad(&server, &["topic", "list"]).output().unwrap();
        output.status.success().then(|| crate::text(&output))
    });
    let listed = first_answer.lines().any(|row| row.starts_with("t "));
    assert!(listed, "{first_answer}");
}

#[test]
fn a_backup_that_would_vanish_is_refused_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("backup-vanishing", 1, &[]);
    let memory = cluster.dir.join("memory");
    let private = cluster.dir.join("private");
    let hidden = cluster.dir.join("systemd-private-0-narad.service-0/tmp");
    std::fs::create_dir_all(&hidden).unwrap();
    let _tmpfs = mount(&["-t", "tmpfs", "none"], &memory);
    let _bound = mount(&["--bind", hidden.to_str().unwrap()], &private);
    std::os::unix::fs::symlink(&memory, cluster.dir.join("link")).unwrap();
    let server = with_topic(&mut cluster);
    for (place, why) in [
        ("memory/a/b", "tmpfs"),
        ("link/a", "tmpfs"),
        ("new/../memory/c", "tmpfs"),
        ("private/a", "PrivateTmp="),
    ] {
        let dir = cluster.dir.join(place);
        says(&fails(&server, &["backup", dir.to_str().unwrap()]), &[why]);
        assert!(!dir.join("n1").exists());
    }
}

#[test]
fn a_backup_needs_only_the_room_that_its_clones_take_as_root() {
    narad_launch::skip_without!(Root);
    narad_launch::skip_without!(Xfs);
    let mut cluster = founders("backup-clones", 1, &[]);
    let image = cluster.dir.join("xfs.img");
    let disk = cluster.dir.join("xfs");
    let file = std::fs::File::create(&image).unwrap();
    file.set_len(700 << 20).unwrap();
    let made = Command::new("mkfs.xfs").arg(&image).output();
    assert!(made.expect("xfsprogs is installed").status.success());
    let _mount = mount(&["-o", "loop", image.to_str().unwrap()], &disk);
    cluster.nodes[0].set("--data-dir", disk.join("n1").to_str().unwrap());
    let server = with_topic(&mut cluster);
    ok(&server, &["produce", "t", "--count=80", "--size=1000KiB"]);
    let free = || {
        let disk = nix::sys::statvfs::statvfs(&disk).unwrap();
        disk.blocks_available() * disk.fragment_size()
    };
    let filler = std::fs::File::create(disk.join("filler")).unwrap();
    nix::fcntl::posix_fallocate(&filler, 0, (free() - (40 << 20)).cast_signed()).unwrap();
    let backup = disk.join("backup");
    let restored = disk.join("restored");
    let made = json(&server, &["backup", backup.to_str().unwrap()]);
    assert!(made["nodes"]["n1"]["bytes"].as_u64().unwrap() > free());
    let from = format!("{}/n1", backup.display());
    ok(
        "",
        &["restore", &from, "--data-dir", restored.to_str().unwrap()],
    );
    cluster.nodes[0].kill();
}

#[test]
fn no_other_account_can_read_a_data_directory_its_backup_or_its_restore() {
    let mut cluster = founders("backup-private", 1, &[]);
    let backup = cluster.dir.join("backup");
    let restored = cluster.dir.join("restored");
    let node = &mut cluster.nodes[0];
    node.starter = ["sh", "-c", "umask 0; exec \"$@\"", "sh"]
        .map(String::from)
        .into();

    let made = Command::new("mkdir")
        .args(["-m", "755"])
        .args([&node.dir, &restored])
        .status();
    assert!(made.unwrap().success());

    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("secret", 1));
    ok(&server, &["backup", backup.to_str().unwrap()]);

    let from = backup.join("n1");
    let to = restored.to_str().unwrap();
    ok(
        "",
        &[
            "restore",
            from.to_str().unwrap(),
            "--data-dir",
            to,
            "--first",
        ],
    );

    for (bits, depth) in [("/007", "9"), ("/077", "0")] {
        let open = Command::new("find")
            .args([&cluster.nodes[0].dir, &from, &restored])
            .args(["-maxdepth", depth, "-perm", bits])
            .output()
            .unwrap();
        assert_eq!(crate::text(&open), "");
    }
}

#[test]
fn the_boot_time_of_another_machine_is_no_leap_of_the_clock() {
    let mut cluster = founders("backup-clock", 1, &[]);
    let server = with_topic(&mut cluster);
    let backup = cluster.dir.join("backup");
    ok(&server, &["backup", backup.to_str().unwrap()]);
    let from = backup.join("n1");
    let node = &mut cluster.nodes[0];
    let booted_later = r#"{"boot_id":"other","clock":{"trusted":9000000000000,"doubted":false}}"#;
    std::fs::write(from.join("clock.json"), booted_later).unwrap();
    node.kill();
    std::fs::remove_dir_all(&node.dir).unwrap();
    let to = node.dir.to_str().unwrap();
    ok("", &["restore", from.to_str().unwrap(), "--data-dir", to]);
    node.start();
    let noted = wait_for("it has judged its clock", || {
        let noted = std::fs::read_to_string(node.dir.join("clock.json")).ok();
        noted.filter(|noted| noted != booted_later)
    });
    says(&noted, &["\"doubted\": false"]);
}

#[test]
fn a_backup_that_lacks_files_and_a_running_node_are_no_backups() {
    let mut cluster = founders("backup-incomplete", 1, &[]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("r", 1));
    let path = |name: &str| cluster.dir.join(name).display().to_string();
    ok(&server, &["backup", &path("backup")]);
    let restore =
        |from: &str, to: &str| fails("", &["restore", &path(from), "--data-dir", &path(to)]);
    says(&restore("n1", "live"), &["a node runs on"]);
    for part in ["partitions", "raft"] {
        crate::support::copy_dir(&cluster.dir.join("backup/n1"), &cluster.dir.join(part));
        std::fs::remove_dir_all(cluster.dir.join(part).join(part)).unwrap();
        says(&fails("", &["verify", &path(part)]), &["incomplete"]);
        says(&restore(part, &format!("{part}-restored")), &["incomplete"]);
    }
}
