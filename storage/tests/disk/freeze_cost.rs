//! The disk operations of a freeze at the target, which are the same for every size of partition.
//!
//! Invariants: from the last byte of the capture until the log is open under its new epoch, there
//! are at most three file syncs, no rename and no read. No cost grows with the partition or its
//! active segment. A copy does not use the page cache.

use crate::common::{can_share, copy, key, options, records, run};
use narad_core::ids::{HandoffId, MoveId, Offset};
use narad_core::manifest::{InstallMark, Manifest};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{InstalledCopy, Log, Options, RecoveryReport, StageBuf, Staging, layout};
use std::cell::RefCell;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;

const MOVE: MoveId = MoveId(9);
const SOURCE_DIR: &str = "freeze-source";

/// Counts of disk operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cost {
    file_syncs: u32,
    dir_syncs: u32,
    renames: u32,
    written: u64,
    read: u64,
    reserved: u32,
    /// Syncs that had ended when the mark was written.
    syncs_before_mark: u32,
}

struct CostProbe(Rc<RefCell<Cost>>);

impl Probe for CostProbe {
    fn before(&mut self, op: &Op<'_>) -> io::Result<()> {
        let mut cost = self.0.borrow_mut();
        match op {
            Op::Sync { .. } => cost.file_syncs += 1,
            Op::SyncDir { .. } | Op::CreateDir { .. } => cost.dir_syncs += 1,
            Op::Replace { bytes, .. } => {
                cost.file_syncs += 1;
                cost.dir_syncs += 1;
                cost.renames += 1;
                cost.written += bytes.len() as u64;
            }
            Op::Rename { from, to } => {
                cost.renames += 1;
                cost.dir_syncs += 1 + u32::from(from.parent() != to.parent());
            }
            Op::Write { bytes, path, .. } => {
                cost.written += bytes.len() as u64;
                if path.ends_with("meta") {
                    cost.syncs_before_mark = cost.file_syncs;
                }
            }
            Op::Read { len, .. } => cost.read += *len as u64,
            // The source's log shares this thread, and reserves for its appends in the background.
            Op::Allocate { path, .. } if path.iter().any(|name| name == SOURCE_DIR) => {}
            Op::Allocate { .. } | Op::Truncate { .. } => cost.reserved += 1,
            Op::Open { .. } | Op::Remove { .. } | Op::Flush { .. } => {}
        }
        Ok(())
    }
}

/// Runs `work` and counts its disk operations.
async fn cost_of<T>(work: impl Future<Output = T>) -> (T, Cost) {
    let cost = Rc::new(RefCell::new(Cost::default()));
    fault::set(Box::new(CostProbe(cost.clone())));
    let result = work.await;
    fault::clear();
    let cost = *cost.borrow();
    (result, cost)
}

/// Copies the bytes that are not staged yet, without reading the target's files.
async fn pass(log: &Log, staging: &mut Staging, manifest: &Manifest) {
    for segment in &manifest.segments {
        let staged = staging.progress();
        let have = staged.iter().find(|s| s.id == segment.id);
        let mut at = have.map_or(0, |s| s.durable_len);
        let file = std::fs::File::open(log.segment_path(segment.id).unwrap()).unwrap();
        while at < segment.durable_len {
            let len = (segment.durable_len - at).min(1 << 20) as usize;
            let mut buffer = StageBuf::new(len);
            file.read_exact_at(buffer.as_mut(), at).unwrap();
            staging.write(segment.id, at, buffer).await.unwrap();
            at += len as u64;
        }
    }
}

/// Pages of the file in the page cache, and pages of the file.
fn cached_pages(path: &Path) -> (usize, usize) {
    use nix::libc;
    use std::os::fd::AsRawFd as _;
    let file = std::fs::File::open(path).unwrap();
    let len = usize::try_from(file.metadata().unwrap().len()).unwrap();
    let pages = len.div_ceil(4096);
    let mut seen = vec![0u8; pages];
    // SAFETY: a read-only private mapping of a whole file, unmapped before the file is closed;
    // mincore writes one byte a page into a buffer of that many.
    unsafe {
        let none = std::ptr::null_mut();
        let fd = file.as_raw_fd();
        let at = libc::mmap(none, len, libc::PROT_READ, libc::MAP_PRIVATE, fd, 0);
        assert_ne!(at, libc::MAP_FAILED);
        assert_eq!(libc::mincore(at, len, seen.as_mut_ptr()), 0);
        libc::munmap(at, len);
    }
    (seen.iter().filter(|page| **page & 1 == 1).count(), pages)
}

