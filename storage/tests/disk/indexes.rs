//! What it costs to find a record after a restart, and reads that meet a deletion.

use crate::common::*;
use narad_core::ids::Offset;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, Options};
use std::cell::Cell;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// Sixteen records fill a MiB.
const LEN: usize = 64 << 10;

thread_local!(static READ_BYTES: Cell<u64> = const { Cell::new(0) });

struct CountReads;

impl Probe for CountReads {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        if let Op::Read { len, .. } = op {
            READ_BYTES.set(READ_BYTES.get() + *len as u64);
        }
        Ok(())
    }
}

fn large() -> Options {
    Options {
        segment_bytes: 256 * MIB,
        ..options()
    }
}

async fn append(log: &Log, count: u64) {
    for _ in 0..count {
        log.append(records(log.end().0, 1, LEN), None)
            .await
            .unwrap();
    }
}

async fn create(root: &Path, count: u64) -> Log {
    fault::set(Box::new(CountReads));
    let log = Log::create(root, copy(1), &large()).await.unwrap();
    append(&log, count).await;
    log
}

async fn open(root: &Path) -> Log {
    let (log, report) = Log::open(root, copy(1), &large()).await.unwrap();
    assert_eq!((report.cut, report.damage), (None, vec![]));
    log
}

/// A log with 8 MiB before its last checkpoint and 2 MiB after it, recovered from a crash.
async fn crashed(root: &Path) -> Log {
    create(root, 128).await.abandon().await;
    // A recovery writes a checkpoint.
    open(root).await.abandon().await;

    let log = open(root).await;
    append(&log, 32).await;
    log.abandon().await;
    open(root).await
}

/// The bytes that are read from the disk for one record.
async fn cost_of(log: &Log, offset: u64) -> u64 {
    let before = READ_BYTES.get();
    let batch = log.read(Offset(offset), 1, 1).await.unwrap();
    assert_eq!(batch.records[0].1.to_record(), record(offset, LEN));
    READ_BYTES.get() - before
}

#[test]
fn a_close_saves_the_index_of_a_large_segment_and_seals_no_small_one() {
    run("index-close", |root| async move {
        create(&root, 128).await.close().await.unwrap();

        for _ in 0..3 {
            let log = open(&root).await;
            assert!(cost_of(&log, 120).await < MIB);
            append(&log, 1).await;
            assert_eq!(log.stats().segments, 2);
            log.close().await.unwrap();
        }
    });
}

#[test]
fn after_a_crash_only_older_records_need_a_scan_and_they_share_one() {
    run("index-crash", |root| async move {
        let log = crashed(&root).await;
        assert!(cost_of(&log, 150).await < MIB);

        READ_BYTES.set(0);
        // Each of these readers gives up at its first wait.
        while READ_BYTES.get() < 4 * MIB {
            let _ = futures::poll!(pin!(log.read(Offset(100), 1, 1)));
            glommio::timer::sleep(Duration::from_micros(100)).await;
        }
        futures::join!(cost_of(&log, 10), cost_of(&log, 100));
        log.trim().await.unwrap();
        cost_of(&log, 50).await;
        assert!(
            (8 * MIB..11 * MIB).contains(&READ_BYTES.get()),
            "{}",
            READ_BYTES.get()
        );
    });
}

#[test]
fn a_partial_index_is_saved_too_and_completed_once() {
    run("index-partial", |root| async move {
        crashed(&root).await.close().await.unwrap();

        let log = open(&root).await;
        assert!(cost_of(&log, 150).await < MIB);
        assert!(cost_of(&log, 100).await > 8 * MIB);
        log.close().await.unwrap();

        let log = open(&root).await;
        for offset in [150, 100, 0] {
            assert!(cost_of(&log, offset).await < MIB);
        }
        expect_numbers(&log, 0..160, LEN).await;
    });
}

async fn with_ten_segments(root: &Path) -> Log {
    let log = create(root, 0).await;
    for _ in 0..10 {
        append(&log, 2).await;
        log.seal_below(log.end()).await;
    }
    log.close().await.unwrap();
    open(root).await
}

#[test]
fn an_index_leaves_memory_with_its_file() {
    run("index-dropped", |root| async move {
        let log = with_ten_segments(&root).await;
        let with_footer = cost_of(&log, 0).await;
        log.trim().await.unwrap();
        assert_eq!(cost_of(&log, 0).await, with_footer);

        for segment in 1..10 {
            cost_of(&log, 2 * segment).await;
        }
        assert_eq!(cost_of(&log, 0).await, with_footer);
    });
}

#[test]
fn a_read_that_a_deletion_overtakes_has_no_gap() {
    run("index-overtaken", |root| async move {
        for polls in 1..12 {
            let log = with_ten_segments(&root.join(polls.to_string())).await;
            let mut read = pin!(log.read(Offset(0), 100, usize::MAX));
            for _ in 0..polls {
                assert!(futures::poll!(&mut read).is_pending());
                glommio::timer::sleep(Duration::from_millis(2)).await;
            }
            log.delete_before(Offset(16)).await.unwrap();

            let batch = read.await.unwrap();
            let offsets = Vec::from_iter(batch.records.iter().map(|(offset, _)| offset.0));
            assert!(!offsets.is_empty());
            assert_eq!(offsets, Vec::from_iter(batch.start.0..batch.next.0));
        }
    });
}
