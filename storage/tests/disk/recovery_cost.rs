//! Recovery reads written bytes and skips preallocated space, yet finds data beyond such space.

use crate::common::*;
use narad_core::ids::{Epoch, Offset};
use narad_core::manifest::SegmentId;
use narad_storage::format::frame::FrameHeader;
use narad_storage::format::segment::{Owner, SegmentIdent};
use narad_storage::{Cut, Log, Options, Record};
use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;

fn large() -> Options {
    Options {
        segment_bytes: 256 * MIB,
        extent_bytes: 64 * MIB,
        ..options()
    }
}

/// Writes `count` records of 100 kB and drops the log as a crash would. Returns the bytes written
/// and the segment's path.
async fn crashed(root: &Path, count: u64) -> (u64, PathBuf) {
    let log = Log::create(root, copy(1), &large()).await.unwrap();
    for n in 0..count {
        log.append(records(n, 1, 100_000), None).await.unwrap();
    }
    log.wait_idle().await;
    let written = log.stats().bytes;
    let file = segment_files(log.dir()).pop().unwrap();
    // Space is reserved ahead in the background.
    wait_len(&file, written + 8 * MIB).await;
    (written, file)
}

#[test]
fn recovery_reads_the_written_bytes_however_much_was_reserved() {
    run("recovery-cost", |root| async move {
        let (written, file) = crashed(&root, 200).await;
        let reserved = std::fs::metadata(&file).unwrap().len() - written;
        let (log, report) = Log::open(&root, copy(1), &large()).await.unwrap();
        assert_eq!((report.cut, report.damage.len()), (None, 0), "{report:?}");
        assert!(report.bytes_read >= written, "{report:?}");
        // Zeros that were written ahead of small appends, if any, and the rest of a page.
        let more = report.bytes_read - written;
        assert!(more <= MIB && more < reserved / 4, "{more} of {reserved}");
        expect_numbers(&log, 0..200, 100_000).await;
        // Appends continue at the old end.
        log.append(records(200, 1, 100_000), None).await.unwrap();
        expect_numbers(&log, 0..201, 100_000).await;
    });
}

/// A frame with one record, as a later part of a group would be.
fn frame(base: u64, durable: u64) -> Vec<u8> {
    let ident = SegmentIdent {
        owner: Owner::Partition(key()),
        id: SegmentId {
            base: Offset(0),
            epoch: Epoch(1),
        },
    };

    let sample: Record = record(base, 600);
    let mut payload = Vec::new();
    narad_storage::format::record::encode(sample.as_ref(), sample.time, &mut payload);

    let header = FrameHeader {
        payload_len: payload.len() as u32,
        payload_crc: crc32c::crc32c_append(ident.seed(), &payload),
        record_count: 1,
        base: Offset(base),
        durable_end: Offset(durable),
        first_time: sample.time,
        last_time: sample.time,
        origin: None,
        ..FrameHeader::default()
    };
    [&header.encode(ident.seed())[..], &payload].concat()
}

#[test]
fn frames_beyond_unwritten_space_are_found() {
    run("recovery-behind", |root| async move {
        // Only a late frame of a group survived. The group was never acked, so it is cut.
        let torn = root.join("torn");
        let (written, file) = crashed(&torn, 100).await;
        let far = (written + 6 * MIB).next_multiple_of(4096);
        patch(&file, far, &frame(110, 100));
        let (log, report) = Log::open(&torn, copy(1), &large()).await.unwrap();
        let cut = Cut {
            segment: SegmentId {
                base: Offset(0),
                epoch: Epoch(1),
            },
            at: report.cut.unwrap().at,
            end: Offset(100),
        };
        assert_eq!((report.cut, report.damage.len()), (Some(cut), 0));
        // The segment is scanned a second time after the cut.
        assert!(cut.at <= written && report.bytes_read < 2 * written + 2 * MIB);
        log.append(records(100, 1, 100_000), None).await.unwrap();
        drop(log);
        let (log, report) = Log::open(&torn, copy(1), &large()).await.unwrap();
        assert_eq!((report.cut, report.damage.len()), (None, 0), "{report:?}");
        expect_numbers(&log, 0..101, 100_000).await;

        // This frame says that all earlier records were durable, so they are damage and nothing is
        // cut.
        let lost = root.join("lost");
        let (written, file) = crashed(&lost, 100).await;
        let far = (written + 6 * MIB).next_multiple_of(4096);
        patch(&file, far, &frame(110, 110));
        let (log, report) = Log::open(&lost, copy(1), &large()).await.unwrap();
        assert_eq!((report.cut, report.damage.len()), (None, 1), "{report:?}");
        let damage = report.damage[0];
        assert_eq!((damage.from, damage.until), (Offset(100), Offset(110)));
        let (got, skipped) = read_all(&log).await;
        assert_eq!((got.len(), skipped), (101, 10));
        assert_eq!(got.last().unwrap(), &(110, record(110, 600)));
    });
}
