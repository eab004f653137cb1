//! Format 2: only records with extras bring it about, and what a segment knows of them survives
//! reopening and moves.

use crate::common::extras::{STORED, expect_mixed, expect_spared, mixed, stamped};
use crate::common::*;
use narad_core::ids::{HandoffId, MoveId, Offset, PartitionIndex, TopicId, WalSeq, WallMs};
use narad_core::manifest::InstallMark;
use narad_core::record::{DeadLetterHeaders, Sender};
use narad_storage::format::list::SegmentList;
use narad_storage::format::segment::SegmentHeader;
use narad_storage::limits::MAX_RECORD_BYTES;
use narad_storage::{
    AppendError, Batch, FrameScanner, Log, Record, ScanEvent, StageBuf, StageError, Staging,
    StorageError, Wal, WalEntry, WalOptions, layout, offline, roll_back_install,
};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

const LEN: usize = 40;
const LIST: &str = "segments.list";
const MOVE: MoveId = MoveId(40);

fn dir(root: &Path) -> PathBuf {
    layout::partition_dir(root, copy(1))
}

/// The version of a segment or a list.
fn version(file: &Path) -> u8 {
    fs::read(file).unwrap()[8]
}

fn versions(dir: &Path) -> Vec<u8> {
    segment_files(dir).iter().map(|f| version(f)).collect()
}

/// Each listed segment's end, whether it has extras, and its latest due time.
fn noted(dir: &Path) -> Vec<(u64, bool, WallMs)> {
    let list = SegmentList::decode(&fs::read(dir.join(LIST)).unwrap()).unwrap();
    let totals = list.entries.iter().map(|entry| entry.totals);
    totals
        .map(|t| (t.end.0, t.has_extras, t.last_due))
        .collect()
}

fn due(n: u64) -> WallMs {
    mixed(n, 0).extras.at().unwrap()
}

/// The position and the bytes of each frame.
fn frames(file: &Path) -> Vec<(u64, Vec<u8>)> {
    let bytes = fs::read(file).unwrap();
    let mut found = Vec::new();
    let mut sink = |event| {
        if let ScanEvent::Frame { pos, header, .. } = event {
            let frame = &bytes[pos as usize..][..header.total_len() as usize];
            found.push((pos, frame.to_vec()));
        }
    };
    let ident = SegmentHeader::decode(&bytes).unwrap().ident;
    FrameScanner::new(ident).feed(&bytes, &mut sink).unwrap();
    found
}

/// Appends [`mixed`] records in frames of four.
async fn fill(log: &Log, numbers: Range<u64>) {
    for n in numbers.step_by(4) {
        log.append(stamped(n..n + 4, LEN), None).await.unwrap();
    }
}

async fn filled(root: &Path, count: u64) -> Log {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    fill(&log, 0..count).await;
    log
}

#[test]
fn plain_records_have_the_bytes_that_release_0_3_wrote() {
    run("extras-plain", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 10, 20), None).await.unwrap();
        for n in 1..4 {
            let batch = Batch::from(records(10 * n, 10, 20)).stamped(WallMs(100 * n));
            log.append(batch, None).await.unwrap();
        }
        log.close().await.unwrap();

        let saved = dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v1-fan-out"));
        // Positions, lengths and digests depend on the disk's block and on when the segment was
        // made.
        let [old, new] = [saved, dir(&root)].map(|dir| {
            let file = &segment_files(&dir)[0];
            let frames: Vec<_> = frames(file).into_iter().map(|frame| frame.1).collect();
            let mut header = fs::read(file).unwrap()[..60].to_vec();
            let mut list = fs::read(dir.join(LIST)).unwrap();
            for differs in [12..16, 48..56] {
                header[differs].fill(0);
            }
            for differs in [80..88, 128..132, 160..164] {
                list[differs].fill(0);
            }
            (header, frames, list)
        });

        assert_eq!((old.0[8], old.1.len(), old.2[8]), (1, 4, 1));
        assert_eq!(new, old);
    });
}

#[test]
fn a_frame_with_extras_has_the_bytes_of_format_2() {
    run("extras-bytes", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        let full = Record::new("w").key("k").header("h", "x");
        let batch = Batch::from(vec![Record::new("v"), full.at(WallMs(9))]);
        log.append(batch.stamped(WallMs(7)), None).await.unwrap();
        let (_, frame) = frames(&segment_files(log.dir())[0]).remove(0);
        let [at, stored] = [9, 7].map(u64::to_le_bytes);
        let first = [0, 0, 1, 0, b'v'];
        let second = [&[0, 2, 1, 14, b'k', b'w', 1, 1][..], &at, b"\x01h\x01x"].concat();
        let payload = [&first[..], &second, &at, &stored].concat();
        assert_eq!((frame[8], frame[20]), (payload.len() as u8, 2 | 4));
        assert_eq!(frame[72..][..payload.len()], payload);
    });
}

