//! A short run of the fuzz targets: every file of the corpus, and random changes of each.
//!
//! `NARAD_FUZZ_ROUNDS=1000000 cargo test -p narad-storage-tests --test disk fuzz::` runs longer;
//! `NARAD_WRITE_CORPUS=1` writes the seeds of the corpus again, from files that this version makes.
//! `scripts/fuzz.sh` runs cargo-fuzz on the same functions.

#[path = "../../fuzz/readers.rs"]
mod readers;

use crate::common::extras::stamped;
use crate::common::*;
use crate::fuzzing::{fuzz_corpus, rounds};
use narad_core::ids::{
    Epoch, HandoffId, MoveId, Offset, Origin, PartitionIndex, TopicId, WalId, WalSeq, WallMs,
};
use narad_core::manifest::{InstallMark, SegmentId};
use narad_storage::format::frame::{FrameHeader, frame_len};
use narad_storage::format::list::{IndexPoint, ListEntry, SegmentList, Totals, encode_footer};
use narad_storage::format::meta::Meta;
use narad_storage::format::segment::{Owner, SegmentHeader};
use narad_storage::{Batch, Record, WalEntry};
use std::fs;
use std::path::{Path, PathBuf};

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus")
}

fn fuzz(name: &str) {
    let (_, target) = readers::TARGETS.iter().find(|(n, _)| *n == name).unwrap();
    fuzz_corpus(&corpus().join(name), rounds(10_000), *target);
}

#[test]
fn frames() {
    fuzz("frame");
}

#[test]
fn journals() {
    fuzz("journal");
}

#[test]
fn segments() {
    fuzz("segment");
}

#[test]
fn metas() {
    fuzz("meta");
}

#[test]
fn lists() {
    fuzz("list");
}

#[test]
fn footers() {
    fuzz("footer");
}

#[test]
fn wals() {
    fuzz("wal");
}

#[test]
fn staged_manifests() {
    fuzz("staged");
}

/// The targets repair checksums, so a frame with a wrong record count reaches the record decoder.
#[test]
fn damage_behind_a_checksum_is_reached() {
    let seed = readers::ident().seed();
    let mut bytes = frame_bytes(10, 10, 3, 40, None);
    bytes[16] = 0xff;
    assert_eq!(FrameHeader::decode(&bytes, seed), None);
    // With the checksum repaired, the header announces 255 records and three are present.
    readers::frame(&bytes);
    let at = crc32c::crc32c_append(seed, &bytes[8..72]);
    bytes[4..8].copy_from_slice(&at.to_le_bytes());
    assert_eq!(
        FrameHeader::decode(&bytes, seed).map(|h| h.record_count),
        Some(255)
    );
}

fn frame_bytes(base: u64, durable: u64, count: u64, len: usize, origin: Option<Origin>) -> Vec<u8> {
    frame_of(&records(base, count, len).into(), base, durable, origin)
}

/// The frame of a batch, which is stamped if it has extras.
fn frame_of(batch: &Batch, base: u64, durable: u64, origin: Option<Origin>) -> Vec<u8> {
    let seed = readers::ident().seed();
    let payload = batch.payload();
    let encoding = batch.encoding();
    let header = FrameHeader {
        sparse_end: None,
        payload_len: payload.len() as u32,
        payload_crc: crc32c::crc32c_append(seed, payload),
        record_count: batch.len() as u32,
        base: Offset(base),
        durable_end: Offset(durable),
        first_time: encoding.first_time,
        last_time: batch.iter().last().unwrap().time,
        origin,
        has_extras: encoding.has_extras,
        has_due_stamp: encoding.has_extras,
        has_ids: batch.has_ids(),
    };
    let mut out = header.encode(seed).to_vec();
    out.extend_from_slice(payload);
    out.resize(frame_len(payload.len()), 0);
    out
}

fn segment_bytes(block: usize, groups: &[&[(u64, usize)]]) -> Vec<u8> {
    let header = SegmentHeader {
        ident: readers::ident(),
        block: block as u32,
        created_ms: 1_700_000_000_000,
        has_extras: false,
    };
    let mut out = header.encode().to_vec();
    let mut base = 10;
    for group in groups {
        let durable = base;
        out.resize(out.len().next_multiple_of(block), 0);
        for (count, len) in *group {
            out.extend(frame_bytes(base, durable, *count, *len, None));
            base += count;
        }
    }
    out.resize(out.len().next_multiple_of(block), 0);
    out
}

