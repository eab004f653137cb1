//! The fuzz targets for the decoders of disk bytes: one function for each structure.
//!
//! Invariants: every function takes any bytes. The input is decoded as it is, and again with
//! repaired checksums, so that mutations reach the code behind the checksums. A decoder never
//! panics, never returns more than its input can hold, and its result survives a round trip.

use narad_core::ids::{
    Epoch, MonoMs, Nonce, Offset, PartitionIndex, PartitionKey, TopicId, WallMs,
};
use narad_core::leases::{LeaseTable, LeaseUpdateReceiver};
use narad_core::manifest::SegmentId;
use narad_core::record::{Extras, ExtrasRef, Sender};
use narad_storage::format::frame::{FRAME_MAGIC, FrameHeader};
use narad_storage::format::journal::Content;
use narad_storage::format::list::{SegmentList, Totals, decode_footer, encode_footer, footer_len};
use narad_storage::format::meta::{self, Meta};
use narad_storage::format::record::{Record, Records};
use narad_storage::format::segment::{Owner, SegmentHeader, SegmentIdent};
use narad_storage::format::update::{decode_update, encode_update};
use narad_storage::limits::{
    FRAME_ALIGN_BYTES, FRAME_HEADER_BYTES, MAX_MARKS, MAX_SEGMENTS, META_SLOT_BYTES,
    SEGMENT_HEADER_BYTES,
};
use narad_storage::{Batch, FrameScanner, ScanEvent, readers};

/// A reader under test.
pub(crate) type Target = fn(&[u8]);

/// The targets, by the names of their corpora.
pub(crate) const TARGETS: [(&str, Target); 8] = [
    ("frame", frame),
    ("segment", segment),
    ("meta", meta_file),
    ("list", list),
    ("footer", footer),
    ("wal", wal),
    ("staged", staged),
    ("journal", journal_file),
];

/// The identity under which the input is decoded.
pub(crate) fn ident() -> SegmentIdent {
    SegmentIdent {
        owner: Owner::Partition(PartitionKey {
            topic: TopicId(7),
            partition: PartitionIndex(3),
        }),
        id: SegmentId {
            base: Offset(10),
            epoch: Epoch(1),
        },
    }
}

fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Bytes with the checksum over everything before `at` written there.
fn with_checksum(bytes: &[u8], seed: u32, at: usize) -> Vec<u8> {
    let mut out = bytes.to_vec();
    let crc = crc32c::crc32c_append(seed, &out[..at]);
    put(&mut out, at, crc);
    out
}

/// One frame: its header and the records in it.
pub(crate) fn frame(bytes: &[u8]) {
    let seed = ident().seed();
    one_frame(bytes, seed);
    if bytes.len() >= FRAME_HEADER_BYTES {
        let mut repaired = bytes.to_vec();
        put(&mut repaired, 0, FRAME_MAGIC);
        let crc = crc32c::crc32c_append(seed, &repaired[8..FRAME_HEADER_BYTES]);
        put(&mut repaired, 4, crc);
        one_frame(&repaired, seed);
    }
}

fn one_frame(bytes: &[u8], seed: u32) {
    let Some(header) = FrameHeader::decode(bytes, seed) else {
        return;
    };
    assert_eq!(
        FrameHeader::decode(&header.encode(seed), seed),
        Some(header)
    );
    assert!(header.end() > header.base && header.durable_end <= header.base);
    assert!(header.total_len() >= FRAME_HEADER_BYTES as u64);

    let payload = &bytes[FRAME_HEADER_BYTES..];
    let payload = &payload[..payload.len().min(header.payload_len as usize)];
    if let Some(kept) = narad_storage::format::sparse::decode(&header, payload) {
        assert!(
            kept.iter()
                .all(|(offset, _)| (header.base..header.end()).contains(offset))
        );
    }

    let records: Vec<_> = Records::new(payload, header.encoding(), header.record_count).collect();
    let mut content = 0;
    for record in &records {
        content += record.content_bytes() + record.extras.0.len();
        assert!(header.has_extras || record.extras.is_empty());
        one_extras(record.extras);
    }
    assert!(records.len() <= header.record_count as usize && content <= payload.len());

    let again: Batch = records.iter().copied().collect();
    let read = Records::new(again.payload(), again.encoding(), u32::MAX);
    assert!(read.eq(records));
}

/// The extras of one record, and the checks that a node makes when a salvage sends them on.
fn one_extras(extras: ExtrasRef<'_>) {
    let fields = extras.fields();
    assert!(fields.at.is_none() || fields.at == extras.at());
    let sizes = extras
        .raw_headers()
        .map(|(name, value)| name.len() + value.len() + 2);
    assert!(sizes.sum::<usize>() <= extras.0.len());
    let again = Extras::new(fields, extras.raw_headers());
    assert_eq!(again.as_ref().fields(), fields);
    assert!(again.as_ref().raw_headers().eq(extras.raw_headers()));
    if extras.check(Sender::Forwarder).is_ok() {
        assert_eq!(extras.headers().count(), extras.raw_headers().count());
    }
    let _ = extras.due(Sender::Forwarder, WallMs(1_800_000_000_000), Some(1));
}