struct MoveCost {
    finish: Cost,
    open: Cost,
    segments: usize,
    /// The installed segments' pages in the page cache, and their total pages.
    cached: (usize, usize),
}

/// Moves a log of `batches` batches with `tail` more after everything is prepared.
fn measure_move(name: &str, options: Options, batches: u64, tail: u64) -> MoveCost {
    run(name, move |root| async move {
        let a = root.join("a");
        let b = root.join("b");
        let log = Log::create(&a, copy(1), &options).await.unwrap();
        for batch in 0..batches {
            log.append(records(batch * 100, 100, 2_000), None)
                .await
                .unwrap();
        }

        let staging = Staging::open_or_create(&b, key(), MOVE, &options);
        let mut staging = staging.await.unwrap();
        pass(&log, &mut staging, &log.manifest()).await;
        crate::common::install(&mut staging, &b, 2, &log.manifest()).await;

        for batch in batches..batches + tail {
            log.append(records(batch * 100, 100, 2_000), None)
                .await
                .unwrap();
        }
        log.wait_idle().await;
        let capture = log.manifest();
        pass(&log, &mut staging, &capture).await;

        let mark = InstallMark {
            move_id: MOVE,
            handoff_id: Some(HandoffId(3)),
        };
        let (installed, finish) =
            cost_of(async { staging.finish(&capture, mark, copy(2)).await.unwrap() }).await;

        let (opened, open) = cost_of(Log::open(&b, copy(2), &options)).await;
        let (new, report) = opened.unwrap();
        assert_eq!(report.damage, []);
        assert_eq!(new.hwm(), Offset((batches + tail) * 100));

        let mut cached = (0, 0);
        for segment in &capture.segments {
            let (there, pages) = cached_pages(&new.segment_path(segment.id).unwrap());
            cached = (cached.0 + there, cached.1 + pages);
        }

        assert_eq!(layout::scan(&b).await.unwrap().copies.len(), 1);
        same_without_the_disk(&b, installed, &options, &new, &report).await;
        MoveCost {
            finish,
            open,
            segments: capture.segments.len(),
            cached,
        }
    })
}

/// Checks that the install's result equals the state on the disk, and that a log opened from it
/// takes appends.
async fn same_without_the_disk(
    root: &Path,
    installed: InstalledCopy,
    options: &Options,
    found: &Log,
    report: &RecoveryReport,
) {
    let (known, cost) = cost_of(Log::open_installed(root, installed, options)).await;
    let (known, known_report) = known.unwrap();
    assert_eq!(cost, Cost::default());
    assert_eq!(
        (&known_report, known.manifest()),
        (report, found.manifest())
    );
    assert_eq!(known.frontier(), found.frontier());
    let before = known.hwm();
    known.append(records(0, 10, 100), None).await.unwrap();
    assert_eq!(known.hwm(), Offset(before.0 + 10));
}

/// Segments of 4 MiB, or a single one.
fn small_segments() -> Options {
    Options {
        segment_bytes: 4 << 20,
        ..options()
    }
}

fn one_segment() -> Options {
    Options {
        segment_bytes: 256 << 20,
        ..options()
    }
}

#[test]
fn without_a_tail_a_freeze_writes_one_slot() {
    let small = measure_move("freeze-small", small_segments(), 10, 0);
    let large = measure_move("freeze-large", small_segments(), 160, 0);
    assert!(large.segments >= 6 && large.segments >= 4 * small.segments);

    for measured in [&small, &large] {
        let Cost {
            file_syncs,
            dir_syncs,
            renames,
            read,
            reserved,
            ..
        } = measured.finish;
        assert_eq!(
            (file_syncs, dir_syncs, renames),
            (1, 0, 0),
            "{:?}",
            measured.finish
        );
        assert_eq!((read, reserved), (0, 0), "{:?}", measured.finish);
        assert_eq!(measured.open, Cost::default(), "opening asks for nothing");
    }

    assert_eq!(large.finish.written, small.finish.written);
    assert!(small.finish.written <= 8 << 10, "{:?}", small.finish);
}

