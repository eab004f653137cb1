//! The integrity of a move: the freeze handles only the tail, a change of the source below a copied
//! prefix is detected, and damage moves unchanged and is never hidden by a promotion.

use crate::common::*;
use narad_core::ids::{Epoch, HandoffId, MoveId, NodeId, RaftIndex};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_core::meta::{Assignment, MoveTarget};
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput, InboundMoveMachine};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, StageBuf, StageError, Staging};
use std::cell::Cell;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;

const MOVE: MoveId = MoveId(40);

fn mark(handoff: Option<u64>) -> InstallMark {
    InstallMark {
        move_id: MOVE,
        handoff_id: handoff.map(HandoffId),
    }
}

fn bytes_of(log: &Log, id: SegmentId, from: u64, to: u64) -> Vec<u8> {
    let file = std::fs::File::open(log.segment_path(id).unwrap()).unwrap();
    let mut bytes = vec![0; (to - from) as usize];
    file.read_exact_at(&mut bytes, from).unwrap();
    bytes
}

/// Copies the manifest's unstaged bytes and returns their number. Refused bytes are sent once more
/// after the source has declared its damage.
async fn pass(log: &Log, staging: &mut Staging, manifest: &Manifest) -> u64 {
    let have = |staging: &Staging, id| {
        let staged = staging.progress().into_iter().find(|have| have.id == id);
        staged.map_or(0, |have| have.durable_len)
    };

    let mut copied = 0;
    for s in &manifest.segments {
        let begin = have(staging, s.id);
        let mut refused = 0;
        while have(staging, s.id) < s.durable_len {
            let at = have(staging, s.id);
            let bytes = bytes_of(log, s.id, at, s.durable_len);
            let chunk = StageBuf::copy_of(&bytes);
            match staging.write(s.id, at, chunk).await {
                Ok(_) => {}
                Err(StageError::BadBytes { .. }) if refused == 0 => {
                    refused += 1;
                    declare(log, staging, s.id).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
        copied += s.durable_len - begin;
    }
    copied
}

async fn source(root: &Path, count: u64) -> Log {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    for n in 0..count {
        log.append(records(n, 1, 400), None).await.unwrap();
    }
    log
}

async fn open_staging(root: &Path) -> Staging {
    Staging::open_or_create(root, key(), MOVE, &options())
        .await
        .unwrap()
}

/// Counts the bytes that are read.
struct Reads(Rc<Cell<u64>>);

impl Probe for Reads {
    fn after(&mut self, op: &Op<'_>) {
        if let Op::Read { len, .. } = op {
            self.0.set(self.0.get() + *len as u64);
        }
    }
}

/// Moves a log of `count` records and copies a tail of ten in the freeze. Returns the bytes read
/// from the freeze until the new owner's first append, the bytes of the tail, and the total bytes.
async fn frozen_reads(root: &Path, count: u64) -> (u64, u64, u64) {
    let a = root.join("a");
    let b = root.join("b");
    let log = source(&a, count).await;

    let mut staging = open_staging(&b).await;
    pass(&log, &mut staging, &log.manifest()).await;
    staging.sync().await.unwrap();
    staging
        .prepare_install(copy(2), &b, &log.manifest())
        .await
        .unwrap();

    for n in count..count + 10 {
        log.append(records(n, 1, 400), None).await.unwrap();
    }

    let read = Rc::new(Cell::new(0));
    fault::set(Box::new(Reads(read.clone())));
    let capture = log.manifest();
    let tail = pass(&log, &mut staging, &capture).await;
    install(&mut staging, &b, 2, &capture).await;
    staging
        .finish(&capture, mark(Some(41)), copy(2))
        .await
        .unwrap();
    let (new, report) = Log::open(&b, copy(2), &options()).await.unwrap();
    new.append(records(count + 10, 1, 400), None).await.unwrap();
    fault::clear();

    assert_eq!(report.damage, []);
    expect_numbers(&new, 0..count + 11, 400).await;
    // The source sends the tail from its disk; the test reads it past the probe.
    (read.get() + tail, tail, capture.total_bytes())
}

#[test]
fn frozen_work_is_that_of_the_tail_and_not_of_the_partition() {
    run("frozen-work", |root| async move {
        let (small, tail, whole) = frozen_reads(&root.join("small"), 200).await;
        let (large, large_tail, large_whole) = frozen_reads(&root.join("large"), 3_000).await;
        assert!(large_whole > 10 * whole, "{large_whole} and {whole}");
        assert_eq!(tail, large_tail);
        assert!(
            small <= tail + (1 << 20),
            "{small} read for a tail of {tail}"
        );
        assert!(
            large <= tail + (1 << 20),
            "{large} read for a tail of {tail}"
        );
        // Fifteen times the partition, and not one segment's bytes more.
        assert!(large <= small + (64 << 10), "{large} against {small}");
    });
}

fn view() -> Assignment {
    Assignment {
        owner: NodeId("a".into()),
        epoch: Epoch(1),
        target: Some(MoveTarget {
            node: NodeId("b".into()),
            move_id: MOVE,
            handoff: None,
            manual: false,
        }),
        opened: true,
        ended: vec![],
        changed: RaftIndex(MOVE.0),
        born: Epoch(1),
    }
}

fn worker(staged: Vec<SegmentState>) -> InboundMoveMachine {
    let index = RaftIndex(MOVE.0);
    let mut worker = InboundMoveMachine::new(NodeId("b".into()), key(), MOVE, index, &view());
    wanted(&mut worker, InboundMoveInput::Start);
    wanted(&mut worker, InboundMoveInput::LocalClear);
    let report = None;
    wanted(
        &mut worker,
        InboundMoveInput::StagingReady { staged, report },
    );
    worker
}

fn wanted(worker: &mut InboundMoveMachine, input: InboundMoveInput) -> InboundMoveEffect {
    let effects = worker.step(input).into_iter();
    let mut wanted = effects.filter(|effect| !matches!(effect, InboundMoveEffect::Log(_)));
    wanted.next().expect("it wants something")
}

/// Damages a byte of the first segment of a closed log, and opens it again.
async fn corrupt_and_reopen(root: &Path, log: Log, at: u64) -> Log {
    let first = log.manifest().segments[0];
    let path = log.segment_path(first.id).unwrap();
    log.close().await.unwrap();
    patch(&path, at, &[0xee; 40]);
    std::fs::remove_file(path.with_file_name("segments.list")).unwrap();
    let (log, report) = Log::open(root, copy(1), &options()).await.unwrap();
    assert_eq!(report.damage.len(), 1, "{report:?}");
    log
}

#[test]
fn a_source_that_changed_below_a_copied_prefix_is_found_and_copied_again() {
    run("source-changed", |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = source(&a, 200).await;
        let mut staging = open_staging(&b).await;
        pass(&log, &mut staging, &log.manifest()).await;
        staging.sync().await.unwrap();

        let before = staging.progress();
        let first = before[0];
        let good = bytes_of(&log, first.id, 0, first.durable_len);

        let log = corrupt_and_reopen(&a, log, 9_000).await;
        for n in 200..220 {
            log.append(records(n, 1, 400), None).await.unwrap();
        }
        let manifest = log.manifest();

        // Feed the real state of both disks to the state machine: first for a target that restarts.
        let mut fresh = worker(before.clone());
        let opened = |manifest: &Manifest| InboundMoveInput::SourceOpened {
            manifest: manifest.clone(),
            write_bytes_per_s: 0,
        };
        let next = wanted(&mut fresh, opened(&manifest));
        assert_eq!(
            next,
            InboundMoveEffect::SetAside {
                decayed: vec![first.id]
            },
            "not the source's bytes any more"
        );

        // Then for a target that had already compared: the digests differ from the new manifest's.
        let refused = staging.finish(&manifest, mark(Some(41)), copy(2)).await;
        assert!(refused.is_err(), "such a copy is never finished");

        // The segment was copied while intact, so the staged file is the only good copy.
        let kept = staging.keep_for_operator(&b, &[first.id]).await.unwrap();
        let bytes = std::fs::read(&kept[0]).unwrap();
        assert!(kept.len() == 1 && bytes[..good.len()] == good);

        staging.reset().await.unwrap();
        let whole = pass(&log, &mut staging, &manifest).await;
        assert_eq!(whole, manifest.total_bytes(), "copied again from the start");
        let damaged = staging.keep_for_operator(&b, &[first.id]).await.unwrap();
        assert!(damaged.is_empty(), "damage is no good copy: {damaged:?}");

        install(&mut staging, &b, 2, &manifest).await;
        staging
            .finish(&manifest, mark(Some(41)), copy(2))
            .await
            .unwrap();
        let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
        assert_eq!(read_all(&new).await, read_all(&log).await);
    });
}

/// Promotes a copy of a log with a damaged frame at `at`, and compares the new owner with the
/// source.
async fn promoted_with_damage(root: &Path, at: u64) {
    let a = root.join("a");
    let b = root.join("b");
    let log = corrupt_and_reopen(&a, source(&a, 120).await, at).await;
    let (want, skipped) = read_all(&log).await;
    assert!(skipped > 0 && (want.len() as u64) + skipped == 120);

    let reported = log.manifest();
    let mut staging = open_staging(&b).await;
    pass(&log, &mut staging, &reported).await;
    staging.sync().await.unwrap();
    assert_eq!(staging.damaged_records(), skipped, "the copy knows of it");
    drop(log);

    // The owner is gone, so the capture is its last report with the staged segments.
    let capture = Manifest {
        segments: staging.progress(),
        ..reported.clone()
    };
    install(&mut staging, &b, 2, &capture).await;
    staging.finish(&capture, mark(None), copy(2)).await.unwrap();

    let (new, _) = Log::open(&b, copy(2), &options()).await.unwrap();
    assert_eq!(new.hwm(), reported.hwm, "the place of what is lost is kept");
    assert_eq!(read_all(&new).await, (want, skipped));

    // A full scan reports the damage, as it did at the source.
    let scrubbed = new.close().await;
    scrubbed.unwrap();
    let list = narad_storage::layout::partition_dir(&b, copy(2)).join("segments.list");
    std::fs::remove_file(list).unwrap();
    let (_, report) = Log::open(&b, copy(2), &options()).await.unwrap();
    assert_eq!(report.damage.len(), 1, "{report:?}");
}

#[test]
fn damage_at_the_source_is_never_hidden_by_a_promotion() {
    run("promoted-damage", |root| async move {
        promoted_with_damage(&root.join("middle"), 9_000).await;
    });
}
