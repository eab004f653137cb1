//! What a fuzzer does with the reader of a log segment, here and in `node/fuzz`.
//!
//! Keeps true: any bytes are read as they are, and once more with their checksums made right, so
//! that harm also reaches what the checksums guard; the reader never panics, and what it returns
//! lies inside the bytes, in order, and is written again as it was.

use super::frame::{
    FRAME_ALIGN, FRAME_HEADER_BYTES, HEADER_BYTES, ScanEnd, SegmentHeader, frame_bytes, frame_crc,
    header_crc, push_frame, scan,
};

/// Reads a segment.
pub(super) fn segment(bytes: &[u8]) {
    check_segment(bytes);
    if bytes.len() >= HEADER_BYTES {
        check_segment(&with_right_checksums(bytes));
    }
}

fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// The header, and everything that can be taken for a frame where one is expected, gets a right
/// checksum.
fn with_right_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    let crc = header_crc(&out[..HEADER_BYTES]);
    put(&mut out, 12, crc);

    let u64_at = |out: &[u8], offset: usize| {
        out[offset..]
            .first_chunk()
            .map_or(0, |b| u64::from_le_bytes(*b))
    };
    let first_index = u64_at(&out, 16);
    let segment_id = u64_at(&out, 24);
    let mut offset = HEADER_BYTES;
    let mut index = first_index;
    while offset + FRAME_HEADER_BYTES <= out.len() {
        let len = u64_at(&out, offset) as u32;
        let payload_start = offset + FRAME_HEADER_BYTES;
        let Some(payload) = out.get(payload_start..payload_start.saturating_add(len as usize))
        else {
            offset += FRAME_ALIGN;
            continue;
        };
        if len == 0 {
            offset += FRAME_ALIGN;
            continue;
        }

        let payload = payload.to_vec();
        out[offset + 8..offset + 16].copy_from_slice(&index.to_le_bytes());
        let crc = frame_crc(segment_id, len, &out[offset + 8..payload_start], &payload);
        put(&mut out, offset + 4, crc);
        offset += frame_bytes(payload.len());
        index = index.wrapping_add(1);
    }
    out
}

fn check_segment(bytes: &[u8]) {
    let Ok(header) = SegmentHeader::decode(bytes) else {
        return;
    };
    assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));

    let mut expected_offset = HEADER_BYTES;
    let mut expected_index = Some(header.first_index);
    let (end, scan_end) = scan(bytes, header, |offset, frame| {
        assert_eq!(
            (offset, Some(frame.index)),
            (expected_offset, expected_index)
        );
        expected_index = frame.index.checked_add(1);

        let mut rewritten = Vec::new();
        push_frame(
            &mut rewritten,
            header.segment_id,
            frame.index,
            frame.durable_end,
            frame.payload,
        );
        // The padding behind a payload is in no checksum, and may be cut off at the end.
        let unpadded_len = FRAME_HEADER_BYTES + frame.payload.len();
        assert_eq!(
            bytes.get(offset..offset + unpadded_len),
            Some(&rewritten[..unpadded_len])
        );
        expected_offset = offset + rewritten.len();
    });

    assert_eq!(end, expected_offset);
    match scan_end {
        ScanEnd::Clean => assert!(bytes.iter().skip(end).all(|b| *b == 0)),
        ScanEnd::Torn => assert!(end < bytes.len()),
        ScanEnd::Hole { witness } => assert!(end < witness && witness < bytes.len()),
    }
}