#[test]
fn a_freeze_does_not_grow_with_the_active_segment() {
    let short = measure_move("freeze-short", one_segment(), 10, 0);
    let long = measure_move("freeze-long", one_segment(), 160, 0);
    assert_eq!((short.segments, long.segments), (1, 1));
    assert_eq!(short.finish, long.finish);
}

#[test]
fn a_tail_that_is_too_long_to_be_read_back_is_synced_before_its_mark() {
    let long = measure_move("freeze-long-tail", one_segment(), 1, 22).finish;
    assert_eq!((long.file_syncs, long.syncs_before_mark), (3, 2));
}

#[test]
fn a_short_tail_shares_its_round_of_syncs_with_the_mark() {
    let syncs = if can_share(Path::new(env!("CARGO_TARGET_TMPDIR"))) {
        1
    } else {
        3
    };

    for options in [small_segments(), one_segment()] {
        let measured = measure_move("freeze-tail", options, 11, 1);
        let Cost {
            file_syncs,
            dir_syncs,
            read,
            ..
        } = measured.finish;
        assert!(
            file_syncs == syncs && dir_syncs == 0,
            "{:?}",
            measured.finish
        );
        assert_eq!(read, 0, "nothing is read back");
        assert_eq!(measured.finish.syncs_before_mark, 0);
        assert_eq!(measured.open, Cost::default());
    }
}

#[test]
fn a_copy_leaves_the_page_cache_alone() {
    let measured = measure_move("freeze-cache", one_segment(), 100, 2);
    let (cached, pages) = measured.cached;
    assert!(pages > 4_000, "{pages} pages");
    assert_eq!(cached, 0, "of {pages} pages");
}

#[test]
fn a_tail_from_memory_equals_the_disk_and_lands_in_written_space() {
    run("freeze-memory", |root| async move {
        let a = root.join(SOURCE_DIR);
        let b = root.join("b");
        let options = one_segment();
        let log = Log::create(&a, copy(1), &options).await.unwrap();
        log.append(records(0, 1, 10), None).await.unwrap();
        log.keep_tail(true);

        let mut staging = Staging::open_or_create(&b, key(), MOVE, &options)
            .await
            .unwrap();
        pass(&log, &mut staging, &log.manifest()).await;
        staging.expect_tail(500 << 10);
        let ((), before) =
            cost_of(crate::common::install(&mut staging, &b, 2, &log.manifest())).await;
        assert!(before.written > 500 << 10, "{before:?}");

        let staged = (staging.progress()[0].id, staging.progress()[0].durable_len);
        // Groups that are padded to sectors and to pages, copied in one chunk and in several, and
        // written in place.
        for counts in [&[1][..], &[20], &[1, 80, 1], &[1], &[30; 10]] {
            let known = log.tail_after(staged);
            let group: Vec<_> = counts
                .iter()
                .map(|count| log.submit(records(0, *count, 1_000), None).unwrap())
                .collect();
            assert!(log.tail_after(staged) == known, "only durable bytes");
            for append in group {
                append.durable().await.unwrap();
            }
        }

        let mark = InstallMark {
            move_id: MOVE,
            handoff_id: Some(HandoffId(3)),
        };
        let (_, cost) = cost_of(async {
            let tail = log.tail_after(staged).unwrap();
            staging
                .write(tail.segment, tail.from, StageBuf::copy_of(&tail.bytes))
                .await
                .unwrap();
            staging
                .finish(&log.manifest(), mark, copy(2))
                .await
                .unwrap()
        })
        .await;
        assert_eq!((cost.read, cost.reserved, cost.dir_syncs), (0, 0, 0));

        let (new, report) = Log::open(&b, copy(2), &options).await.unwrap();
        assert_eq!((new.hwm(), report.damage), (log.hwm(), vec![]));

        log.append(records(0, 600, 1_000), None).await.unwrap();
        assert!(log.tail_after(staged).is_none());
    });
}