#[test]
fn the_first_extras_begin_a_segment_of_version_2_however_the_log_is_reopened() {
    run("extras-switch", |root| async move {
        let live = root.join("live");
        filled(&live, 12).await.close().await.unwrap();
        let plain_list = fs::read(dir(&live).join(LIST)).unwrap();
        assert_eq!((versions(&dir(&live)), plain_list[8]), (vec![1], 1));

        let (log, _) = Log::open(&live, copy(1), &options()).await.unwrap();
        fill(&log, 12..32).await;
        for name in ["crashed", "old list", "no list"] {
            copy_tree(&dir(&live), &dir(&root.join(name)));
        }
        log.close().await.unwrap();
        fs::write(dir(&root.join("old list")).join(LIST), plain_list).unwrap();
        fs::remove_file(dir(&root.join("no list")).join(LIST)).unwrap();

        for name in ["live", "crashed", "old list", "no list"] {
            let root = root.join(name);
            let (log, report) = Log::open(&root, copy(1), &options()).await.unwrap();
            assert_eq!(report.damage, [], "{name}");
            expect_mixed(&log, 0..32, LEN).await;

            // The segment is known to be of version 2, and an earlier time does not lower its
            // latest.
            let batch = Batch::from(vec![record(32, LEN).at(due(12))]);
            log.append(batch.stamped(STORED), None).await.unwrap();
            log.close().await.unwrap();

            let dir = dir(&root);
            let want = [(12, false, WallMs(0)), (33, true, due(24))];
            assert_eq!(noted(&dir), want, "{name}");
            assert_eq!((versions(&dir), version(&dir.join(LIST))), (vec![1, 2], 2));
            let meta = fs::read(dir.join("meta")).unwrap();
            assert!(meta.chunks(4096).all(|slot| slot[8] <= 1), "{name}");
            assert!(offline::verify(&root).unwrap().is_clean(), "{name}");
        }
    });
}

#[test]
fn a_group_of_plain_frames_and_others_goes_to_one_segment_of_version_2() {
    run("extras-group", |root| async move {
        let log = filled(&root, 8).await;
        let group = [8..11, 11..14].map(|numbers| log.submit(stamped(numbers, LEN), None));
        for pending in group {
            pending.unwrap().durable().await.unwrap();
        }
        expect_mixed(&log, 0..14, LEN).await;
        let files = segment_files(log.dir());
        let flags: Vec<_> = frames(&files[1]).iter().map(|frame| frame.1[20]).collect();
        assert_eq!((versions(log.dir()), flags), (vec![1, 2], vec![0, 2 | 4]));
    });
}

#[test]
fn age_counts_from_the_latest_due_time_and_bytes_spare_nothing() {
    run("extras-retain", |root| async move {
        // The two records fill a segment, whatever the disk's block.
        let large = |at: WallMs| Batch::from(vec![record(0, 40_000).at(at), record(1, 0)]);
        let late = due(24);
        let early = due(12);

        for by_age in [true, false] {
            let log = filled(&root.join(by_age.to_string()), 12).await;
            for at in [late, early] {
                log.append(large(at).stamped(STORED), None).await.unwrap();
            }
            log.stamp(STORED);
            assert_eq!(versions(log.dir()), [1, 2, 2]);

            assert_eq!(log.retain(Some(late), None).await.unwrap(), 12);
            assert_eq!(log.retain(Some(late), None).await.unwrap(), 0);

            let (before, max_bytes) = match by_age {
                true => (WallMs(late.0 + 1), None),
                false => (late, Some(40_000)),
            };
            assert_eq!(log.retain(Some(before), max_bytes).await.unwrap(), 4);

            // With its last such segment the log is of version 1 again.
            log.append(stamped(0..1, LEN), None).await.unwrap();
            log.clone().close().await.unwrap();
            let list = log.dir().join(LIST);
            assert_eq!((versions(log.dir()), version(&list)), (vec![1], 1));
        }
    });
}

#[test]
fn an_idle_segment_that_is_not_due_is_neither_sealed_nor_deleted() {
    run("extras-idle", |root| async move {
        let log = filled(&root, 16).await;
        log.stamp(STORED);
        assert_eq!(log.retain(Some(due(12)), None).await.unwrap(), 12);
        fill(&log, 16..20).await;
        assert_eq!(versions(log.dir()), [2]);
        expect_mixed(&log, 12..20, LEN).await;
    });
}

