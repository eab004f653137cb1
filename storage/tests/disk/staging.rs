//! The target side of a move: staging a live log, resuming, finishing, installing, rolling back.

mod damage;
mod hidden_records;
mod visiting;
mod write_gate;

use crate::common::*;
use narad_core::ids::{HandoffId, MoveId, Offset, Origin, WalId, WalSeq};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_storage::layout;
use narad_storage::{
    Log, StageBuf, StageError, Staging, StorageError, installed_manifest, roll_back_install,
};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(crate) const MOVE: MoveId = MoveId(40);

pub(crate) fn mark() -> InstallMark {
    InstallMark {
        move_id: MOVE,
        handoff_id: Some(HandoffId(41)),
    }
}

fn bytes_of(log: &Log, id: SegmentId, from: u64, to: u64) -> Vec<u8> {
    let file = std::fs::File::open(log.segment_path(id).unwrap()).unwrap();
    let mut bytes = vec![0; (to - from) as usize];
    file.read_exact_at(&mut bytes, from).unwrap();
    bytes
}

fn staged_len(staging: &Staging, id: SegmentId) -> u64 {
    let found = staging.progress().into_iter().find(|s| s.id == id);
    found.map_or(0, |s| s.durable_len)
}

/// Copies the manifest's unstaged bytes in chunks of `chunk` bytes.
pub(crate) async fn pass(log: &Log, staging: &mut Staging, manifest: &Manifest, chunk: usize) {
    for s in &manifest.segments {
        let mut at = staged_len(staging, s.id);
        while at < s.durable_len {
            let to = (at + chunk as u64).min(s.durable_len);
            let bytes = bytes_of(log, s.id, at, to);
            staging
                .write(s.id, at, StageBuf::copy_of(&bytes))
                .await
                .unwrap();
            at = to;
        }
    }
}

pub(crate) async fn source(root: &Path, count: u64) -> Log {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    for n in 0..count {
        let origin = n.is_multiple_of(5).then_some(Origin {
            wal: WalId(9),
            seq: WalSeq(n + 1),
        });
        log.append(records(n, 1, 400), origin).await.unwrap();
    }
    log
}

pub(crate) async fn open_staging(root: &Path) -> Staging {
    Staging::open_or_create(root, key(), MOVE, &options())
        .await
        .unwrap()
}

#[test]
fn a_live_log_is_copied_finished_installed_and_opened_as_it_was() {
    for chunk in [1 << 20, 4096, 700] {
        run("stage-live", move |root| async move {
            let a = root.join("a");
            let b = root.join("b");
            let log = source(&a, 500).await;
            log.set_frontier(Offset(77));
            let mut staging = open_staging(&b).await;
            for round in 0..4 {
                let manifest = log.manifest();
                log.append(records(500 + round * 20, 20, 400), None)
                    .await
                    .unwrap();
                pass(&log, &mut staging, &manifest, chunk).await;
                staging.sync().await.unwrap();
            }
            staging
                .prepare_install(copy(2), &b, &log.manifest())
                .await
                .unwrap();
            log.wait_idle().await;
            let capture = log.manifest();
            pass(&log, &mut staging, &capture, chunk).await;
            install(&mut staging, &b, 2, &capture).await;
            staging.finish(&capture, mark(), copy(2)).await.unwrap();

            let found = layout::scan(&b).await.unwrap();
            assert_eq!(found.copies.len(), 1);
            assert_eq!(found.copies[0].install, Some(mark()));
            let (new, report) = Log::open(&b, copy(2), &options()).await.unwrap();
            assert_eq!(
                (report.scanned_segments, report.bytes_read),
                (0, 0),
                "{report:?}"
            );
            assert_eq!((new.hwm(), new.frontier()), (Offset(580), Offset(77)));
            assert_eq!(new.mark(WalId(9)), WalSeq(496));
            let theirs: Vec<_> = capture
                .segments
                .iter()
                .map(|s| (s.id, s.durable_len, s.digest, s.end))
                .collect();
            let ours: Vec<_> = new
                .manifest()
                .segments
                .iter()
                .map(|s| (s.id, s.durable_len, s.digest, s.end))
                .collect();
            assert_eq!(ours, theirs);
            expect_numbers(&new, 0..580, 400).await;
            new.clear_install_mark().await.unwrap();
            new.append(records(580, 10, 400), None).await.unwrap();
            expect_numbers(&new, 0..590, 400).await;
            let epochs: Vec<_> = new
                .manifest()
                .segments
                .iter()
                .map(|s| s.id.epoch.0)
                .collect();
            assert_eq!((epochs[0], epochs[epochs.len() - 1]), (1, 2));
            new.close().await.unwrap();
            let (new, report) = Log::open(&b, copy(2), &options()).await.unwrap();
            assert_eq!(report.damage, []);
            assert_eq!(new.install_mark(), None);
            expect_numbers(&new, 0..590, 400).await;
        });
    }
}

#[test]
fn staging_resumes_where_it_was_saved_and_drops_the_rest() {
    run("stage-resume", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 400).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        let half = Manifest {
            segments: manifest.segments[..2].to_vec(),
            ..manifest.clone()
        };

        pass(&log, &mut staging, &half, 10_000).await;
        staging.sync().await.unwrap();
        let saved = staging.progress();
        pass(&log, &mut staging, &manifest, 10_000).await;
        // Waiting for the writes in flight makes nothing durable.
        staging.wait_idle().await;
        drop(staging);

        let mut staging = open_staging(&b).await;
        assert_eq!(staging.progress(), saved);

        // A position inside a frame is no resume point.
        let next = manifest.segments[2];
        let bytes = bytes_of(&log, next.id, 0, 5000);
        staging
            .write(next.id, 0, StageBuf::copy_of(&bytes))
            .await
            .unwrap();
        staging.sync().await.unwrap();
        drop(staging);

        let mut staging = open_staging(&b).await;
        let resumed = staging.progress()[2];
        assert!(
            resumed.durable_len > 0 && resumed.durable_len <= 5000,
            "{resumed:?}"
        );
        let digest = log
            .digest_prefix(next.id, resumed.durable_len)
            .await
            .unwrap();
        assert_eq!(digest, Some(resumed.digest));

        pass(&log, &mut staging, &manifest, 10_000).await;
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        expect_numbers(&new, 0..400, 400).await;
    });
}

