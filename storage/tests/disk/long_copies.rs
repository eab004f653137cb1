//! A copy finishes and closes its segments as it goes.

use crate::common::*;
use crate::staging::{mark, open_staging, pass};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, Options, Staging, open_files};
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;

const RECORDS: u64 = 150;
const LEN: usize = 9_000;

/// A log with a segment for each record.
async fn long_log(root: &Path) -> Log {
    let tiny = Options {
        segment_bytes: 0,
        extent_bytes: 0,
        ..options()
    };
    let log = Log::create(root, copy(1), &tiny).await.unwrap();
    for n in 0..RECORDS {
        log.append(records(n, 1, LEN), None).await.unwrap();
    }

    log.wait_idle().await;
    assert!(log.manifest().segments.len() as u64 >= RECORDS);
    log
}

async fn finish_and_check(log: &Log, mut staging: Staging, root: &Path) {
    let capture = log.manifest();
    pass(log, &mut staging, &capture, 4_096).await;
    install(&mut staging, root, 2, &capture).await;
    staging.finish(&capture, mark(), copy(2)).await.unwrap();
    fault::clear();

    let (copied, report) = Log::open(root, copy(2), &options()).await.unwrap();
    assert_eq!(report.damage, []);
    expect_numbers(&copied, 0..RECORDS, LEN).await;
}

#[derive(Clone, Default)]
struct Counts {
    most_files: Rc<Cell<u64>>,
    syncs: Rc<Cell<u64>>,
}

impl Probe for Counts {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        self.most_files.update(|most| most.max(open_files()));
        self.syncs
            .update(|syncs| syncs + u64::from(matches!(op, Op::Sync { .. })));
        Ok(())
    }
}

#[test]
fn open_files_and_the_work_before_the_freeze_do_not_grow_with_the_segments() {
    run("long-copy", |root| async move {
        let log = long_log(&root.join("a")).await;
        let target = root.join("b");
        let files_before = open_files();
        let counts = Counts::default();
        fault::set(Box::new(counts.clone()));

        let mut staging = open_staging(&target).await;
        pass(&log, &mut staging, &log.manifest(), 1 << 20).await;
        counts.syncs.set(0);
        staging.sync().await.unwrap();
        drop(staging);

        finish_and_check(&log, open_staging(&target).await, &target).await;
        assert!(counts.syncs.get() < 30, "{:?}", counts.syncs);
        assert!(
            counts.most_files.get() < files_before + 30,
            "{:?}",
            counts.most_files
        );
    });
}

#[test]
fn a_staging_with_unfinished_segments_is_resumed_as_earlier_releases_left_it() {
    run("long-copy-unfinished", |root| async move {
        let log = long_log(&root.join("a")).await;
        let target = root.join("b");
        let mut staging = open_staging(&target).await;
        pass(&log, &mut staging, &log.manifest(), 1 << 20).await;
        staging.sync().await.unwrap();

        let staged = staging.progress();
        for segment in &staged {
            let name = log.segment_path(segment.id).unwrap();
            let path = staging.dir().join(name.file_name().unwrap());
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.set_len(segment.durable_len).unwrap();
            file.set_len(1 << 20).unwrap();
        }
        drop(staging);

        let files_before = open_files();
        let staging = open_staging(&target).await;
        assert_eq!(staging.progress(), staged);
        assert!(open_files() <= files_before + 1);
        finish_and_check(&log, staging, &target).await;
    });
}

#[test]
fn a_closed_segment_can_be_extended_and_cut() {
    run("long-copy-reopened", |root| async move {
        let log = long_log(&root.join("a")).await;
        let target = root.join("b");
        let mut staging = open_staging(&target).await;

        let mut with_gap = log.manifest();
        with_gap.segments[3].durable_len = 5_000;
        pass(&log, &mut staging, &with_gap, 1 << 20).await;

        with_gap.segments[7].durable_len = 512;
        staging.truncate_to(&with_gap.segments[..20]).await.unwrap();
        finish_and_check(&log, staging, &target).await;
    });
}