async fn open_staging(root: &Path) -> Result<Staging, StageError> {
    Staging::open_or_create(root, key(), MOVE, &options()).await
}

/// Stages up to so many bytes of each segment.
async fn stage(log: &Log, staging: &mut Staging, chunk_bytes: usize, max_bytes: u64) {
    for segment in log.manifest().segments {
        let bytes = fs::read(log.segment_path(segment.id).unwrap()).unwrap();
        let staged = staging.progress().into_iter().find(|s| s.id == segment.id);
        let mut at = staged.map_or(0, |s| s.durable_len);
        let to = segment.durable_len.min(max_bytes);
        for chunk in bytes[at as usize..to as usize].chunks(chunk_bytes) {
            let buffer = StageBuf::copy_of(chunk);
            staging.write(segment.id, at, buffer).await.unwrap();
            at += chunk.len() as u64;
        }
    }
    staging.sync().await.unwrap();
}

fn staged_json(staging: &Staging) -> String {
    fs::read_to_string(staging.dir().join("staged.json")).unwrap()
}

#[test]
fn a_move_keeps_versions_and_due_times_in_chunks_of_any_size() {
    run("extras-move", |root| async move {
        let log = filled(&root.join("source"), 32).await;
        let capture = log.manifest();

        let (pos, frame) = frames(&segment_files(log.dir())[1]).remove(3);
        let payload_len = u32::from_le_bytes(frame[8..12].try_into().unwrap());
        let within_latest_due = pos + 72 + u64::from(payload_len) - 13;
        let mark = InstallMark {
            move_id: MOVE,
            handoff_id: Some(HandoffId(41)),
        };

        for chunk_bytes in [7, 97, 4096, 1 << 20] {
            let at = root.join(chunk_bytes.to_string());
            // The copy is interrupted, resumed, installed, rolled back and installed again.
            let mut staging = open_staging(&at).await.unwrap();
            stage(&log, &mut staging, chunk_bytes, within_latest_due).await;
            drop(staging);

            for is_rolled_back in [true, false] {
                let mut staging = open_staging(&at).await.unwrap();
                assert!(staged_json(&staging).contains("\"version\":2"));
                stage(&log, &mut staging, chunk_bytes, u64::MAX).await;
                install(&mut staging, &at, 2, &capture).await;
                staging.finish(&capture, mark, copy(2)).await.unwrap();

                let dir = layout::partition_dir(&at, copy(2));
                let want = [(12, false, WallMs(0)), (32, true, due(24))];
                assert_eq!(noted(&dir), want, "chunks of {chunk_bytes}");
                assert_eq!(version(&dir.join(LIST)), 2);

                if is_rolled_back {
                    roll_back_install(&at, copy(2), MOVE).await.unwrap();
                } else {
                    let (moved, _) = Log::open(&at, copy(2), &options()).await.unwrap();
                    expect_mixed(&moved, 0..32, LEN).await;
                }
            }
        }
    });
}

fn is_newer(error: StorageError) -> bool {
    matches!(
        error,
        StorageError::NewerVersion {
            found: 5,
            supported: 4,
            ..
        }
    )
}

#[test]
fn a_plain_staging_is_of_version_1_and_one_of_a_newer_version_is_refused() {
    run("extras-staged", |root| async move {
        let log = filled(&root.join("source"), 12).await;
        let mut staging = open_staging(&root).await.unwrap();
        stage(&log, &mut staging, 4096, u64::MAX).await;
        let json = staged_json(&staging);
        let file = staging.dir().join("staged.json");
        assert!(json.contains("\"version\":1") && !json.contains("last_due_ms"));
        drop(staging);
        fs::write(file, json.replace("\"version\":1", "\"version\":5")).unwrap();
        let Err(StageError::Storage(error)) = open_staging(&root).await else {
            panic!("the staging is not refused");
        };
        assert!(is_newer(error));
    });
}

/// Asserts that a log is refused as newer, and stays as it is.
async fn expect_refused(root: &Path) {
    let content = || {
        let mut files = segment_files(&dir(root));
        files.extend([LIST, "meta"].map(|name| dir(root).join(name)));
        files.iter().map(|f| fs::read(f).ok()).collect::<Vec<_>>()
    };
    let before = content();
    assert!(
        Log::open(root, copy(1), &options())
            .await
            .is_err_and(is_newer)
    );
    assert!(offline::verify(root).is_err_and(is_newer));
    assert!(content() == before, "a file has changed");
}

