//! Compaction: kept records outlive power cuts, failures, concurrent reads and moves, and removed
//! ones are no damage.

use crate::common::extras::{STORED, expect_spared, mixed};
use crate::common::power::{Recorder, files_of, image, images, seeded_rng, store};
use crate::common::*;
use narad_core::ids::{HandoffId, MoveId, Offset, Origin, WalId, WalSeq, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::manifest::InstallMark;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Batch, Compacted, Log, Options, StageBuf, Staging, StorageError, offline};
use rand::Rng as _;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::{fs, io};

const END: u64 = 120;
const LEN: usize = 600;

fn small() -> Options {
    Options {
        segment_bytes: 16 << 10,
        extent_bytes: 16 << 10,
        cache_bytes: 0,
        ..options()
    }
}

/// Store times differ by frame, and may go back.
fn stored(n: u64) -> WallMs {
    WallMs(STORED.0 - (n / 4 * 37) % 11)
}

async fn open(root: &Path) -> Log {
    let (log, report) = Log::open(root, copy(1), &small()).await.unwrap();
    assert_eq!(report.damage, [], "{root:?}: {report:?}");
    log
}

async fn filled(root: &Path) -> Log {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    for n in (0..END).step_by(4) {
        let batch = Batch::from((n..n + 4).map(|n| mixed(n, LEN)).collect::<Vec<_>>());
        let origin = Origin {
            wal: WalId(3),
            seq: WalSeq(n + 4),
        };
        log.append(batch.stamped(stored(n)), Some(origin))
            .await
            .unwrap();
    }
    log.seal_below(log.hwm()).await;
    log.close().await.unwrap();
    open(root).await
}

/// Compacts all segments but `spared` ones at each end, and keeps one record in `every`.
async fn compact(log: &Log, spared: usize, every: u64) -> Result<Option<Compacted>, StorageError> {
    let all = log.usage();
    let offsets = OffsetRange {
        from: all[spared].id.base,
        to: all[all.len() - 1 - spared].end,
    };
    let kept = (offsets.from.0..offsets.to.0).filter(|n| n % every == 1);
    log.compact(offsets, &OffsetRange::from_sorted_offsets(kept.map(Offset)))
        .await
}

/// Asserts that at least one record in `every` is there as it was, and that nothing is damaged.
/// Returns the number of records.
async fn expect_kept(log: &Log, every: u64) -> u64 {
    let (all, skipped) = read_all(log).await;
    assert_eq!(
        (skipped, log.hwm().0, log.frontier().0),
        (0, END, 0),
        "{:?}",
        log.dir()
    );
    assert_eq!(log.mark(WalId(3)), WalSeq(END));
    assert!(all.iter().all(|(n, found)| *found == mixed(*n, LEN)));
    for n in (1..END).step_by(every as usize) {
        let read = log.read(Offset(n), 1, 1).await.unwrap();
        let found = read
            .records
            .first()
            .map(|(at, record)| (at.0, record.stored()));
        assert_eq!(found, Some((n, Some(stored(n)))), "{:?}", log.dir());
    }
    all.len() as u64
}

fn expect_clean(root: &Path) {
    let report = offline::verify(root).unwrap();
    assert!(report.is_clean(), "{report:?}");
}

/// Calls a function before each operation of the disk.
struct Before<F>(F);

impl<F: FnMut(&Op<'_>) -> io::Result<()>> Probe for Before<F> {
    fn before(&mut self, op: &Op<'_>) -> io::Result<()> {
        self.0(op)
    }
}

#[test]
fn every_image_after_a_power_cut_has_the_kept_records() {
    run("compaction-power", |root| async move {
        let live = root.join("live");
        let log = filled(&live).await;

        let mut events = files_of(log.dir());
        let before = events.len();
        let recorder = Recorder::start(&live);
        for (spared, every) in [(1, 2), (0, 6), (0, 12)] {
            compact(&log, spared, every).await.unwrap().unwrap();
        }
        fault::clear();

        assert_eq!(
            (expect_kept(&log, 12).await, segment_files(log.dir()).len()),
            (10, 1)
        );
        events.extend(recorder.events.take());

        let mut rng = seeded_rng(59);
        for n in 0..images(300) as usize {
            let cut = before + n % (events.len() - before + 1);
            let mut files = image(&events[..cut], &mut rng);
            let at = root.join(format!("image-{n}-cut-{cut}"));
            files.retain(|path, _| !path.ends_with("meta") || rng.random_ratio(7, 8));
            store(&files, &live, &at);

            let log = open(&at).await;
            expect_kept(&log, 12).await;
            expect_spared(&log, &read_all(&log).await.0, "");
            assert_eq!(segment_files(log.dir()).len(), log.stats().segments);

            assert_eq!(
                log.append(records(END, 1, 9), None).await.unwrap().base.0,
                END
            );
            log.close().await.unwrap();
            expect_clean(&at);
            fs::remove_dir_all(at).unwrap();
        }
    });
}

