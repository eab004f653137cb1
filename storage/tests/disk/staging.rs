//! The target side of a move: staging a live log, resuming, finishing, installing, rolling back.

use crate::common::*;
use futures::future::{Either, select};
use narad_core::ids::{HandoffId, MoveId, Offset, Origin, WalId, WalSeq};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::layout;
use narad_storage::{
    Log, StageBuf, StageError, Staging, StorageError, WriteGate, WritePriority, installed_manifest,
    roll_back_install,
};
use std::cell::Cell;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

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
fn a_copy_that_differs_is_never_finished() {
    run("stage-differs", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 200).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        pass(&log, &mut staging, &manifest, 1 << 20).await;

        for index in 0..manifest.segments.len() {
            let mut captures = [(); 4].map(|()| manifest.clone());
            captures[0].segments[index].digest ^= 1;
            captures[1].segments[index].durable_len += 512;
            let mut unknown = captures[2].segments.remove(index);
            unknown.id.epoch.0 += 1;
            captures[3].segments.insert(index + 1, unknown);

            for capture in captures {
                let refused = staging.finish(&capture, mark(), copy(2)).await;
                assert!(
                    matches!(refused, Err(StageError::Mismatch { .. })),
                    "{refused:?}"
                );
            }
        }

        let mut higher = manifest.clone();
        higher.hwm = Offset(201);
        let refused = staging.finish(&higher, mark(), copy(2)).await;
        assert!(
            matches!(refused, Err(StageError::Short { .. })),
            "{refused:?}"
        );

        let refused = staging.install(&b, copy(2)).await;
        assert!(
            matches!(refused, Err(StageError::OutOfOrder { .. })),
            "{refused:?}"
        );
        assert_eq!(layout::scan(&b).await.unwrap().copies, []);
    });
}

#[test]
fn bytes_changed_on_the_wire_are_refused_and_the_segment_goes_on() {
    run("stage-wire", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 100).await;
        let manifest = log.manifest();
        let s = manifest.segments[0];
        let mut staging = open_staging(&b).await;

        let good = bytes_of(&log, s.id, 0, 8192);
        staging
            .write(s.id, 0, StageBuf::copy_of(&good))
            .await
            .unwrap();

        let mut bad = bytes_of(&log, s.id, 8192, 16384);
        bad[3000] ^= 4;
        let refused = staging.write(s.id, 8192, StageBuf::copy_of(&bad)).await;
        assert!(
            matches!(refused, Err(StageError::BadBytes { .. })),
            "{refused:?}"
        );
        let at = staged_len(&staging, s.id);
        assert!(at <= 8192 && at > 0);

        let refused = staging
            .write(s.id, at + 512, StageBuf::copy_of(&good))
            .await;
        assert!(matches!(refused, Err(StageError::NotContiguous { .. })));

        pass(&log, &mut staging, &manifest, 8192).await;
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        expect_numbers(&new, 0..100, 400).await;
    });
}

