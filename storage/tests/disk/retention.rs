//! Retention by age and size, pins, paced deletion that blocks no append, and the cost of a
//! consumer at the tail.

use crate::common::*;
use futures::future::{Either, select};
use narad_core::ids::{Offset, WallMs};
use narad_core::retention::SizeLimit;
use narad_hooks::tasks;
use narad_storage::{Log, Options, StorageError};
use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

/// Segments of a few records each.
fn small() -> Options {
    Options {
        segment_bytes: 8 << 10,
        extent_bytes: 8 << 10,
        ..options()
    }
}

const LEN: usize = 700;

async fn filled(root: &std::path::Path, count: u64) -> Log {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    for n in 0..count {
        log.append(records(n, 1, LEN), None).await.unwrap();
        log.stamp(WallMs(1_000_000 + n));
    }
    log
}

/// First offsets of the segments on the disk.
fn bases(log: &Log) -> Vec<u64> {
    let name = |path: &std::path::PathBuf| path.file_name().unwrap().to_str().unwrap().to_owned();
    let files = segment_files(log.dir());
    files
        .iter()
        .map(|p| name(p)[..20].parse().unwrap())
        .collect()
}

#[test]
fn whole_segments_expire_by_their_store_time() {
    run("retain-age", |root| async move {
        let log = filled(&root, 60).await;
        let before = bases(&log);
        assert!(before.len() > 4, "{before:?}");

        // Record n was stored at 1,000,000 + n: nothing is older than the first.
        assert_eq!(log.retain(Some(WallMs(1_000_000)), None).await.unwrap(), 0);

        // A segment stays while one record in it is young enough.
        let third = before[2];
        let min = WallMs(1_000_000 + third + 1);
        assert_eq!(log.retain(Some(min), None).await.unwrap(), third);
        assert_eq!(
            (log.start(), bases(&log)),
            (Offset(third), before[2..].to_vec())
        );
        expect_numbers(&log, third..60, LEN).await;

        // The frontier is not below the start, and a restart brings no deleted record back.
        assert!(log.frontier() >= log.start());
        drop(log);
        let (log, report) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert_eq!(
            (log.start(), report.damage.len()),
            (Offset(third), 0),
            "{report:?}"
        );
        expect_numbers(&log, third..60, LEN).await;

        // The active segment is deleted too once all of it has expired; offsets continue.
        log.stamp(WallMs(1_500_000));
        let gone = log.retain(Some(WallMs(2_000_000)), None).await.unwrap();
        assert_eq!((gone, bases(&log)), (60 - third, vec![]));
        assert_eq!(
            log.append(records(60, 1, LEN), None).await.unwrap().base,
            Offset(60)
        );

        log.close().await.unwrap();
        let (log, _) = Log::open(&root, copy(1), &small()).await.unwrap();
        expect_numbers(&log, 60..61, LEN).await;
    });
}

#[test]
fn times_of_producers_count_for_nothing_and_older_lists_go_by_their_files() {
    run("retain-stored", |root| async move {
        let log = Log::create(&root, copy(1), &small()).await.unwrap();
        for n in 0..60 {
            log.append(records(n, 1, LEN), None).await.unwrap();
        }
        assert_eq!(
            log.retain(Some(WallMs(u64::MAX)), None).await.unwrap(),
            0,
            "never stamped"
        );
        log.stamp(WallMs(5_000_000));
        log.close().await.unwrap();
        let (log, _) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert_eq!(log.retain(Some(WallMs(5_000_000)), None).await.unwrap(), 0);
        assert_eq!(log.expiring(Some(WallMs(5_000_001)), None).unread, 60);

        // Zeros, as release 0.1.0 leaves them.
        log.stamp(WallMs(0));
        let second = bases(&log)[1];
        let first = segment_files(log.dir()).remove(0);
        log.close().await.unwrap();
        let file = std::fs::File::open(first).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(4_000))
            .unwrap();
        let (log, _) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert_eq!(
            log.retain(Some(WallMs(5_000_000)), None).await.unwrap(),
            second
        );
        expect_numbers(&log, second..60, LEN).await;
    });
}

