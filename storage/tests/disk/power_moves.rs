//! Power cuts at the target of a move. After a cut during staging, install, finish or rollback, the
//! disk holds one copy of the partition in one place, with all data confirmed as durable, and the
//! move can resume.

use crate::common::extras::{expect_mixed, stamped};
use crate::common::power::{Event, Recorder, acked, image, images, seeded_rng, store};
use crate::common::*;
use narad_core::ids::{HandoffId, MoveId, Offset, Origin, WalId, WalSeq};
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_storage::{Log, Options, StageBuf, Staging, fault, layout, roll_back_install};
use rand::Rng as _;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MOVE: MoveId = MoveId(40);
const RECORDS: u64 = 90;
const LEN: usize = 400;

/// The stages that the live run has confirmed as durable, in order.
const STAGED: u64 = 1;
const INSTALLED: u64 = 2;
const FINISHED: u64 = 3;
const ROLLING_BACK: u64 = 4;
const ROLLED_BACK: u64 = 5;

fn small() -> Options {
    Options {
        segment_bytes: 16 << 10,
        extent_bytes: 8 << 10,
        ..options()
    }
}

fn mark() -> InstallMark {
    InstallMark {
        move_id: MOVE,
        handoff_id: Some(HandoffId(41)),
    }
}

fn bytes_of(log: &Log, id: SegmentId, from: u64, to: u64) -> Vec<u8> {
    let file = fs::File::open(log.segment_path(id).unwrap()).unwrap();
    let mut bytes = vec![0; (to - from) as usize];
    file.read_exact_at(&mut bytes, from).unwrap();
    bytes
}

/// Copies the manifest's unstaged bytes.
async fn pass(log: &Log, staging: &mut Staging, manifest: &Manifest) {
    for s in &manifest.segments {
        let found = staging.progress().into_iter().find(|p| p.id == s.id);
        let mut at = found.map_or(0, |p| p.durable_len);
        while at < s.durable_len {
            let to = (at + 4096).min(s.durable_len);
            let bytes = StageBuf::copy_of(&bytes_of(log, s.id, at, to));
            staging.write(s.id, at, bytes).await.unwrap();
            at = to;
        }
    }
}

/// The log, and its manifest before the last `tail` records.
async fn source(root: &Path, tail: u64) -> (Log, Manifest) {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    let mut early = log.manifest();
    for n in 0..RECORDS {
        if n + tail == RECORDS {
            early = log.manifest();
        }
        let origin = n.is_multiple_of(5).then_some(Origin {
            wal: WalId(9),
            seq: WalSeq(n + 1),
        });
        log.append(stamped(n..n + 1, LEN), origin).await.unwrap();
    }
    log.set_frontier(Offset(33));
    log.wait_idle().await;
    (log, early)
}

async fn staging_at(root: &Path) -> Staging {
    Staging::open_or_create(root, key(), MOVE, &small())
        .await
        .unwrap()
}

/// Runs one move into `live` and rolls its install back. Returns the progress at the first sync.
async fn move_into(
    live: &Path,
    log: &Log,
    early: &Manifest,
    capture: &Manifest,
    recorder: &Recorder,
) -> Vec<SegmentState> {
    let mut staging = staging_at(live).await;
    pass(log, &mut staging, early).await;
    staging.sync().await.unwrap();
    recorder.acked(STAGED);
    let synced = staging.progress();

    // A short tail lands in these zeros, and a long one goes beyond them.
    staging.expect_tail(1);
    staging.prepare_install(copy(2), live, early).await.unwrap();

    // Followed bytes arrive before and after the rename, and stop inside frames.
    let staged_bytes = early.total_bytes();
    let end_bytes = capture.total_bytes();
    let followed_bytes = (staged_bytes + end_bytes) / 2 + 100;
    pass(log, &mut staging, &cut_to_bytes(capture, followed_bytes)).await;
    staging.install(live, copy(2)).await.unwrap();
    recorder.acked(INSTALLED);

    pass(log, &mut staging, capture).await;
    staging.finish(capture, mark(), copy(2)).await.unwrap();
    recorder.acked(FINISHED);

    // The flip is refused for good.
    let (installed, _) = Log::open(live, copy(2), &small()).await.unwrap();
    installed.close().await.unwrap();
    recorder.acked(ROLLING_BACK);
    roll_back_install(live, copy(2), MOVE).await.unwrap();
    recorder.acked(ROLLED_BACK);
    synced
}

/// Checks that the real copy equals the capture.
async fn check_copy(at: &Path, capture: &Manifest, case: &str) {
    let (log, report) = Log::open(at, copy(2), &small()).await.unwrap();
    assert_eq!((&report.damage[..], report.cut), (&[][..], None), "{case}");
    assert_eq!(log.install_mark(), Some(mark()), "{case}");
    let hwm = log.hwm();
    let frontier = log.frontier();
    assert_eq!((hwm, frontier), (capture.hwm, capture.frontier), "{case}");
    assert_eq!(log.mark(WalId(9)), WalSeq(RECORDS - 4), "{case}");
    expect_mixed(&log, 0..RECORDS, LEN).await;
    log.append(stamped(RECORDS..RECORDS + 3, LEN), None)
        .await
        .unwrap();
    expect_mixed(&log, 0..RECORDS + 3, LEN).await;
}