fn lists_of(segments: u64, marks: u64) -> Vec<u8> {
    let entry = |n: u64| ListEntry {
        stored: WallMs(0),
        id: SegmentId {
            base: Offset(n * 100),
            epoch: Epoch(1 + n / 2),
        },
        totals: Totals {
            len: 4096 * (n + 1),
            digest: 0x1234_5678,
            end: Offset(n * 100 + 100),
            records: 99,
            missing: 1,
            first_time: WallMs(1_000_000),
            last_time: WallMs(1_000_100),
            has_extras: false,
            last_due: WallMs(0),
            has_ids: false,
        },
        active: n + 1 == segments,
    };

    SegmentList {
        owner: Owner::Partition(key()),
        epoch: Epoch(9),
        entries: (0..segments).map(entry).collect(),
        marks: (0..marks)
            .map(|n| (WalId(n + 1), (WalSeq(n * 3), Offset(n))))
            .collect(),
    }
    .encode()
}

fn metas_of(generation: u64, full: bool) -> Vec<u8> {
    Meta {
        has_journal: false,
        owner: Owner::Partition(key()),
        epoch: Epoch(3),
        generation,
        start: Offset(4),
        hwm: Offset(9),
        durable_end: Offset(12),
        frontier: Offset(5),
        cursors: Vec::new(),
        fence: full.then_some((Offset(9), Offset(12))),
        install: full.then_some(InstallMark {
            move_id: MoveId(6),
            handoff_id: Some(HandoffId(7)),
        }),
    }
    .encode()
}

/// Each frame has leased, acked and waiting records.
fn journal_of(frames: usize, records: usize) -> Vec<u8> {
    use narad_core::ids::{MonoMs, Nonce};
    use narad_core::leases::{LeaseTable, LeaseUpdateReceiver, Settle};

    let mut table = LeaseTable::new(Offset(2), Nonce(9));
    let now = MonoMs(5);
    let hwm = Offset(100);
    table.track_changes_for(LeaseUpdateReceiver::Journal);

    let mut file = Vec::new();
    for _ in 0..frames {
        let hows = [
            Settle::Extend { visibility_ms: 900 },
            Settle::Ack,
            Settle::Nack { delay_ms: 70_000 },
        ];
        for how in hows.into_iter().cycle().take(records) {
            let offset = table.reserve_for_delivery(now, hwm, 1, true)[0].from;
            let nonce = table.grant(offset, now, 50).unwrap().nonce;
            table.settle(offset, nonce, how, now).unwrap();
        }

        let frame = narad_storage::format::journal::Frame {
            owner: Owner::Partition(key()),
            epoch: Epoch(3),
            generation: 0,
            hwm,
            time: WallMs(1_000_000),
            update: narad_storage::format::update::encode_update(
                &table.next_sync_update(LeaseUpdateReceiver::Journal, now),
            ),
        };
        file.resize(file.len().next_multiple_of(512), 0);
        file.extend(frame.encode());
    }
    file
}

fn footers_of(points: u64) -> Vec<u8> {
    let points: Vec<_> = (0..points)
        .map(|n| IndexPoint {
            base: Offset(10 + n * 64),
            pos: 512 + (n * 65_536),
            time_before: WallMs(1_000_000 + n),
        })
        .collect();
    encode_footer(readers::ident().seed(), 4096 * 50, &points)
}

fn identity_of(id: u64) -> Vec<u8> {
    narad_storage::readers::wal_identity_bytes(WalId(id))
}

/// The input of the `wal` target: the key, then a value of the same length.
fn entry_of(key: Option<Vec<u8>>) -> Vec<u8> {
    let entry = WalEntry {
        topic: TopicId(5),
        partition: PartitionIndex(6),
        pinned: key.is_some(),
        record: Record {
            key,
            ..record(1, 20)
        },
    };
    let record = narad_storage::readers::wal_record(&entry);
    let key = record.key.unwrap_or_default();
    let value = vec![b'v'; key.len()];
    [key, value].concat()
}