/// A whole segment: header, frames and padding.
pub(crate) fn segment(bytes: &[u8]) {
    let _ = SegmentHeader::decode(bytes);
    check_scan(bytes);
    check_scan(&with_frame_checksums(bytes));
    if bytes.len() >= SEGMENT_HEADER_BYTES {
        let repaired = with_checksum(bytes, 0, SEGMENT_HEADER_BYTES - 4);
        if let Ok(header) = SegmentHeader::decode(&repaired) {
            assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        }
        check_scan(&repaired);
    }
}

/// Repairs the checksums of every frame in the bytes.
fn with_frame_checksums(bytes: &[u8]) -> Vec<u8> {
    let seed = ident().seed();
    let mut out = bytes.to_vec();
    let mut at = 0;
    while at + FRAME_HEADER_BYTES <= out.len() {
        if out[at..at + 4] == FRAME_MAGIC.to_le_bytes() {
            let len = u32::from_le_bytes([out[at + 8], out[at + 9], out[at + 10], out[at + 11]]);
            let from = at + FRAME_HEADER_BYTES;
            if let Some(end) = from.checked_add(len as usize).filter(|e| *e <= out.len()) {
                let crc = crc32c::crc32c_append(seed, &out[from..end]);
                put(&mut out, at + 12, crc);
            }
            let crc = crc32c::crc32c_append(seed, &out[at + 8..from]);
            put(&mut out, at + 4, crc);
        }
        at += FRAME_ALIGN_BYTES;
    }
    out
}

/// Checks that frames are ordered and lie inside the input, and that neither they nor the totals
/// depend on the chunk size.
fn check_scan(bytes: &[u8]) {
    let whole = scan(bytes, bytes.len().max(1));
    for piece in [1 + bytes.len() / 7, 512, 97] {
        assert_eq!(scan(bytes, piece), whole, "in pieces of {piece}");
    }

    let Some((events, totals)) = whole else {
        return;
    };

    let mut pos = 0;
    let mut next = Offset(0);
    for event in events {
        if let ScanEvent::Frame {
            pos: at, header, ..
        } = event
        {
            assert!(at >= pos && header.base >= next, "frames overlap");
            assert!(totals.has_extras || !header.has_extras);
            pos = at + header.total_len();
            next = header.end();
            assert!(
                at + (FRAME_HEADER_BYTES as u64) + u64::from(header.payload_len)
                    <= bytes.len() as u64
            );
        }
    }
    assert!(totals.end >= next);
}

fn scan(bytes: &[u8], piece: usize) -> Option<(Vec<ScanEvent>, Totals)> {
    let mut scanner = FrameScanner::new(ident());
    let mut events = Vec::new();
    for part in bytes.chunks(piece) {
        scanner.feed(part, &mut |e| events.push(e)).ok()?;
    }
    scanner.finish(&mut |e| events.push(e));
    assert_eq!(scanner.fed(), bytes.len() as u64);
    assert_eq!(scanner.digest(), crc32c::crc32c(bytes));
    Some((events, *scanner.edge()))
}

/// The meta file with its two slots.
pub(crate) fn meta_file(bytes: &[u8]) {
    one_meta(bytes);
    let mut repaired = bytes.to_vec();
    for slot in repaired.chunks_exact_mut(META_SLOT_BYTES) {
        let crc = crc32c::crc32c(&slot[..META_SLOT_BYTES - 4]);
        put(slot, META_SLOT_BYTES - 4, crc);
    }
    one_meta(&repaired);
}

fn one_meta(bytes: &[u8]) {
    let Ok(file) = meta::decode_file(bytes) else {
        return;
    };
    assert!(file.damaged.len() <= 2);
    if let Some(newest) = file.newest {
        assert_eq!(Meta::decode(&newest.encode()), Ok(newest));
    }
}

/// The segment list.
pub(crate) fn list(bytes: &[u8]) {
    one_list(bytes);
    if bytes.len() >= 4 {
        one_list(&with_checksum(bytes, 0, bytes.len() - 4));
    }
}

fn one_list(bytes: &[u8]) {
    if let Ok(list) = SegmentList::decode(bytes) {
        assert!(list.entries.len() <= MAX_SEGMENTS && list.marks.len() <= MAX_MARKS);
        assert_eq!(SegmentList::decode(&list.encode()).as_ref(), Ok(&list));
        for entry in &list.entries {
            check_resume(entry.id, entry.totals);
        }
    }
}

