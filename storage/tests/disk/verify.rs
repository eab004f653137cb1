//! `narad verify` tells what a crash leaves from damage at the same place.

use crate::common::power::{Event, Recorder, everything, image, seeded_rng, store};
use crate::common::*;
use narad_core::ids::{MoveId, Offset, PartitionIndex, TopicId, WalSeq};
use narad_storage::{Log, Options, StageBuf, Staging, Wal, WalEntry, WalOptions, fault, offline};
use std::fs;
use std::path::{Path, PathBuf};

const RECORD_BYTES: usize = 900;

fn small() -> Options {
    Options {
        segment_bytes: 8 << 10,
        extent_bytes: 8 << 10,
        ..options()
    }
}

fn small_wal() -> WalOptions {
    WalOptions {
        log: small(),
        ..WalOptions::default()
    }
}

fn problems(dir: &Path) -> Vec<String> {
    let logs = offline::verify(dir).unwrap().logs;
    assert_eq!(logs.len(), 1, "{logs:?}");
    logs.into_iter().flat_map(|log| log.problems).collect()
}

async fn log_of(root: &Path, segment_count: usize) -> Log {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    while log.stats().segments < segment_count {
        let next = records(log.end().0, 1, RECORD_BYTES);
        log.append(next, None).await.unwrap();
    }
    log
}

async fn wal_of(dir: &Path, segment_count: usize) -> Wal {
    let (wal, _) = Wal::open(dir, &small_wal()).await.unwrap();
    while wal.stats().segments < segment_count {
        let entry = WalEntry {
            topic: TopicId(1),
            partition: PartitionIndex(0),
            pinned: false,
            record: record(0, RECORD_BYTES),
        };
        wal.append(vec![entry]).await.unwrap();
    }
    wal
}

fn position_of_last(file: &Path, magic: &[u8]) -> u64 {
    let bytes = fs::read(file).unwrap();
    let mut windows = bytes.windows(magic.len());
    windows.rposition(|found| found == magic).unwrap() as u64
}

/// Stores, and so verifies, what a crash and a few power cuts leave after each of the `events`.
async fn at_every_cut(events: &[Event], live: &Path, check: impl AsyncFn(&Path)) {
    let mut rng = seeded_rng(0x7e21_f1ed);
    for cut in 0..=events.len() {
        let at = live.with_file_name(format!("cut-{cut}"));
        let mut images = vec![everything(&events[..cut])];
        images.extend((0..3).map(|_| image(&events[..cut], &mut rng)));

        for files in images {
            fs::create_dir_all(&at).unwrap();
            store(&files, live, &at);
            check(&at).await;
            fs::remove_dir_all(&at).unwrap();
        }
    }
}

#[test]
fn a_footer_that_the_list_does_not_know_is_no_damage_but_a_lost_last_frame_is() {
    run("verify-footer", |root| async move {
        let log = log_of(&root, 2).await;
        let wal = wal_of(&root.join("wal"), 2).await;
        let dirs: [PathBuf; 2] = [log.dir().into(), wal.dir()];
        log.close().await.unwrap();
        wal.close().await.unwrap();

        for dir in dirs {
            let sealed = &segment_files(&dir)[0];
            fs::remove_file(dir.join("segments.list")).unwrap();
            assert_eq!(problems(&dir), [""; 0]);

            patch(sealed, position_of_last(sealed, b"NARADFTR"), b"torn");
            assert_eq!(problems(&dir), [""; 0]);

            patch(sealed, position_of_last(sealed, b"NRF1"), b"lost");
            assert!(problems(&dir)[0].contains("are damaged"), "{dir:?}");
        }
    });
}

#[test]
fn a_header_that_never_reached_the_disk_is_no_damage_but_a_wrong_one_is() {
    run("verify-header", |root| async move {
        let log = log_of(&root, 1).await;
        let file = &segment_files(log.dir())[0];
        log.abandon().await;

        patch(file, 0, &[0; 512]);
        assert_eq!(problems(&root), [""; 0]);
        let (log, _) = Log::open(&root, copy(1), &small()).await.unwrap();
        expect_numbers(&log, 0..1, RECORD_BYTES).await;
        log.close().await.unwrap();
        assert_eq!(problems(&root), [""; 0]);

        patch(file, 0, b"decayed");
        assert!(problems(&root)[0].contains("damaged header"));
    });
}

#[test]
fn no_cut_during_retention_looks_like_damage() {
    run("verify-retention", |root| async move {
        let live = root.join("live");
        let recorder = Recorder::start(&live);
        let log = log_of(&live, 5).await;
        let last_base = Offset(log.end().0 - 1);
        assert_eq!(log.delete_before(last_base).await.unwrap(), last_base.0);
        log.close().await.unwrap();
        fault::clear();

        at_every_cut(&recorder.events.take(), &live, async |_| {}).await;
    });
}

#[test]
fn no_cut_while_a_wal_deletes_its_segments_from_the_back_looks_like_damage() {
    run("verify-wal-deletion", |root| async move {
        let live = root.join("live");
        let recorder = Recorder::start(&live);
        let wal = wal_of(&live, 3).await;

        // The last segment becomes large enough to be deleted.
        let entries = wal.read(WalSeq(0), 3, 1 << 20).await.unwrap();
        let entries = entries.into_iter().map(|(_, entry)| entry);
        wal.append(entries.collect()).await.unwrap();
        for seq in (1..wal.end().0).rev() {
            wal.done(&[WalSeq(seq)]);
            wal.checkpoint().await.unwrap();
        }
        wal.close().await.unwrap();
        fault::clear();
        assert_eq!(segment_files(&live), [""; 0].map(PathBuf::from));

        at_every_cut(&recorder.events.take(), &live, async |at| {
            let (wal, found) = Wal::open(at, &small_wal()).await.unwrap();
            assert_eq!(found.report.damage, [], "{at:?}");
            assert_eq!(found.pending.lost, 0, "{at:?}");
            wal.close().await.unwrap();
            assert!(offline::verify(at).unwrap().is_clean(), "{at:?}");
        })
        .await;
    });
}

#[test]
fn only_the_saved_progress_of_a_copy_can_be_damaged() {
    const SAVED_BYTES: u64 = 512 + 2 * 1_024;
    run("verify-staging", |root| async move {
        let log = log_of(&root.join("source"), 2).await;
        let segment = log.manifest().segments[0];
        let bytes = fs::read(log.segment_path(segment.id).unwrap()).unwrap();
        let (saved, rest) = bytes[..segment.durable_len as usize].split_at(SAVED_BYTES as usize);

        let target = root.join("target");
        let staging = Staging::open_or_create(&target, key(), MoveId(9), &small()).await;
        let mut staging = staging.unwrap();
        let saved = StageBuf::copy_of(saved);
        staging.write(segment.id, 0, saved).await.unwrap();
        staging.sync().await.unwrap();

        // Of the later writes, the first is lost.
        let file = &segment_files(&target.join("staging/t7-p3-m9"))[0];
        patch(file, SAVED_BYTES + 1_024, &rest[1_024..]);
        assert_eq!(problems(&target), [""; 0]);

        patch(file, 700, b"decayed");
        assert!(problems(&target)[0].contains("are damaged"));
    });
}
