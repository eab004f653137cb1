//! Power cuts of one node, on each file system with each kind of cache.

use crate::disk::{Disk, Health, Kind, mount_kinds};
use crate::sandbox::{command, run, sandboxed};
use crate::support::quick::founders;
use crate::support::{Node, wait_for};
use narad_launch::ALLOW_VOLATILE_DISK;
use nix::sys::signal::Signal;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Records for each partition before a cut. They reach well into the second zero-fill.
const RECORDS: usize = 110;
const RECORD_BYTES: usize = 7_000;

fn with_and_without_cache(dir: &Path, mkfs: &'static str, options: &'static str) -> Vec<Disk> {
    mount_kinds([true, false].into_iter().map(|has_cache| {
        let kind = Kind {
            mkfs,
            options,
            has_cache,
        };
        (dir.join(format!("cache-{has_cache}")), kind)
    }))
}

fn ask(node: &Node, words: &str) -> Option<String> {
    let output = command(&format!(
        "{} {words} --server {}",
        node.program,
        node.addr()
    ))
    .output()
    .unwrap();
    output
        .status
        .success()
        .then(|| String::from_utf8(output.stdout).unwrap())
}

/// Produces one record at a time, and returns their names.
fn produce(node: &Node, disk: &Path, round: usize, partition: usize) -> Vec<String> {
    let path = format!("/v1/topics/t/produce?partition={partition}");
    let names = (0..RECORDS).map(|n| {
        let name = format!("{round}-{partition}-{n}");
        let value = format!("{name} {}", "x".repeat(RECORD_BYTES));
        let (status, said) = node.send("POST", &path, "", &value).unwrap();
        assert!(status < 300, "{said}");
        // After the rename of any directory, fast_commit no longer tracks the changes of a file.
        if n % 10 == 0 {
            let other = disk.join(&name);
            fs::create_dir(&other).unwrap();
            fs::rename(&other, other.with_extension("renamed")).unwrap();
        }
        name
    });
    names.collect()
}

/// Cuts the power twice on each kind of cache. Returns the warnings about power cuts, with and
/// without a cache.
fn survives(dir: &Path, mkfs: &'static str, options: &'static str) -> [bool; 2] {
    run(&mut command("ip link set lo up"));
    let disks = with_and_without_cache(dir, mkfs, options);
    [&disks[0], &disks[1]].map(|disk| {
        let mut cluster = founders(&format!("{}-node", crate::disk::name(dir)), 1, &[]);
        let node = &mut cluster.nodes[0];
        node.set("--data-dir", disk.dir.join("data").to_str().unwrap());
        node.start_ready();
        wait_for("the topic is made", || {
            ask(node, "topic create t --partitions 2")
        });

        let mut acked = Vec::new();
        let mut rng = StdRng::seed_from_u64(1);
        for (round, survival) in [0.0, 0.5].into_iter().enumerate() {
            // One partition alone gets no help from another's syncs. Then two write at once, and
            // share flushes.
            std::thread::scope(|threads| {
                let node = &*node;
                let spawn = |at| threads.spawn(move || produce(node, &disk.dir, round, at));
                let producers: Vec<_> = (0..=round).map(spawn).collect();
                acked.extend(
                    producers
                        .into_iter()
                        .flat_map(|producer| producer.join().unwrap()),
                );
            });

            node.signal(Signal::SIGSTOP);
            disk.set(Health::Dead);
            node.kill();
            disk.cut_power(survival, &mut rng);
            let report = narad_storage::offline::verify(&disk.dir.join("data")).unwrap();
            assert!(report.is_clean(), "{report:?}");

            node.start_ready();
            // A record that was accepted into the ingress WAL comes a little later.
            wait_for(&format!("every record is on {:?}", disk.dir), || {
                let stored = ask(node, "peek t")?;
                let names: BTreeSet<_> = stored
                    .lines()
                    .filter_map(|line| line.split(' ').next())
                    .collect();
                acked
                    .iter()
                    .all(|name| names.contains(name.as_str()))
                    .then_some(())
            });
        }

        node.log().contains("a power cut can lose")
    })
}

