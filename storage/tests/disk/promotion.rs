//! A copy whose source is gone: it keeps every whole frame, and verifies on either sector size.

use crate::common::*;
use crate::staging::{MOVE, open_staging, pass};
use narad_core::ids::{Offset, Origin, WalId, WalSeq};
use narad_core::manifest::{InstallMark, Manifest, SegmentState};
use narad_storage::{Log, Options, Staging, fault, installed_manifest, offline, roll_back_install};
use std::path::Path;

const RECORD_BYTES: usize = 1_100;
const FRAMES_PER_GROUP: u64 = 6;
const GROUPS: u64 = 4;
const WAL: WalId = WalId(9);

fn small() -> Options {
    Options {
        segment_bytes: 24 << 10,
        ..options()
    }
}

/// A log of several segments, whose groups have several frames. Record `n` has the sequence `n +
/// 1`.
async fn source(root: &Path) -> Log {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    for group in 0..GROUPS {
        let submit = |frame| {
            let n = group * FRAMES_PER_GROUP + frame;
            let seq = WalSeq(n + 1);
            let origin = Origin { wal: WAL, seq };
            log.submit(records(n, 1, RECORD_BYTES), Some(origin))
        };
        let appends: Vec<_> = (0..FRAMES_PER_GROUP).map(submit).collect();
        for append in appends {
            append.unwrap().durable().await.unwrap();
        }
    }
    assert_eq!(log.stats().syncs, GROUPS);
    assert!(log.manifest().segments.len() > 1);
    log
}

/// Promotes all whole frames, as if a stream had named their end.
async fn promote(staging: &mut Staging, root: &Path) -> Offset {
    let mut capture = Manifest {
        segments: staging.progress(),
        ..Manifest::default()
    };
    capture.hwm = capture.end();
    let mark = InstallMark {
        move_id: MOVE,
        handoff_id: None,
    };

    install(staging, root, 2, &Manifest::default()).await;
    staging.finish(&capture, mark, copy(2)).await.unwrap();
    capture.hwm
}

/// Runs `check` on stagings that end all over the log, and at its very end.
async fn at_every_cut(root: &Path, check: impl AsyncFn(&Log, Staging, &Path)) {
    for sector_bytes in [512, 4_096] {
        fault::set_sector(sector_bytes);
        let root = root.join(sector_bytes.to_string());
        let log = source(&root.join("source")).await;
        let whole = log.manifest();

        for bytes in (512..=whole.total_bytes()).rev().step_by(5 * 512) {
            let at = root.join(bytes.to_string());
            let mut staging = open_staging(&at).await;
            pass(&log, &mut staging, &cut_to_bytes(&whole, bytes), 4_096).await;
            check(&log, staging, &at).await;
        }
    }
}

fn bytes_of(segment: &SegmentState) -> (u64, u32) {
    (segment.durable_len, segment.digest)
}

#[test]
fn a_promoted_copy_verifies_and_its_whole_segments_equal_the_sources() {
    run("promoted-verifies", |root| async move {
        at_every_cut(&root, async |log, mut staging, at| {
            let staged = staging.progress();
            let hwm = promote(&mut staging, at).await;
            let verified = offline::verify(at).unwrap();
            assert!(verified.is_clean(), "{at:?}: {verified:?}");

            let (promoted, found) = Log::open(at, copy(2), &small()).await.unwrap();
            assert_eq!((found.damage.len(), found.cut), (0, None), "{at:?}");
            assert_eq!(
                promoted
                    .scrub(&promoted.sealed_segments(), u64::MAX)
                    .await
                    .unwrap()
                    .changed,
                []
            );
            expect_numbers(&promoted, 0..hwm.0, RECORD_BYTES).await;
            assert_eq!(promoted.mark(WAL), WalSeq(hwm.0));

            let segments = promoted.manifest().segments;
            for (index, source) in log.manifest().segments.iter().enumerate() {
                if staged.get(index).map(bytes_of) == Some(bytes_of(source)) {
                    assert_eq!(bytes_of(&segments[index]), bytes_of(source), "{at:?}");
                }
            }
        })
        .await;
    });
}

#[test]
fn a_rollback_keeps_the_synced_bytes_of_a_group_that_is_not_whole() {
    run("rollback-in-group", |root| async move {
        at_every_cut(&root, async |log, mut staging, at| {
            let staged = staging.progress();
            install(&mut staging, at, 2, &Manifest::default()).await;
            drop(staging);
            roll_back_install(at, copy(2), MOVE).await.unwrap();

            let mut staging = open_staging(at).await;
            assert_eq!(staging.progress(), staged, "{at:?}");

            pass(log, &mut staging, &log.manifest(), 4_096).await;
            assert_eq!(promote(&mut staging, at).await, log.hwm());
            assert!(offline::verify(at).unwrap().is_clean(), "{at:?}");
        })
        .await;
    });
}

#[test]
fn a_promotion_that_is_rolled_back_leaves_a_prefix_of_its_source_and_no_report() {
    run("promotion-rolled-back", |root| async move {
        at_every_cut(&root, async |log, mut staging, at| {
            promote(&mut staging, at).await;
            drop(staging);
            assert_eq!(installed_manifest(at, copy(2), MOVE).await.unwrap(), None);
            roll_back_install(at, copy(2), MOVE).await.unwrap();

            for staged in open_staging(at).await.progress() {
                let digest = log.digest_prefix(staged.id, staged.durable_len).await;
                assert_eq!(digest.unwrap(), Some(staged.digest), "{at:?}");
            }
        })
        .await;
    });
}