#[test]
fn a_failure_or_a_pin_at_any_step_loses_nothing() {
    run("compaction-steps", |root| async move {
        filled(&root.join("first")).await.close().await.unwrap();
        for (step, fails) in (0..).flat_map(|step| [(step, true), (step, false)]) {
            let at = root.join(format!("{step}-{fails}"));
            copy_tree(&root.join("first"), &at);

            let log = open(&at).await;
            let steps = Rc::new(Cell::new(0));
            let pinned = Rc::new(RefCell::new(None));
            let probe = (log.clone(), steps.clone(), pinned.clone());
            fault::set(Box::new(Before(move |_: &Op<'_>| {
                let (log, steps, pinned) = &probe;
                if steps.replace(steps.get() + 1) == step {
                    if fails {
                        return Err(io::Error::from_raw_os_error(5));
                    }
                    pinned.replace(Some((log.pin(Offset(0)), log.durable_files())));
                }
                Ok(())
            })));

            let outcome = compact(&log, 1, 2).await;
            fault::clear();
            assert!(fails || outcome.is_ok());
            if let Some((_pin, files)) = pinned.take() {
                assert!(files.iter().all(|(path, _)| path.exists()), "step {step}");
                assert_eq!(compact(&log, 0, 2).await.unwrap(), None);
            }

            expect_kept(&log, 2).await;
            assert_eq!(compact(&log, 0, 6).await.is_ok(), log.failed().is_none());
            log.abandon().await;
            expect_kept(&open(&at).await, 6).await;

            if steps.get() <= step {
                assert!(step > 20);
                return;
            }
        }
    });
}

#[test]
fn readers_miss_no_kept_record_while_their_segments_are_replaced() {
    run("compaction-readers", |root| async move {
        let log = filled(&root).await;
        let is_over = Cell::new(false);

        let read = async || {
            while !is_over.get() {
                log.close_files();
                expect_kept(&log, 2).await;
            }
        };
        let compact = async {
            for _ in 0..60 {
                let (compacted, deleted) =
                    futures::join!(compact(&log, 0, 2), log.delete_before(Offset(1)));
                assert!(compacted.unwrap().is_some() && deleted.unwrap() == 0);
            }
            is_over.set(true);
        };
        let scrub = async {
            while !is_over.get() {
                assert_eq!(
                    log.scrub(&log.sealed_segments(), u64::MAX)
                        .await
                        .unwrap()
                        .damage,
                    []
                );
            }
        };

        futures::join!(read(), read(), read(), scrub, compact);
        assert_eq!(log.delete_before(Offset(END)).await.unwrap(), END / 2);
    });
}

#[test]
fn damage_keeps_its_segment_and_is_told_apart_from_removed_records() {
    run("compaction-damage", |root| async move {
        let log = filled(&root).await;
        compact(&log, 0, 2).await.unwrap().unwrap();
        let file = segment_files(log.dir()).remove(0);
        patch(&file, 25_000, b"decayed");
        let error = compact(&log, 0, 6).await.unwrap_err();
        assert!(matches!(error, StorageError::Damaged { .. }), "{error}");
        assert_eq!(segment_files(log.dir()), std::slice::from_ref(&file));
        let (left, skipped) = read_all(&log).await;
        assert!(left.len() > 25 && skipped == END / 2 - left.len() as u64 && skipped > 0);
        assert!(!offline::verify(&root).unwrap().is_clean());
        log.close().await.unwrap();
        fs::remove_file(file).unwrap();
        let (_, report) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert_eq!(
            (report.damage[0].from.0, report.damage[0].until.0),
            (0, END)
        );
    });
}