#[test]
fn damage_that_the_source_has_moves_as_it_is() {
    run("stage-damage", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 120).await;
        let first = log.manifest().segments[0];
        let path = log.segment_path(first.id).unwrap();
        log.close().await.unwrap();
        patch(&path, 9000, &[0xee; 40]);

        // Without the list the segment is read again, as a scrub would, and has a new digest.
        std::fs::remove_file(path.with_file_name("segments.list")).unwrap();
        let (log, report) = Log::open(&a, copy(1), &options()).await.unwrap();
        assert_eq!(report.damage.len(), 1, "{report:?}");
        let (want, skipped) = read_all(&log).await;
        assert_eq!(skipped, 1);

        let manifest = log.manifest();
        let mut staging = open_staging(&b).await;
        let s = manifest.segments[0];

        // Undeclared damage is refused every time, because the network may repeat a corruption.
        for _ in 0..3 {
            let at = staging
                .progress()
                .first()
                .map_or(0, |staged| staged.durable_len);
            let rest = bytes_of(&log, s.id, at, s.durable_len);
            let refused = staging.write(s.id, at, StageBuf::copy_of(&rest)).await;
            assert!(
                matches!(refused, Err(StageError::BadBytes { .. })),
                "{refused:?}"
            );
        }

        declare(&log, &mut staging, s.id).await;
        pass(&log, &mut staging, &manifest, 1 << 20).await;
        assert_eq!(staging.damaged_records(), 1);
        install(&mut staging, &b, 2, &manifest).await;
        staging.finish(&manifest, mark(), copy(2)).await.unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        assert_eq!(read_all(&new).await, (want, 1));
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
fn hidden_records_stay_hidden_until_an_append_passes_them_also_after_a_second_move() {
    run("stage-hidden", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let c = root.join("c");
        let log = source(&a, 60).await;
        let mut staging = open_staging(&b).await;
        let manifest = log.manifest();
        pass(&log, &mut staging, &manifest, 4096).await;

        // A promotion: the source's last reported high-watermark was 50.
        let origin = |seq| Origin {
            wal: WalId(9),
            seq: WalSeq(seq),
        };
        assert_eq!(manifest.marks, [origin(56)]);
        let capture = Manifest {
            hwm: Offset(50),
            frontier: Offset(20),
            marks: vec![origin(46)],
            ..manifest
        };
        let promoted = InstallMark {
            move_id: MOVE,
            handoff_id: None,
        };
        install(&mut staging, &b, 2, &capture).await;
        staging.finish(&capture, promoted, copy(2)).await.unwrap();

        for _ in 0..2 {
            let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
            assert_eq!(
                (new.hwm(), new.end(), new.frontier()),
                (Offset(50), Offset(60), Offset(20))
            );
            expect_numbers(&new, 0..50, 400).await;
            // Hidden records are dispatched again and must not count as duplicates.
            assert_eq!(new.mark(WalId(9)), WalSeq(46));
            new.close().await.unwrap();
        }

        // A second move while the records are still hidden.
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        let manifest = new.manifest();
        assert_eq!(manifest.fence, Some((Offset(50), Offset(60))));
        let mut staging = open_staging(&c).await;
        pass(&new, &mut staging, &manifest, 4096).await;
        install(&mut staging, &c, 3, &manifest).await;
        staging.finish(&manifest, mark(), copy(3)).await.unwrap();

        let (third, _) = Log::open(&c, copy(3), &options()).await.unwrap();
        assert_eq!((third.hwm(), third.end()), (Offset(50), Offset(60)));
        third.append(records(60, 1, 400), None).await.unwrap();
        assert_eq!((third.hwm(), third.fence()), (Offset(61), None));
        expect_numbers(&third, 0..61, 400).await;

        let crash = root.join("crash");
        copy_tree(&c.join("partitions"), &crash.join("partitions"));
        let (third, _) = Log::open(&crash, copy(3), &options()).await.unwrap();
        assert_eq!(third.hwm(), Offset(61));
    });
}

