//! A read costs what it returns, however large the log and its frames are.

use crate::common::*;
use narad_core::ids::{Offset, WallMs};
use narad_storage::limits::INDEX_STEP_BYTES;
use narad_storage::{Batch, Log, Options};
use std::path::Path;

const RECORDS: u64 = 40_000;
const LEN: usize = 256;
const STORED: WallMs = WallMs(7);

async fn filled(root: &Path, frame_records: u64) -> Log {
    let options = Options {
        segment_bytes: 64 << 20,
        cache_bytes: 0,
        ..options()
    };
    let log = Log::create(root, copy(1), &options).await.unwrap();
    let frames = (0..RECORDS).step_by(frame_records as usize).map(|n| {
        let batch = Batch::from(records(n, frame_records, LEN));
        log.submit(batch.stamped(STORED), None).unwrap()
    });
    for frame in frames.collect::<Vec<_>>() {
        frame.durable().await.unwrap();
    }
    log
}

/// Reads single records, and returns the number and the bytes of the disk's reads.
async fn cost(log: &Log, offsets: impl Iterator<Item = u64>) -> (u64, u64) {
    let before = log.stats();
    for n in offsets {
        let (at, found) = log
            .read(Offset(n), 1, 1 << 20)
            .await
            .unwrap()
            .records
            .remove(0);
        assert_eq!(
            (at.0, found.to_record(), found.stored()),
            (n, record(n, LEN), Some(STORED))
        );
    }
    (
        log.stats().reads - before.reads,
        log.stats().read_bytes - before.read_bytes,
    )
}

fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(|n| n * 24_919 % RECORDS)
}

#[test]
fn a_record_out_of_order_costs_less_than_a_step_of_the_index_and_records_in_order_are_read_ahead() {
    run("read-cost", |root| async move {
        for frame_records in [1, 50, 4_000] {
            let log = filled(&root.join(frame_records.to_string()), frame_records).await;
            let all = log.stats().bytes;
            let (_, bytes) = cost(&log, scattered(1_000)).await;
            assert!(bytes < 1_000 * INDEX_STEP_BYTES, "{frame_records}: {bytes}");
            log.trim().await.unwrap();
            let (_, bytes) = cost(&log, (0..RECORDS).step_by(17)).await;
            assert!(bytes < 2 * all, "{frame_records}: {bytes}");
            let (reads, bytes) = cost(&log, 0..RECORDS).await;
            assert!(
                bytes < 2 * all && reads < 100,
                "{frame_records}: {reads}, {bytes}"
            );
        }
    });
}

#[test]
fn ten_readers_that_take_turns_keep_what_they_have_read_ahead() {
    run("read-cost-readers", |root| async move {
        let log = filled(&root, 1_000).await;

        for first in (0..RECORDS).step_by(1_250) {
            for _ in 0..10 {
                let read = log.read(Offset(first), 1_250, 1 << 20).await.unwrap();
                assert_eq!(read.records.len(), 1_250);
            }
        }

        let stats = log.stats();
        assert!(stats.read_bytes < 11 * stats.bytes, "{stats:?}");
    });
}

#[test]
fn damage_in_a_frame_that_was_verified_earlier_is_found() {
    run("read-cost-damage", |root| async move {
        let log = filled(&root, 4_000).await;
        cost(&log, scattered(100)).await;
        let file = segment_files(log.dir()).remove(0);
        let bytes = std::fs::read(&file).unwrap();
        let at = bytes.windows(11).position(|text| text == b"record 777 ");
        patch(&file, at.unwrap() as u64, b"decayed");
        // Other readers take the place of those that have decoded the record.
        cost(&log, (1..9).map(|frame| frame * 4_000 + 9)).await;
        let read = log.read(Offset(777), 1, 1 << 20).await.unwrap();
        assert_eq!(read.records[0].0, Offset(4_000));
    });
}

#[test]
fn frames_are_read_wherever_a_request_ends_and_keep_only_their_own_memory() {
    run("read-split-frames", |root| async move {
        let options = Options {
            segment_bytes: 64 << 20,
            cache_bytes: 0,
            io_chunk_bytes: 4_096,
            ..options()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();

        // The frames of one group follow each other, so requests end in headers and in padding too.
        let len_of = |n: u64| 20 + (n * 37 % 9_000) as usize;
        let submit = |n| {
            log.submit(Batch::from(records(n, 1, len_of(n))), None)
                .unwrap()
        };
        for frame in (0..1_500).map(submit).collect::<Vec<_>>() {
            frame.durable().await.unwrap();
        }

        let read = log.read(Offset(0), 2_000, 64 << 20).await.unwrap();
        assert_eq!(read.records.len(), 1_500);
        for (Offset(n), found) in read.records {
            assert_eq!(found.to_record(), record(n, len_of(n)));
            assert!(found.retained_bytes() < len_of(n) + 512);
        }
    });
}