/// Checks that the staged bytes are a prefix of the source, and finishes the move.
async fn resume_move(at: &Path, log: &Log, capture: &Manifest, least: &[SegmentState], case: &str) {
    let mut staging = staging_at(at).await;
    let found = staging.progress();
    for want in least {
        let have = found.iter().find(|s| s.id == want.id);
        assert!(
            have.is_some_and(|h| h.durable_len >= want.durable_len),
            "{case}: {want:?} was durable; {have:?}"
        );
    }
    for s in &found {
        let theirs = log.digest_prefix(s.id, s.durable_len).await.unwrap();
        assert_eq!(theirs, Some(s.digest), "{case}: {s:?}");
    }
    pass(log, &mut staging, capture).await;

    install(&mut staging, at, 2, capture).await;
    staging.finish(capture, mark(), copy(2)).await.unwrap();
    check_copy(at, capture, case).await;
}

#[test]
fn a_copy_is_whole_and_in_one_place_wherever_the_power_goes() {
    power_cuts(RECORDS / 2, images(400), |events| 0..=events.len());
}

#[test]
fn a_mark_that_overtakes_its_tail_does_not_count() {
    let in_the_freeze = |events: &[Event]| {
        let finished = events
            .iter()
            .position(|e| matches!(e, Event::Acked(FINISHED)))
            .unwrap();
        let is_mark = |e: &Event| matches!(e, Event::Write(path, ..) if path.ends_with("meta"));
        events[..finished].iter().rposition(is_mark).unwrap()..=finished + 1
    };
    // A tail in the last segment, and one that begins a new segment too.
    for tail in [2, 12] {
        assert!(
            power_cuts(tail, images(100), in_the_freeze) > 0,
            "no mark came before a tail of {tail}"
        );
    }
}

/// Whether a copy's meta file has the mark of a capture, whatever is true of its tail.
fn claims_capture(dir: &Path) -> bool {
    let slots = narad_storage::format::meta::decode_file(&fs::read(dir.join("meta")).unwrap());
    slots
        .unwrap()
        .newest
        .unwrap()
        .install
        .unwrap()
        .is_captured()
}

/// Cuts the power within `window` of a move with so many records in its tail. Returns how often a
/// mark did not count.
fn power_cuts(tail: u64, images: u64, window: fn(&[Event]) -> RangeInclusive<usize>) -> u64 {
    run("power-move", move |root| async move {
        let (log, early) = source(&root.join("source"), tail).await;
        let capture = log.manifest();
        assert!(capture.segments.len() > 2, "{capture:?}");

        let live = root.join("live");
        fs::create_dir_all(&live).unwrap();
        let events = Recorder::start(&live);
        let synced = move_into(&live, &log, &early, &capture, &events).await;
        fault::clear();

        let recorded = events.events.borrow().clone();
        let mut rng = seeded_rng(0x6a09_e667_f3bc_c908);
        let mut real = 0;
        let mut staged = 0;
        let mut torn = 0;

        for n in 0..images {
            let cut = rng.random_range(window(&recorded));
            let stage = acked(&recorded[..cut]);
            let at = root.join(format!("image-{n}"));
            fs::create_dir_all(&at).unwrap();
            store(&image(&recorded[..cut], &mut rng), &live, &at);
            let case = format!(
                "image {n}, cut at {cut} of {}, stage {stage}",
                recorded.len()
            );

            let found = layout::scan(&at).await.unwrap();
            let copies = found.copies.len();
            let stagings = found.stagings.len();
            assert!(copies + stagings <= 1, "{case}: {found:?}");
            match stage {
                INSTALLED | FINISHED => assert_eq!(copies, 1, "{case}: {found:?}"),
                ROLLED_BACK => assert_eq!(stagings, 1, "{case}: {found:?}"),
                STAGED | ROLLING_BACK => assert_eq!(copies + stagings, 1, "{case}: {found:?}"),
                _ => assert_eq!(copies, 0, "{case}: {found:?}"),
            }

            let captured = found
                .copies
                .iter()
                .any(|copy| copy.install.expect(&case).is_captured());
            assert!(captured || stage != FINISHED, "{case}");
            if captured {
                real += 1;
                check_copy(&at, &capture, &case).await;
            } else {
                staged += 1;
                torn += found
                    .copies
                    .iter()
                    .filter(|copy| claims_capture(&copy.path))
                    .count() as u64;
                roll_back_install(&at, copy(2), MOVE).await.unwrap();
                let least: &[SegmentState] = match stage {
                    0 => &[],
                    ROLLING_BACK | ROLLED_BACK => &capture.segments,
                    _ => &synced,
                };
                resume_move(&at, &log, &capture, least, &case).await;
            }

            let _ = fs::remove_dir_all(&at);
        }

        // The cuts have produced both outcomes.
        assert!(
            real > images / 20 && staged > images / 20,
            "{real} {staged}"
        );
        torn
    })
}