#[test]
fn a_promotion_drops_the_frame_inside_which_the_followed_bytes_stop() {
    run("stage-followed", |root| async move {
        const LEN: usize = 9_000;
        let small = narad_storage::Options {
            segment_bytes: 40 << 10,
            ..options()
        };
        let log = Log::create(&root.join("source"), copy(1), &small)
            .await
            .unwrap();
        log.append(records(0, 1, LEN), None).await.unwrap();
        let report = log.manifest();
        for n in 1..7 {
            log.append(records(n, 1, LEN), None).await.unwrap();
        }
        let whole = log.manifest();
        assert!(whole.segments.len() > 1);

        for bytes in (report.total_bytes()..whole.total_bytes()).step_by(2_560) {
            let at = root.join(bytes.to_string());
            let mut staging = open_staging(&at).await;
            pass(&log, &mut staging, &cut_to_bytes(&whole, bytes), 4096).await;
            let capture = Manifest {
                segments: staging.progress(),
                ..report.clone()
            };

            let end = capture.end();
            let promoted = InstallMark {
                handoff_id: None,
                ..mark()
            };
            install(&mut staging, &at, 2, &report).await;
            staging.finish(&capture, promoted, copy(2)).await.unwrap();

            let verified = narad_storage::offline::verify(&at).unwrap();
            assert!(verified.is_clean(), "{bytes}: {verified:?}");
            let (new, found) = Log::open(&at, copy(2), &small).await.unwrap();
            assert_eq!(
                (new.hwm(), new.end(), &found.damage[..]),
                (Offset(1), end, &[][..]),
                "{bytes}"
            );

            new.append(records(end.0, 2, LEN), None).await.unwrap();
            new.close().await.unwrap();
            let (new, found) = Log::open(&at, copy(2), &small).await.unwrap();
            assert!(found.damage.is_empty(), "{bytes}: {found:?}");
            expect_numbers(&new, 0..end.0 + 2, LEN).await;

            // The promoted log moves on as it is.
            let next = at.join("next");
            let manifest = new.manifest();
            let mut staging = open_staging(&next).await;
            pass(&new, &mut staging, &manifest, 4096).await;
            install(&mut staging, &next, 3, &manifest).await;
            staging.finish(&manifest, mark(), copy(3)).await.unwrap();
        }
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

/// Counts flushes of the disk below a directory.
struct Flushes(PathBuf, Rc<Cell<u64>>);

impl Probe for Flushes {
    fn after(&mut self, op: &Op<'_>) {
        let counts = matches!(op, Op::Sync { path } if *path == self.0);
        self.1.set(self.1.get() + u64::from(counts));
    }
}

/// Holds the copy lock, as another copy would, until the returned closure is called.
fn hold_lock(copy_lock: &Arc<Mutex<()>>) -> impl FnOnce() + use<> {
    let copy_lock = copy_lock.clone();
    let (taken, is_taken) = channel();
    let (end, ends) = channel();
    let other = std::thread::spawn(move || {
        let _guard = copy_lock.lock();
        taken.send(()).unwrap();
        ends.recv().unwrap();
    });
    is_taken.recv().unwrap();
    move || {
        end.send(()).unwrap();
        other.join().unwrap();
    }
}

/// Other requests wait for a copy's queued and cached writes. At low priority a copy therefore
/// writes and flushes in pieces, and writes none while another copy of the node uses the disk.
#[test]
fn a_low_priority_copy_writes_in_pieces_under_the_copy_lock() {
    run("low-priority", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = Log::create(&a, copy(1), &options()).await.unwrap();
        for batch in 0..40 {
            let records = records(batch * 100, 100, 2_000);
            log.append(records, None).await.unwrap();
        }
        let manifest = log.manifest();
        let bytes: u64 = manifest.segments.iter().map(|s| s.durable_len).sum();

        let piece = 128 << 10;
        let copy_lock = Arc::default();
        let meter = Arc::default();
        let gate = WriteGate::new(piece, Arc::clone(&copy_lock), Arc::clone(&meter));

        let pieces = bytes / piece;
        for (priority, number, least, most) in [
            (WritePriority::Normal, 41, 0, 0),
            (WritePriority::Yielding, 42, 1, pieces),
            (WritePriority::Exclusive, 43, pieces, 2 * pieces + 8),
        ] {
            let options = options();
            let staging = Staging::open_or_create(&b, key(), MoveId(number), &options);
            let mut staging = staging.await.unwrap();
            let staged = staging.dir().to_path_buf();
            gate.set_priority(priority);
            staging.set_gate(Some(gate.clone()));
            let flushes = Rc::new(Cell::new(0));
            fault::set(Box::new(Flushes(staged.clone(), flushes.clone())));

            let end = hold_lock(&copy_lock);
            let mut copied = Box::pin(async {
                pass(&log, &mut staging, &manifest, 1 << 20).await;
                staging.sync().await.unwrap();
            });
            if priority == WritePriority::Exclusive {
                let some_time = std::pin::pin!(glommio::timer::sleep(Duration::from_millis(20)));
                let waits = select(copied.as_mut(), some_time).await;
                assert!(matches!(waits, Either::Right(_)), "the disk is another's");
                assert_eq!(flushes.get(), 0);
                end();
                copied.await;
            } else {
                copied.await;
                end();
            }
            fault::clear();

            assert_eq!(meter.take().bytes, bytes);
            assert!(
                (least..=most).contains(&flushes.get()),
                "{flushes:?} of {bytes}"
            );

            for segment in &manifest.segments {
                let path = log.segment_path(segment.id).unwrap();
                let copy = std::fs::read(staged.join(path.file_name().unwrap())).unwrap();
                let len = segment.durable_len as usize;
                assert!(copy[..len] == std::fs::read(path).unwrap()[..len]);
            }
            let names = std::fs::read_dir(staged).unwrap().count();
            assert!(names <= manifest.segments.len() + 1, "{names}");
        }
    });
}

/// Dropping a copy does not wait for the disk, and nothing is written afterwards.
#[test]
fn a_copy_that_is_dropped_while_it_waits_for_the_disk_writes_nothing_more() {
    run("low-priority-drop", |root| async move {
        let log = source(&root.join("a"), 500).await;
        let manifest = log.manifest();
        let mut staging = open_staging(&root.join("b")).await;
        let staged = staging.dir().to_path_buf();

        let copy_lock = Arc::default();
        let gate = WriteGate::new(64 << 10, Arc::clone(&copy_lock), Arc::default());
        gate.set_priority(WritePriority::Exclusive);
        staging.set_gate(Some(gate));

        let end = hold_lock(&copy_lock);
        {
            let copied = std::pin::pin!(pass(&log, &mut staging, &manifest, 1 << 20));
            let some_time = std::pin::pin!(glommio::timer::sleep(Duration::from_millis(20)));
            select(copied, some_time).await;
        }
        drop(staging);

        // The copy's tasks end when the executor next runs them.
        glommio::timer::sleep(Duration::from_millis(20)).await;
        end();
        glommio::timer::sleep(Duration::from_millis(20)).await;

        let path = log.segment_path(manifest.segments[0].id).unwrap();
        let copy = std::fs::read(staged.join(path.file_name().unwrap())).unwrap();
        assert!(copy.iter().all(|byte| *byte == 0), "{} bytes", copy.len());
    });
}