#[test]
fn no_staging_or_install_beside_a_real_copy() {
    run("stage-r1", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 10).await;
        let refused = Staging::open_or_create(&a, key(), MOVE, &options()).await;
        assert!(matches!(refused, Err(StageError::RealCopyExists { copy: c }) if c == copy(1)));
        let mut staging = open_staging(&b).await;
        let manifest = log.manifest();
        pass(&log, &mut staging, &manifest, 4096).await;
        staging
            .prepare_install(copy(2), &b, &manifest)
            .await
            .unwrap();
        Log::create(&b, copy(1), &options()).await.unwrap();
        let refused = staging.install(&b, copy(2)).await;
        assert!(
            matches!(refused, Err(StageError::RealCopyExists { .. })),
            "{refused:?}"
        );
    });
}

#[test]
fn an_install_is_rolled_back_into_staging_with_everything_it_holds() {
    run("stage-rollback", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 150).await;
        let mut staging = open_staging(&b).await;
        let manifest = log.manifest();
        pass(&log, &mut staging, &manifest, 4096).await;
        let staged = staging.progress();
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();

        // The copy holds the source's report, for a target that has restarted.
        let source_report = installed_manifest(&b, copy(2), MOVE).await.unwrap();
        let segments = vec![];
        assert_eq!(
            source_report,
            Some(Manifest {
                segments,
                ..manifest
            })
        );
        let other = installed_manifest(&b, copy(2), MoveId(39)).await.unwrap();
        assert_eq!(other, None);

        let refused = roll_back_install(&b, copy(2), MoveId(39)).await;
        assert!(matches!(refused, Err(StorageError::Damaged { .. })));
        roll_back_install(&b, copy(2), MOVE).await.unwrap();
        roll_back_install(&b, copy(2), MOVE).await.unwrap();
        assert_eq!(layout::scan(&b).await.unwrap().copies, []);
        let mut staging = open_staging(&b).await;
        assert_eq!(staging.progress(), staged);

        // The source went on meanwhile; another move takes the bytes over.
        drop(staging);
        log.append(records(150, 10, 400), None).await.unwrap();
        staging = Staging::open_or_adopt(&b, key(), MoveId(50), &options())
            .await
            .unwrap();
        assert_eq!(staging.progress(), staged);

        let manifest = log.manifest();
        pass(&log, &mut staging, &manifest, 4096).await;
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        expect_numbers(&new, 0..160, 400).await;
    });
}

#[test]
fn an_empty_partition_and_a_trimmed_one_move_too() {
    run("stage-empty", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let c = root.join("c");
        let log = Log::create(&a, copy(1), &options()).await.unwrap();
        let mut staging = open_staging(&b).await;
        install(&mut staging, &b, 2, &log.manifest()).await;
        staging
            .finish(&log.manifest(), mark(), copy(2))
            .await
            .unwrap();
        let (log, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        assert_eq!((log.hwm(), log.start()), (Offset(0), Offset(0)));

        for n in 0..400 {
            log.append(records(n, 1, 400), None).await.unwrap();
        }
        let mut staging = open_staging(&c).await;
        pass(&log, &mut staging, &log.manifest(), 4096).await;

        assert!(log.retain(None, Some(100 << 10)).await.unwrap() > 0);
        let capture = log.manifest();
        let refused = staging.finish(&capture, mark(), copy(3)).await;
        assert!(matches!(refused, Err(StageError::Mismatch { .. })));

        let ids: Vec<_> = capture.segments.iter().map(|s| s.id).collect();
        staging.keep(&ids).await.unwrap();
        install(&mut staging, &c, 3, &capture).await;
        staging.finish(&capture, mark(), copy(3)).await.unwrap();
        let (new, _) = Log::open(&c, copy(3), &options()).await.unwrap();
        assert_eq!(new.start(), log.start());
        expect_numbers(&new, new.start().0..400, 400).await;
    });
}

#[test]
fn staging_is_cut_reset_and_set_aside() {
    run("stage-cut", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 200).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        pass(&log, &mut staging, &manifest, 4096).await;

        let cut = SegmentState {
            durable_len: 20 * 1024,
            ..manifest.segments[0]
        };
        staging.truncate_to(&[cut]).await.unwrap();
        let left = staging.progress();
        assert_eq!(left.len(), 1);
        let len = left[0].durable_len;
        assert_eq!(
            log.digest_prefix(cut.id, len).await.unwrap(),
            Some(left[0].digest)
        );

        pass(&log, &mut staging, &manifest, 4096).await;
        assert_eq!(staging.progress().len(), manifest.segments.len());

        staging.reset().await.unwrap();
        assert_eq!(staging.progress(), []);
        pass(&log, &mut staging, &manifest, 4096).await;
        staging.sync().await.unwrap();

        let aside = staging.set_aside(&b).await.unwrap();
        assert_eq!(segment_files(&aside).len(), manifest.segments.len());
        assert_eq!(open_staging(&b).await.progress(), []);
        assert_eq!(layout::scan(&b).await.unwrap().asides, [aside]);

        layout::delete_asides(&b, key()).await.unwrap();
        assert_eq!(layout::scan(&b).await.unwrap().asides.len(), 0);
    });
}