#[test]
fn every_count_of_lost_records_leaves_out_those_that_compaction_had_removed() {
    // Damage to the header or the payload of some of four frames.
    let cases: [&[(usize, u64)]; 4] = [
        &[(1, 900)],
        &[(1, 20)],
        &[(3, 20)],
        &[(0, 20), (1, 900), (3, 20)],
    ];
    run("compaction-lost", move |root| async move {
        for (case, hits) in cases.into_iter().enumerate() {
            let [source, target] =
                ["source", "target"].map(|name| root.join(format!("{name}-{case}")));
            let log = Log::create(&source, copy(1), &small()).await.unwrap();
            log.append(records(0, 1_000, LEN), None).await.unwrap();
            log.seal_below(log.hwm()).await;
            compact(&log, 0, 10).await.unwrap().unwrap();
            let (file, len) = log.durable_files().remove(0);
            let bytes = fs::read(&file).unwrap();
            let frames = (0..len).filter(|at| bytes[*at as usize..].starts_with(b"NRF1"));
            let frames: Vec<u64> = frames.collect();
            hits.iter()
                .for_each(|(frame, at)| patch(&file, frames[*frame] + at, b"decayed"));
            let (left, skipped) = read_all(&log).await;
            let lost = 100 - left.len() as u64;
            assert!(lost > 0 && frames.len() == 4);
            let verified = || offline::verify(&source).unwrap().logs[0].missing;
            assert_eq!([skipped, verified()], [lost; 2], "case {case}");

            let id = log.usage()[0].id;
            let mut staging = Staging::open_or_create(&target, key(), MoveId(9), &small())
                .await
                .unwrap();
            declare(&log, &mut staging, id).await;
            let bytes = StageBuf::copy_of(&fs::read(&file).unwrap()[..len as usize]);
            staging.write(id, 0, bytes).await.unwrap();
            install(&mut staging, &target, 2, &log.manifest()).await;
            let mark = InstallMark {
                move_id: MoveId(9),
                handoff_id: Some(HandoffId(4)),
            };
            staging
                .finish(&log.manifest(), mark, copy(2))
                .await
                .unwrap();
            let (moved, _) = Log::open(&target, copy(2), &small()).await.unwrap();
            let counts = [
                log.stats().missing,
                moved.stats().missing,
                read_all(&moved).await.1,
            ];
            assert_eq!(counts, [lost; 3], "case {case}");
            fs::remove_file(&file).unwrap();
            assert_eq!(verified(), 100);
        }
    });
}

#[test]
fn tiny_and_large_records_cost_little_beside_their_bytes() {
    run("compaction-sizes", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 20_000, 0), None).await.unwrap();
        log.append(records(20_000, 3, 1_000_000), None)
            .await
            .unwrap();
        log.seal_below(log.hwm()).await;
        let (mut kept, _) = read_all(&log).await;
        kept.retain(|(n, _)| n % 2 == 1);
        let runs = OffsetRange::from_sorted_offsets(kept.iter().map(|(n, _)| Offset(*n)));
        let sizes = log.record_sizes(&runs).await.unwrap();
        assert!(compact(&log, 0, 2).await.unwrap().unwrap().written_bytes <= sizes.most_bytes());
        assert_eq!(read_all(&log).await, (kept, 0));
        // No number is 1 modulo 1, so nothing is kept.
        compact(&log, 0, 1).await.unwrap().unwrap();
        assert_eq!(read_all(&log).await, (Vec::new(), 0));
        expect_clean(&root);
    });
}

#[test]
fn a_copy_takes_a_compacted_segment_in_place_of_those_that_it_had_staged() {
    run("compaction-move", |root| async move {
        for handoff_id in [Some(HandoffId(4)), None] {
            let [source, target] = ["source", "target"]
                .map(|name| root.join(format!("{name}-{}", handoff_id.is_some())));
            let log = filled(&source).await;
            let mut staging = Staging::open_or_create(&target, key(), MoveId(9), &small())
                .await
                .unwrap();

            let bytes = |at: usize| {
                let (path, len) = log.durable_files().remove(at);
                StageBuf::copy_of(&fs::read(path).unwrap()[..len as usize])
            };
            for (at, segment) in log.usage().iter().enumerate() {
                staging.write(segment.id, 0, bytes(at)).await.unwrap();
            }

            compact(&log, 1, 6).await.unwrap().unwrap();
            let capture = log.manifest();
            staging.truncate_to(&capture.segments).await.unwrap();
            install(&mut staging, &target, 2, &capture).await;
            staging
                .write(capture.segments[1].id, 0, bytes(1))
                .await
                .unwrap();

            let mark = InstallMark {
                move_id: MoveId(9),
                handoff_id,
            };
            staging.finish(&capture, mark, copy(2)).await.unwrap();

            expect_clean(&target);
            let (moved, _) = Log::open(&target, copy(2), &small()).await.unwrap();
            assert_eq!(expect_kept(&moved, 6).await, expect_kept(&log, 6).await);
        }
    });
}

#[test]
fn version_3_is_readable() {
    run("fixture-compacted", |root| async move {
        let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v3-compacted");
        if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !saved.exists() {
            let log = filled(&root.join("new")).await;
            compact(&log, 0, 7).await.unwrap().unwrap();
            log.close().await.unwrap();
            copy_tree(&root.join("new"), &saved);
        }

        copy_tree(&saved, &root);
        expect_clean(&root);
        let log = open(&root).await;
        let mut text = Vec::new();
        assert_eq!(expect_kept(&log, 7).await, 17);
        assert_eq!(fs::read(log.dir().join("segments.list")).unwrap()[8], 3);

        offline::dump(&segment_files(log.dir())[0], &mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        for shown in [
            "of compaction 1",
            "format 3",
            "  15 time 1000015",
            "17 records, 0 missing",
        ] {
            assert!(text.contains(shown), "{shown} in {text}");
        }
    });
}
