//! A data directory and a backup that release e1ba752 wrote, opened by this one.
//!
//! `NARAD_WRITE_FIXTURES=1` writes the archive with that release if it is missing.

use crate::support::{Cluster, wait_for};
use crate::{json, numbered, ok, produce, wait_consumed};
use std::path::Path;
use std::process::Command;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/e1ba752.tar.gz");

fn tar(action: &str, dir: &Path, names: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args([
        action,
        ARCHIVE,
        "--sparse",
        "--numeric-owner",
        "--no-same-owner",
        "-C",
    ]);
    assert!(tar.arg(dir).args(names).status().unwrap().success());
}

fn write() {
    let mut cluster = Cluster::founders("saved-writing", 1, &[]);
    cluster.nodes[0].program = crate::releases::program(crate::releases::PREVIOUS);
    cluster.start_all();
    cluster.wait_ready();
    let server = cluster.nodes[0].addr();
    for command in [
        "topic create dead --partitions 1",
        "topic create t --partitions 1 --max-deliveries 5 --dead-letter dead --visibility-ms 7s",
        "topic create child --parent t",
        "topic create later --parent t --delay 1s",
    ] {
        ok(&server, &command.split(' ').collect::<Vec<_>>());
    }
    produce(&server, "t", &numbered("saved", 50));
    ok(&server, &["consume", "t", "--count=20"]);
    let backup = cluster.dir.join("backup");
    ok(&server, &["backup", backup.to_str().unwrap()]);
    assert!(cluster.nodes[0].stop().success());
    tar("-czf", &cluster.dir, &["n1", "backup"]);
}

#[test]
fn the_directory_and_the_backup_of_the_previous_release_open_whole() {
    if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !Path::new(ARCHIVE).exists() {
        write();
    }
    for from_backup in [false, true] {
        let mut cluster = Cluster::founders("saved", 1, &[]);
        let node = &mut cluster.nodes[0];
        let dir = node.dir.to_str().unwrap().to_owned();
        if from_backup {
            tar("-xzf", &cluster.dir, &["backup"]);
            let backup = cluster.dir.join("backup/n1");
            ok(
                "",
                &[
                    "restore",
                    backup.to_str().unwrap(),
                    "--data-dir",
                    &dir,
                    "--first",
                ],
            );
        } else {
            tar("-xzf", &cluster.dir, &["n1"]);
            // As after an upgrade in place.
            node.set("--restored", "false");
        }
        ok("", &["verify", &dir]);
        node.start();
        node.wait_ready();
        let server = node.addr();
        let topic = json(&server, &["topic", "describe", "t"]);
        assert_eq!(topic["settings"]["visibility_ms"], 7_000);
        assert_eq!(topic["settings"]["dead_letter"], "dead");
        let mut lines = numbered("saved", 50);
        let listed = |args: &[&str]| {
            ok(&server, args)
                .lines()
                .map(String::from)
                .collect::<Vec<_>>()
        };
        assert_eq!(listed(&["replay", "t"]), lines);
        assert_eq!(listed(&["peek", "t"]), lines[20..]);
        produce(&server, "t", &numbered("new", 1));
        lines.extend(numbered("new", 1));
        wait_consumed(&server, "later", &lines);
        wait_for("the child has each record once", || {
            (listed(&["replay", "child"]) == lines).then_some(())
        });
    }
}