// The long interval keeps the journal's own commits from hiding a missing sync.
const EXT4: &str = "commit=600";

#[test]
fn acknowledged_records_outlast_a_cut_on_ext4_with_fast_commit() {
    let mkfs = "mkfs.ext4 -q -N 8192 -J size=16 -E lazy_itable_init=0 -O fast_commit";
    sandboxed(|dir| assert_eq!(survives(dir, mkfs, EXT4), [false; 2]));
}

/// Whether `serve --check` accepts a new data directory on the disk, and what it says.
fn check(node: &mut Node, disk: &Disk) -> (bool, String) {
    node.set("--data-dir", disk.dir.join("data").to_str().unwrap());
    let mut check = node.command();
    check.arg("--check").env_remove(ALLOW_VOLATILE_DISK);

    let output = check.output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.success(), told)
}

fn only_a_disk_with_a_cache_needs_barriers(mkfs: &'static str, options: &'static str) {
    sandboxed(|dir| {
        let disks = with_and_without_cache(dir, mkfs, options);
        let mut cluster = founders("no-barriers", 1, &[]);
        let node = &mut cluster.nodes[0];

        let (is_accepted, told) = check(node, &disks[0]);
        assert!(
            !is_accepted && told.contains("mounted with nobarrier"),
            "{told}"
        );

        // With permission, the warning is left.
        let permitted = node.command().arg("--check").output().unwrap();
        let told = String::from_utf8_lossy(&permitted.stderr);
        assert!(permitted.status.success(), "{told}");
        assert!(told.contains("mounted with nobarrier"), "{told}");

        let (is_accepted, told) = check(node, &disks[1]);
        assert!(is_accepted && !told.contains("nobarrier"), "{told}");
    });
}

#[test]
fn a_mount_without_barriers_is_refused_if_its_disk_has_a_cache() {
    only_a_disk_with_a_cache_needs_barriers("mkfs.ext4 -q -N 8192 -J size=16", "barrier=0");
}

#[test]
fn a_superblock_without_barriers_is_refused_too() {
    let mkfs = "mkfs.ext4 -q -N 8192 -J size=16; tune2fs -o nobarrier";
    only_a_disk_with_a_cache_needs_barriers(mkfs, "rw");
}

#[test]
fn ext4_without_a_journal_only_gets_a_warning() {
    sandboxed(|dir| {
        let disks = with_and_without_cache(dir, "mkfs.ext4 -q -N 8192 -O ^has_journal", "rw");
        let mut cluster = founders("no-journal", 1, &[]);

        let (is_accepted, told) = check(&mut cluster.nodes[0], &disks[0]);
        assert!(is_accepted && told.contains("without a journal"), "{told}");
    });
}

/// The same cuts on the other file systems.
mod long {
    use super::*;

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn acknowledged_records_outlast_a_cut_on_ext4() {
        let mkfs = "mkfs.ext4 -q -N 8192 -J size=16 -E lazy_itable_init=0";
        sandboxed(|dir| assert_eq!(survives(dir, mkfs, EXT4), [false; 2]));
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn acknowledged_records_outlast_a_cut_on_ext4_without_a_journal_and_it_gets_a_warning() {
        let mkfs = "mkfs.ext4 -q -N 8192 -E lazy_itable_init=0 -O ^has_journal";
        sandboxed(|dir| assert_eq!(survives(dir, mkfs, "rw"), [true; 2]));
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn acknowledged_records_outlast_a_cut_on_xfs() {
        narad_launch::skip_without!(Xfs);
        sandboxed(|dir| assert_eq!(survives(dir, "mkfs.xfs -q", "rw"), [false; 2]));
    }
}