#[test]
fn a_list_of_a_newer_version_is_refused() {
    run("extras-list", |root| async move {
        filled(&root, 16).await.close().await.unwrap();
        let file = dir(&root).join(LIST);
        patch(&file, 8, &[5]);
        let bytes = fs::read(&file).unwrap();
        let crc_at = bytes.len() - 4;
        let crc = crc32c::crc32c(&bytes[..crc_at]);
        patch(&file, crc_at as u64, &crc.to_le_bytes());
        expect_refused(&root).await;
    });
}

#[test]
fn a_last_frame_with_an_unknown_flag_is_refused_and_not_cut() {
    run("extras-flag", |root| async move {
        let log = filled(&root.join("live"), 8).await;
        for flag in [32_u16, 1 << 15] {
            let root = root.join(flag.to_string());
            copy_tree(log.dir(), &dir(&root));
            let file = &segment_files(&dir(&root))[0];
            let ident = SegmentHeader::decode(&fs::read(file).unwrap())
                .unwrap()
                .ident;

            let (pos, mut frame) = frames(file).remove(1);
            frame[20..22].copy_from_slice(&flag.to_le_bytes());
            patch(file, pos, &frame);

            // Under a wrong checksum the flag is only a torn tail.
            let torn = root.join("torn");
            copy_tree(&dir(&root), &dir(&torn));
            let (_, report) = Log::open(&torn, copy(1), &options()).await.unwrap();
            assert_eq!(report.cut.map(|cut| cut.end), Some(Offset(4)));

            let crc = crc32c::crc32c_append(ident.seed(), &frame[8..72]);
            patch(file, pos + 4, &crc.to_le_bytes());
            expect_refused(&root).await;
        }
    });
}

/// A record of so many bytes, with all the headers that a producer may give and a dead letter's on
/// top.
fn fullest(bytes: usize) -> Record {
    let plain = Record::new(vec![7; bytes - 3]).key("key");
    let full = (0..64).fold(plain, |record, n| {
        record.header(&format!("{n:0256}"), [n; 768])
    });
    let reason = "r".repeat(narad_core::defaults::NACK_REASON_MAX_BYTES);
    let story = DeadLetterHeaders {
        topic: "orders",
        partition: PartitionIndex(3),
        offset: Offset(u64::MAX),
        deliveries: 5,
        dead_at: STORED,
        reason: Some(&reason),
        detail: Some(&reason.repeat(8)),
    };
    let full = full.with_dead_letter_headers(story).at(due(12));
    let checked = full.extras.as_ref().check(Sender::Forwarder);
    assert_eq!(checked, Ok(()));
    full
}

#[test]
fn the_largest_record_with_the_fullest_headers_goes_through_a_wal_and_a_log() {
    run("extras-largest", |root| async move {
        let entry = |bytes| WalEntry {
            topic: TopicId(7),
            partition: PartitionIndex(3),
            pinned: true,
            record: fullest(bytes),
        };
        let largest = entry(MAX_RECORD_BYTES);
        let beyond = entry(MAX_RECORD_BYTES + 1);
        let wal_options = WalOptions {
            cap_bytes: 16 << 20,
            reroute_bytes: 0,
            log: options(),
        };
        let wal_dir = root.join("shards/0/wal");
        let (wal, _) = Wal::open(&wal_dir, &wal_options).await.unwrap();
        let refused = wal.append(vec![beyond.clone()]).await;
        assert!(matches!(refused, Err(AppendError::TooLarge { .. })));
        wal.append(vec![largest.clone()]).await.unwrap();
        wal.close().await.unwrap();
        let (wal, _) = Wal::open(&wal_dir, &wal_options).await.unwrap();
        let read = wal.read(WalSeq(0), 10, 1).await.unwrap();
        assert!(read == [(WalSeq(1), largest.clone())]);

        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        let refused = log.append(vec![beyond.record], None).await;
        assert!(matches!(refused, Err(AppendError::TooLarge { .. })));
        // The plain record in front makes a batch that is written in place change its encoding.
        let want = [(0, record(0, 100_000)), (1, largest.record)];
        let batch: Batch = want.iter().map(|(_, record)| record.as_ref()).collect();
        log.append(batch.stamped(STORED), None).await.unwrap();
        log.close().await.unwrap();
        fs::remove_file(dir(&root).join(LIST)).unwrap();
        let (log, _) = Log::open(&root, copy(1), &options()).await.unwrap();
        assert!(read_all(&log).await.0 == want);
        expect_spared(&log, &want, "");
    });
}