fn staged_of(segments: u64) -> Vec<u8> {
    let segment = |n: u64| {
        format!(
            "{{\"base\":{},\"epoch\":1,\"len\":4096,\"digest\":7,\"end\":{},\"records\":9,\"missing\":1,\
             \"first_time_ms\":5,\"last_time_ms\":6}}",
            n * 10,
            n * 10 + 10
        )
    };
    let segments: Vec<String> = (0..segments).map(segment).collect();
    let segments = segments.join(",");
    format!("{{\"version\":1,\"segments\":[{segments}],\"marks\":[[3,4,5],[6,7,8]],\"told\":null}}")
        .into_bytes()
}

/// The seeds of format 2.
fn seeds_with_extras() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let frame = |from, to| frame_of(&stamped(from..to, 0), from, 10, None);

    let header = SegmentHeader {
        has_extras: true,
        ..SegmentHeader::decode(&segment_bytes(512, &[])).unwrap()
    };
    let frames = [frame(10, 11), frame(11, 16), frame(16, 18)].concat();
    let segment = [&header.encode()[..], &frames].concat();

    let mut list = SegmentList::decode(&lists_of(3, 1)).unwrap();
    let totals = &mut list.entries[1].totals;
    totals.has_extras = true;
    totals.last_due = WallMs(1_800_000_000_000);

    let staged = String::from_utf8(staged_of(2)).unwrap();
    let staged = staged.replace("\"version\":1", "\"version\":2");
    let staged = staged.replacen(":6}", ":6,\"last_due_ms\":9}", 1);

    let saved = "fixtures/v2-extras/partitions/t7-p3-e1/deliveries.0";
    let journal = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(saved)).unwrap();

    vec![
        ("frame", "due", frame(12, 14)),
        ("frame", "extras", frame(11, 16)),
        ("segment", "extras", segment),
        ("list", "extras", list.encode()),
        ("staged", "extras", staged.into_bytes()),
        ("journal", "reason", journal[..512].to_vec()),
    ]
}

/// Checks or writes the seeds. Files that a fuzzer or a failure added are left alone.
#[test]
fn the_corpus_can_be_made_again() {
    let origin = Some(Origin {
        wal: WalId(5),
        seq: WalSeq(77),
    });
    let seeds: Vec<(&str, &str, Vec<u8>)> = vec![
        ("frame", "one", frame_bytes(10, 10, 1, 0, None)),
        ("frame", "many", frame_bytes(1000, 990, 40, 60, None)),
        ("frame", "with-origin", frame_bytes(7, 3, 3, 500, origin)),
        ("segment", "empty", segment_bytes(512, &[])),
        (
            "segment",
            "groups",
            segment_bytes(512, &[&[(1, 30), (3, 200)], &[(2, 700)], &[(9, 5)]]),
        ),
        (
            "segment",
            "large-block",
            segment_bytes(4096, &[&[(4, 300)], &[(1, 6000)]]),
        ),
        ("meta", "one-slot", metas_of(0, true)),
        (
            "meta",
            "two-slots",
            [metas_of(4, false), metas_of(5, true)].concat(),
        ),
        (
            "meta",
            "torn",
            [&metas_of(4, true)[..], &metas_of(5, true)[..2048]].concat(),
        ),
        ("journal", "one", journal_of(1, 1)),
        ("journal", "jobs", journal_of(1, 30)),
        ("journal", "frames", journal_of(4, 5)),
        ("list", "empty", lists_of(0, 0)),
        ("list", "segments", lists_of(5, 0)),
        ("list", "marks", lists_of(2, 20)),
        ("footer", "empty", footers_of(0)),
        ("footer", "one", footers_of(1)),
        ("footer", "many", footers_of(100)),
        ("wal", "identity", identity_of(77)),
        ("wal", "entry", entry_of(None)),
        ("wal", "entry-with-key", entry_of(Some(b"key".to_vec()))),
        (
            "staged",
            "empty",
            b"{\"version\":1,\"segments\":[],\"marks\":[]}".to_vec(),
        ),
        ("staged", "segments", staged_of(3)),
        (
            "staged",
            "newer",
            b"{\"version\":9,\"segments\":[],\"marks\":[]}".to_vec(),
        ),
    ];

    let write = std::env::var_os("NARAD_WRITE_CORPUS").is_some();
    for (target, name, bytes) in seeds.into_iter().chain(seeds_with_extras()) {
        let file = corpus().join(target).join(name);
        if write {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, &bytes).unwrap();
        }
        // Seeds are files of this version's format: they differ only when the format does.
        assert_eq!(fs::read(&file).ok(), Some(bytes), "{}", file.display());
    }
}
