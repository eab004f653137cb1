//! A visitor sees the records of a copy as a read of the log would, however the bytes are cut.

use super::{bytes_of, open_staging, staged_len};
use crate::common::extras::stamped;
use crate::common::*;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_storage::{Log, Record, RecordRef, RecordVisitor, StageBuf, StageError, Staging};
use std::path::Path;

const END: u64 = 240;
const FRAME_RECORDS: u64 = 4;

#[derive(Default)]
struct Seen {
    wants_all: bool,
    records: Vec<(u64, Record)>,
    passed: Vec<u64>,
}

impl Seen {
    fn of_all_frames() -> Self {
        Self {
            wants_all: true,
            ..Self::default()
        }
    }
}

impl RecordVisitor for Seen {
    fn wants_frame(&self, has_ids: bool) -> bool {
        self.wants_all || has_ids
    }

    fn visit(&mut self, offset: Offset, record: RecordRef<'_>, _: Option<narad_core::ids::WallMs>) {
        self.records.push((offset.0, record.to_record()));
    }

    fn pass(&mut self, offsets: OffsetRange) {
        self.passed.extend(offsets.from.0..offsets.to.0);
    }
}

/// A log in which some frames have ids, and whose first segment is compacted.
async fn mixed_source(root: &Path) -> Log {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    for first in (0..END).step_by(FRAME_RECORDS as usize) {
        let batch = stamped(first..first + FRAME_RECORDS, 600);
        log.append(batch, None).await.unwrap();
        if first == END / 4 {
            log.seal_below(log.hwm()).await;
        }
    }

    let first = OffsetRange {
        from: Offset(0),
        to: log.usage()[0].end,
    };
    let kept = OffsetRange::from_sorted_offsets((0..first.to.0).step_by(3).map(Offset));
    log.compact(first, &kept).await.unwrap().unwrap();
    log
}

/// Copies the unstaged bytes in chunks of `chunk_bytes`.
async fn visit_rest(log: &Log, staging: &mut Staging, chunk_bytes: u64, seen: &mut Seen) {
    for segment in log.manifest().segments {
        let from = staged_len(staging, segment.id);
        for at in (from..segment.durable_len).step_by(chunk_bytes as usize) {
            let to = segment.durable_len.min(at + chunk_bytes);
            let bytes = StageBuf::copy_of(&bytes_of(log, segment.id, at, to));
            let writing = staging.write_visiting(segment.id, at, bytes, Some(seen));
            writing.await.unwrap();
        }
    }
}

#[test]
fn every_record_is_seen_once_whatever_the_chunks() {
    for chunk_bytes in [1 << 20, 4_096, 701, 72] {
        run("visit-all", move |root| async move {
            let log = mixed_source(&root.join("a")).await;
            let mut staging = open_staging(&root.join("b")).await;
            let mut seen = Seen::of_all_frames();

            visit_rest(&log, &mut staging, chunk_bytes, &mut seen).await;

            assert_eq!(seen.records, read_all(&log).await.0);
            assert_eq!(seen.passed, Vec::from_iter(0..END));
        });
    }
}

#[test]
fn frames_without_ids_are_passed_without_being_decoded() {
    run("visit-ids", |root| async move {
        let log = mixed_source(&root.join("a")).await;
        let mut staging = open_staging(&root.join("b")).await;
        let mut seen = Seen::default();

        visit_rest(&log, &mut staging, 701, &mut seen).await;

        let (all, _) = read_all(&log).await;
        let has_id = |(_, record): &&(u64, Record)| record.extras.as_ref().has_dedup_id();
        assert!(
            seen.records
                .iter()
                .filter(has_id)
                .eq(all.iter().filter(has_id))
        );
        assert!(seen.records.len() < all.len() / 2);
        assert_eq!(seen.passed, Vec::from_iter(0..END));
    });
}

#[test]
fn a_frame_whose_beginning_was_missed_is_not_passed() {
    run("visit-late", |root| async move {
        let log = Log::create(&root.join("a"), copy(1), &options())
            .await
            .unwrap();
        log.append(stamped(0..4, 600), None).await.unwrap();
        log.append(stamped(4..8, 600), None).await.unwrap();
        let segment = log.manifest().segments[0].id;
        let mut staging = open_staging(&root.join("b")).await;

        let unseen = StageBuf::copy_of(&bytes_of(&log, segment, 0, 2_048));
        staging.write(segment, 0, unseen).await.unwrap();
        let mut seen = Seen::of_all_frames();
        visit_rest(&log, &mut staging, 512, &mut seen).await;

        assert_eq!(seen.passed, [4, 5, 6, 7]);
    });
}

#[test]
fn a_rejected_chunk_shows_none_of_its_frames() {
    run("visit-bad", |root| async move {
        let log = mixed_source(&root.join("a")).await;
        let segment = log.manifest().segments[1];
        let mut bytes = bytes_of(&log, segment.id, 0, segment.durable_len);
        let late_value = bytes.iter().rposition(|byte| *byte != 0).unwrap() - 100;
        bytes[late_value] ^= 1;
        let mut staging = open_staging(&root.join("b")).await;
        let mut seen = Seen::of_all_frames();

        let bytes = StageBuf::copy_of(&bytes);
        let written = staging.write_visiting(segment.id, 0, bytes, Some(&mut seen));

        assert!(matches!(written.await, Err(StageError::BadBytes { .. })));
        assert_eq!((seen.records.len(), seen.passed.len()), (0, 0));
    });
}