#[test]
fn unfinished_records_stay_until_newer_ones_fill_the_limit_and_little_more_is_kept() {
    run("retain-unfinished", |root| async move {
        let limit = 1 << 20;
        let options = Options {
            segment_bytes: 64 << 20,
            ..options()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();
        log.append(records(0, 30, 50_000), None).await.unwrap();
        log.set_frontier(Offset(29));
        log.seal_below(log.hwm()).await;
        log.set_size_limit(Some(SizeLimit(limit)));
        for n in 30..130 {
            log.retain(None, Some(limit)).await.unwrap();
            let bytes = log.stats().bytes;
            assert!(bytes >= limit && (log.start().0 == 0 || bytes < limit + limit / 8));
            log.append(records(n, 1, 30_000), None).await.unwrap();
        }
        assert!(log.start().0 > 60);
    });
}

#[test]
fn a_cut_keeps_the_records_that_fill_the_limit_and_the_log_reopens_inside_its_segment() {
    run("retain-cut", |root| async move {
        let options = Options {
            segment_bytes: 64 << 20,
            ..options()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();
        log.append(records(0, 1_000, 1_000), None).await.unwrap();

        let pin = log.pin(Offset(999));
        assert_eq!(log.cut_to_limit(SizeLimit(1)).await.unwrap(), None);
        drop(pin);

        for limit in [600_000, 200_000] {
            log.cut_to_limit(SizeLimit(limit)).await.unwrap().unwrap();
            assert!((limit..limit + 15_000).contains(&log.stats().bytes));
        }

        log.close().await.unwrap();
        assert!(narad_storage::offline::verify(&root).unwrap().is_clean());
        let (log, _) = Log::open(&root, copy(1), &options).await.unwrap();
        let start = log.start();
        expect_numbers(&log, start.0..1_000, 1_000).await;
        assert_eq!(log.records_from(start), 1_000 - start.0);
        assert_eq!(log.delete_before(log.hwm()).await.unwrap(), 1_000 - start.0);
    });
}

#[test]
fn the_size_limit_deletes_from_the_front_up_to_a_pin() {
    run("retain-size", |root| async move {
        let log = filled(&root, 60).await;
        let before = bases(&log);
        let max = 24 << 10;
        log.set_frontier(log.hwm());
        let pin = log.pin(Offset(before[1]));
        let higher = log.pin(Offset(before[3]));
        // Only segments below every pin are deleted, whatever the size of the log.
        assert_eq!(log.retain(None, Some(max)).await.unwrap(), before[1]);
        drop(higher);
        assert_eq!(log.retain(None, Some(max)).await.unwrap(), 0);
        drop(pin);
        assert!(log.retain(None, Some(max)).await.unwrap() > 0);
        assert!(log.stats().bytes <= max, "{:?}", log.stats());
        // No more than necessary was deleted: one more segment would exceed the limit.
        assert!(log.stats().bytes + (8 << 10) > max, "{:?}", log.stats());
        let start = log.start().0;
        expect_numbers(&log, start..60, LEN).await;
        assert!(bases(&log).iter().all(|base| *base >= start));
    });
}

#[test]
fn appends_do_not_wait_for_a_deletion() {
    run("retain-wait", |root| async move {
        let log = filled(&root, 600).await;
        let before = bases(&log).len();
        assert!(before > 50, "{before}");
        let mut retaining = pin!(log.retain(None, Some(0)));
        for n in 600..603 {
            match select(&mut retaining, pin!(log.append(records(n, 1, LEN), None))).await {
                Either::Left(_) => panic!("all was deleted before append {n} came to its end"),
                Either::Right((appended, _)) => {
                    appended.unwrap();
                }
            }
        }
        // The deletion had not finished when the appends were acked.
        let left = bases(&log).len();
        assert!(left > 1, "{left} of {before}");
        assert!(retaining.await.unwrap() > 0);
        assert!(bases(&log).len() <= 2, "{:?}", bases(&log));
    });
}

#[test]
fn a_consumer_at_the_tail_reads_no_disk() {
    run("tail", |root| async move {
        let log = filled(&root, 0).await;
        for n in 0..200 {
            log.append(records(n, 1, LEN), None).await.unwrap();
            let batch = log.read(Offset(n), 10, 1 << 20).await.unwrap();
            assert_eq!(batch.records.len(), 1);
        }
        assert_eq!(log.stats().reads, 0);
        // A consumer far behind the tail does read the disk, because the cache is bounded.
        let batch = log.read(Offset(0), 10, 1 << 20).await.unwrap();
        assert_eq!(batch.records.len(), 10);
        assert!(log.stats().reads > 0);
    });
}

/// The length of a large record.
const LARGE: usize = 1_000_000;

/// A log whose segments are large enough to be freed in several steps.
async fn large(root: &std::path::Path) -> Log {
    let options = Options {
        segment_bytes: 24 << 20,
        extent_bytes: 24 << 20,
        ..options()
    };
    let log = Log::create(root, copy(1), &options).await.unwrap();
    for n in 0..56 {
        log.append(records(n, 1, LARGE), None).await.unwrap();
    }
    log
}

/// The successive distinct lengths of the `wanted` files during `work`, sampled after each poll.
async fn lengths_while<T>(
    dir: &std::path::Path,
    wanted: impl Fn(&str) -> bool,
    work: impl Future<Output = T>,
) -> (Vec<u64>, T) {
    let mut lengths: Vec<u64> = Vec::new();
    let mut work = pin!(work);
    let done = poll_fn(|cx| {
        let polled = work.as_mut().poll(cx);
        let list = |dir: &std::path::Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
        for entry in list(dir).flat_map(|entry| list(&entry.path()).chain([entry])) {
            let len = entry.metadata().map_or(0, |meta| meta.len());
            if wanted(entry.file_name().to_str().unwrap()) && lengths.last() != Some(&len) {
                lengths.push(len);
            }
        }
        polled
    });
    let done = done.await;
    (lengths, done)
}

#[test]
fn a_large_segment_gives_its_space_back_in_steps_and_not_under_its_name() {
    run("retain-steps", |root| async move {
        let log = large(&root).await;
        assert_eq!(bases(&log).len(), 3);
        let max = 26 << 20;
        log.set_frontier(log.hwm());
        let tombstone = |name: &str| name.ends_with(".tmp");
        let (lengths, gone) =
            lengths_while(log.dir(), tombstone, log.retain(None, Some(max))).await;
        assert!(gone.unwrap() > 0);
        // Two segments shrink in sequence, each in several steps.
        let falls = lengths.windows(2).filter(|w| w[1] < w[0]).count();
        assert!(falls >= 4, "{lengths:?}");
        assert_eq!(
            std::fs::read_dir(log.dir()).unwrap().count(),
            3,
            "segment, meta, list"
        );
        let start = log.start().0;
        expect_numbers(&log, start..56, LARGE).await;
    });
}

#[test]
fn a_tombstone_left_by_a_crash_is_removed_and_is_no_damage() {
    run("retain-rest", |root| async move {
        let log = filled(&root, 60).await;
        let first = segment_files(log.dir()).remove(0);
        let third = bases(&log)[2];
        log.retain(Some(WallMs(1_000_000 + third + 1)), None)
            .await
            .unwrap();
        let tombstone = first.with_extension("gone.tmp");
        std::fs::write(&tombstone, [0x55; 100]).unwrap();
        drop(log);
        let (log, report) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert!(
            report.damage.is_empty() && !tombstone.exists(),
            "{report:?}"
        );
        expect_numbers(&log, third..60, LEN).await;
    });
}

#[test]
fn a_read_survives_the_deletion_of_its_segment() {
    run("retain-reader", |root| async move {
        let log = large(&root).await;
        let mut reading = pin!(log.read(Offset(0), 1, 1 << 20));
        // The read is in flight.
        assert!(futures::poll!(&mut reading).is_pending());
        let (read, retained) = futures::join!(reading, log.retain(None, Some(26 << 20)));
        assert!(retained.unwrap() > 0);
        let read = read.unwrap();
        assert!(
            read.records
                .iter()
                .all(|(at, stored)| stored.to_record() == record(at.0, LARGE)),
            "a record is whole or is not returned"
        );
    });
}

#[test]
fn a_deleted_copy_gives_its_space_back_in_steps() {
    run("delete-steps", |root| async move {
        let log = large(&root).await;
        let first = segment_files(log.dir()).remove(0);
        let name = first.file_name().unwrap().to_str().unwrap().to_owned();
        log.close().await.unwrap();
        let trash = root.join("deleting");
        let work = narad_storage::layout::delete_copy(&root, copy(1));
        let (lengths, done) = lengths_while(&trash, |file| file == name, work).await;
        done.unwrap();
        assert!(
            lengths.len() >= 3 && lengths.is_sorted_by(|a, b| a > b),
            "{lengths:?}"
        );
        assert_eq!(trash.read_dir().unwrap().count(), 0);
    });
}

#[test]
fn an_interrupted_deletion_ends_beside_a_new_one_of_the_same_copy() {
    run("delete-twice", |root| async move {
        let log = large(&root).await;
        log.clone().close().await.unwrap();
        let trash = root.join("deleting");
        copy_tree(log.dir(), &trash.join("t7-p3-e1"));

        let old = narad_storage::layout::finish_deletions(&root);
        let new = narad_storage::layout::delete_copy(&root, copy(1));
        futures::try_join!(old, new).unwrap();
        assert_eq!(trash.read_dir().unwrap().count(), 0);
    });
}

#[test]
fn a_scrub_says_and_writes_nothing_about_a_log_that_was_closed() {
    run("ret-scrub-closed", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        for n in 0..300 {
            log.append(records(n, 1, 900), None).await.unwrap();
        }

        // At this rate the scrub takes a second or more.
        let reading = log.clone();
        let scrub =
            tasks::spawn(async move { reading.scrub(&reading.sealed_segments(), 128 << 10).await });
        glommio::timer::sleep(Duration::from_millis(5)).await;
        log.close().await.unwrap();

        // Truncate the files, as the removal of a copy does.
        let place = narad_storage::layout::partition_dir(&root, copy(1));
        let list = std::fs::read(place.join("segments.list")).unwrap();
        for file in segment_files(&place) {
            let file = std::fs::OpenOptions::new().write(true).open(file);
            file.unwrap().set_len(0).unwrap();
        }

        let outcome = scrub.await;
        assert!(
            matches!(outcome, Err(StorageError::Closed { .. })),
            "{outcome:?}"
        );
        assert_eq!(std::fs::read(place.join("segments.list")).unwrap(), list);
    });
}

#[test]
fn a_closed_log_deletes_nothing() {
    run("ret-closed", |root| async move {
        let log = filled(&root, 60).await;

        // The close waits for a running retention; a later retention finds the log closed.
        let first = log.clone();
        let first = tasks::spawn(async move { first.retain(None, Some(16 << 10)).await });
        let late = log.clone();
        let old = log.clone();
        let closed = tasks::spawn(async move { log.close().await });
        glommio::timer::sleep(Duration::ZERO).await;
        let late = tasks::spawn(async move { late.retain(None, Some(0)).await });
        closed.await.unwrap();

        let place = narad_storage::layout::partition_dir(&root, copy(1));
        let files = segment_files(&place).len();
        let list = std::fs::read(place.join("segments.list")).unwrap();
        let (again, _) = Log::open(&root, copy(1), &small()).await.unwrap();
        let start = again.start();

        // Only the reopened log may write the files.
        let meta = std::fs::read(place.join("meta")).unwrap();
        let outcome = old.persist_meta().await;
        assert!(
            matches!(outcome, Err(StorageError::Closed { .. })),
            "{outcome:?}"
        );
        assert_eq!(std::fs::read(place.join("meta")).unwrap(), meta);

        let outcome = late.await;
        assert!(
            matches!(outcome, Err(StorageError::Closed { .. })),
            "{outcome:?}"
        );

        // The first retention either finished before the close or was refused; its result must
        // match the disk.
        match first.await {
            Ok(gone) => assert_eq!(gone, start.0),
            Err(error) => assert!(matches!(error, StorageError::Closed { .. }), "{error}"),
        }

        assert_eq!(segment_files(&place).len(), files);
        assert_eq!(std::fs::read(place.join("segments.list")).unwrap(), list);
        expect_numbers(&again, start.0..60, LEN).await;
    });
}