/// Checks that a scan resumes from any saved totals, over valid and invalid bytes.
fn check_resume(id: SegmentId, done: Totals) {
    let ident = SegmentIdent { id, ..ident() };
    let header = FrameHeader {
        payload_len: 0,
        payload_crc: ident.seed(),
        record_count: 3,
        base: Offset(done.end.0.wrapping_add(1) & (u64::MAX >> 1)),
        durable_end: Offset(0),
        first_time: WallMs(1),
        last_time: WallMs(1),
        ..FrameHeader::default()
    };
    let mut scanner = FrameScanner::resume(ident, done);
    let fed = [&header.encode(ident.seed())[..], &[0x5a; 24]].concat();
    let sink = &mut |_| {};
    if scanner.feed(&fed, sink).is_ok() {
        scanner.finish(sink);
        assert_eq!(scanner.fed(), done.len + fed.len() as u64);
        assert!(scanner.end() >= done.end || done.len == 0);
        let kept = (scanner.edge().has_extras, scanner.edge().last_due);
        assert!(kept == (done.has_extras, done.last_due) || done.len == 0);
    }
}

/// The footer of a sealed segment.
pub(crate) fn footer(bytes: &[u8]) {
    let seed = ident().seed();
    let Some(len) = footer_len(bytes) else {
        assert_eq!(decode_footer(bytes, seed, 4096), None);
        return;
    };
    one_footer(bytes, seed);
    if (4..=bytes.len()).contains(&len) {
        one_footer(&with_checksum(bytes, seed, len - 4), seed);
    }
}

fn one_footer(bytes: &[u8], seed: u32) {
    let durable_len = u64::from_le_bytes(bytes[16..24].try_into().unwrap_or_default());
    if let Some(points) = decode_footer(bytes, seed, durable_len) {
        assert!(points.len() * 24 <= bytes.len());
        let again = encode_footer(seed, durable_len, &points);
        assert_eq!(decode_footer(&again, seed, durable_len), Some(points));
    }
}

/// The identity file of a WAL, and an entry whose key holds its route. Its value also serves as its
/// extras.
pub(crate) fn wal(bytes: &[u8]) {
    one_identity(bytes);
    if bytes.len() >= 4 {
        one_identity(&with_checksum(bytes, 0, bytes.len() - 4));
    }
    let (key, value) = bytes.split_at(bytes.len() / 2);
    let record = Record {
        time: WallMs(7),
        key: Some(key.to_vec()),
        value: value.to_vec(),
        extras: value.to_vec().into(),
    };
    if let Some(entry) = readers::wal_entry(&record) {
        assert!(entry.record.as_ref().content_bytes() <= bytes.len());
        assert_eq!(entry.record.extras, record.extras);
        let again = readers::wal_record(&entry);
        assert_eq!(readers::wal_entry(&again), Some(entry));
    }
}

fn one_identity(bytes: &[u8]) {
    if let Ok(id) = readers::wal_identity(bytes) {
        assert_eq!(
            readers::wal_identity(&readers::wal_identity_bytes(id)),
            Ok(id)
        );
    }
}

/// The progress file of a staging.
pub(crate) fn staged(bytes: &[u8]) {
    let Ok((segments, marks, again)) = readers::staged(bytes) else {
        return;
    };
    assert!(segments.len() <= bytes.len() && marks.len() <= bytes.len());
    for (id, totals) in &segments {
        check_resume(*id, *totals);
    }
    let read = readers::staged(&again).expect("what was written is read");
    assert_eq!((&read.0, &read.1), (&segments, &marks));
}

/// A file of a journal. The bytes behind a frame's header also count as an update, which is what a
/// peer sends.
pub(crate) fn journal_file(bytes: &[u8]) {
    const END: Offset = Offset(1_000);
    let content = Content::read(std::io::Cursor::new(bytes), |_| true).unwrap();
    assert_eq!(content.file_bytes, bytes.len() as u64);
    assert!(content.frames.len() + content.damage.len() <= bytes.len().div_ceil(512));

    let framed = content.frames.iter().map(|(_, frame)| &frame.update[..]);
    let mut table = LeaseTable::new(Offset(0), Nonce(0));
    let now = MonoMs(500);
    for update in framed
        .chain(bytes.get(64..))
        .filter_map(|bytes| decode_update(bytes).ok())
    {
        assert_eq!(decode_update(&encode_update(&update)).as_ref(), Ok(&update));
        table.apply_sync_update(&update, END, now, 7);
    }

    table.extend_leases_by_grace(now);
    table.expire(now);
    let backlog = table.backlog_breakdown(now, END);
    assert!(
        table.ack_frontier().0 + backlog.acked_ahead + table.tracked_job_count() as u64 <= END.0
    );

    table.start_full_sync(LeaseUpdateReceiver::Journal);
    let mut copy = LeaseTable::new(Offset(0), Nonce(0));
    copy.apply_sync_update(
        &table.next_sync_update(LeaseUpdateReceiver::Journal, now),
        END,
        now,
        0,
    );
    assert!(
        copy.ack_frontier() == table.ack_frontier() && copy.done_ranges().eq(table.done_ranges())
    );
}
