//! A directory moves between disks with blocks of 512 and of 4096 bytes, and stays readable and
//! writable.

use crate::common::*;
use narad_core::ids::{Offset, PartitionIndex, TopicId};
use narad_storage::{Log, Options, Wal, WalEntry, WalOptions, offline};
use std::path::Path;

const LEN: usize = 300;

fn small() -> Options {
    Options {
        segment_bytes: 48 << 10,
        extent_bytes: 16 << 10,
        ..options()
    }
}

fn wal_options() -> WalOptions {
    WalOptions {
        cap_bytes: 4 << 20,
        reroute_bytes: 0,
        log: small(),
    }
}

fn entry(n: u64) -> WalEntry {
    WalEntry {
        topic: TopicId(1),
        partition: PartitionIndex(2),
        pinned: false,
        record: record(n, LEN),
    }
}

/// Opens and checks the log and the WAL, appends `from..to`, and drops both as a crash would.
async fn reopen_and_append(root: &Path, from: u64, to: u64) {
    let (log, report) = Log::open(root, copy(1), &small()).await.unwrap();
    assert_eq!((report.damage.len(), report.cut), (0, None), "{report:?}");
    expect_numbers(&log, 0..from, LEN).await;
    let (wal, found) = Wal::open(&root.join("wal"), &wal_options()).await.unwrap();
    assert_eq!(
        (found.report.damage.len(), found.pending.records),
        (0, from)
    );
    for n in from..to {
        log.append(records(n, 1, LEN), None).await.unwrap();
        wal.append(vec![entry(n)]).await.unwrap();
    }
    log.set_frontier(Offset(to / 2));
    log.persist_meta().await.unwrap();
    expect_numbers(&log, 0..to, LEN).await;
    log.wait_idle().await;
    // The scrub checks the segments' digests against the files.
    let report = log.scrub(&log.sealed_segments(), u64::MAX).await.unwrap();
    assert_eq!(report.changed, []);
}

#[test]
fn a_directory_goes_to_a_disk_with_larger_blocks_and_back_as_root() {
    narad_launch::skip_without!(Root);
    in_temp_dir("other-disks", move_between_disks);
}

fn move_between_disks(dir: &Path) {
    let image = dir.join("image");
    let at = dir.join("disk");
    let _mount = crate::small_disk::disk_with_blocks(&image, &at, 64 << 20, 4096);
    run_in(dir, move |root| async move {
        narad_storage::prepare_executor(&at).await.unwrap();
        let mut here = root.join("0");
        std::fs::create_dir_all(here.join("wal")).unwrap();
        drop(Log::create(&here, copy(1), &small()).await.unwrap());

        let mut written = 0;
        for step in 1..=4u64 {
            // The third step is on a disk whose sectors are larger than its blocks.
            narad_storage::fault::set_sector(if step == 3 { 4096 } else { 512 });
            let to = written + 17 + step * 8;
            reopen_and_append(&here, written, to).await;
            written = to;

            // Alternate between the loop device and the build's disk.
            let next = [root.clone(), at.clone()][(step % 2) as usize].join(step.to_string());
            copy_tree(&here, &next);
            here = next;
        }

        reopen_and_append(&here, written, written + 1).await;
        for partition in [here.join("partitions/t7-p3-e1"), here.join("wal")] {
            let report = offline::verify(&partition).unwrap();
            assert!(report.is_clean(), "{report:?}");
        }
    });
}
