//! Request and response headers of the bulk channel.
//!
//! Invariants: both headers have a fixed size, begin with a magic and a version, and end in a
//! CRC32C of the preceding bytes; no field is used before all checks pass. All numbers are
//! little-endian.
//!
//! | request | bytes | | response | bytes |
//! | --- | --- | --- | --- | --- |
//! | magic `NRDQ` | 4 | | magic `NRDA` | 4 |
//! | version (1) | 2 | | version (1) | 2 |
//! | kind (2: [pieces](super::Piece); 1 is retired) | 2 | | status | 2 |
//! | topic incarnation | 8 | | CRC of the request that it answers | 4 |
//! | partition | 4 | | flags | 4 |
//! | flags | 4 | | from | 8 |
//! | move id | 8 | | bytes that follow | 8 |
//! | token | 8 | | durable length at the source | 8 |
//! | segment base, segment epoch | 16 | | zero | 4 |
//! | from, length | 16 | | CRC32C of bytes 0..44 | 4 |
//! | zero | 4 | | | |
//! | CRC32C of bytes 0..76 | 4 | | | |
//!
//! A request's flags are 1 for a drain, 2 to have the high-watermark named, which is always set,
//! and 4 if the target can send receipts.
//! A response's are 1 for bytes below the high-watermark, and 2 if the source wants
//! receipts (`receipts.rs`). Unknown flags are ignored.

use crate::RESPONSE_MAGIC;
use narad_core::ids::{Epoch, MoveId, Offset, PartitionIndex, PartitionKey, TopicId};
use narad_core::manifest::SegmentId;

/// Bytes of a request header.
pub const REQUEST_BYTES: usize = 80;
/// Bytes of a response header.
pub const RESPONSE_BYTES: usize = 48;
/// The protocol version in the bulk channel's request and response headers.
pub const VERSION: u16 = 1;

pub(super) const REQUEST_MAGIC: [u8; 4] = *b"NRDQ";
const KIND_PIECES: u16 = 2;
const FLAG_DRAIN: u32 = 1;
const FLAG_NAME_HWM: u32 = 2;
const FLAG_OFFERS_RECEIPTS: u32 = 4;
const FLAG_BELOW_HWM: u32 = 1;
const FLAG_WANTS_RECEIPTS: u32 = 2;

/// A request as a source has read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReceivedRequest {
    pub(super) range: RangeRequest,
    /// The target sends receipts if it is asked to.
    pub(super) offers_receipts: bool,
    pub(super) crc: u32,
}

/// What a response says beside the fields of [`Response`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseFlags {
    /// The bytes that follow lie below the high-watermark.
    pub(super) is_below_hwm: bool,
    /// The target is to send receipts, for as long as the connection lasts.
    pub(super) wants_receipts: bool,
}

/// A request for bytes of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    /// The moving partition.
    pub key: PartitionKey,
    /// The move that opened the copy session.
    pub move_id: MoveId,
    /// The token that authorizes downloads in this copy session, from the session's manifest.
    pub token: u64,
    /// The segment to read.
    pub segment: SegmentId,
    /// The offset in the segment of the first requested byte; a multiple of 512.
    pub from: u64,
    /// Bytes wanted; a multiple of 512, at least 512, at most
    /// [`RANGE_MAX_BYTES`](crate::limits::RANGE_MAX_BYTES).
    pub len: u64,
    /// Whether the range is the final part of a moving partition whose writes are frozen. Appends
    /// wait for these bytes, so no rate limit applies.
    pub drain: bool,
}

/// The status of a response. The numbers are stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum BulkStatus {
    /// The request was accepted, and the segment's bytes follow this header.
    Ok = 0,
    /// Malformed header, misaligned or too long range. The connection ends.
    BadRequest = 1,
    /// The source has no open copy session for this partition and move.
    NoSession = 2,
    /// The copy session exists, but the request's token is wrong.
    WrongToken = 3,
    /// The copy session does not offer the requested segment.
    NoSegment = 4,
    /// The range reaches beyond the published durable length (which the response carries).
    BeyondDurable = 5,
    /// The segment could not be opened or read at the source.
    Io = 6,
    /// All serving threads are taken; try again shortly. The connection ends.
    Busy = 7,
    /// The request has a newer protocol version than the server knows. The connection ends.
    Unsupported = 8,
    /// The node is stopping. The connection ends.
    Stopping = 9,
}

impl BulkStatus {
    fn from_number(number: u16) -> Option<Self> {
        Some(match number {
            0 => Self::Ok,
            1 => Self::BadRequest,
            2 => Self::NoSession,
            3 => Self::WrongToken,
            4 => Self::NoSegment,
            5 => Self::BeyondDurable,
            6 => Self::Io,
            7 => Self::Busy,
            8 => Self::Unsupported,
            9 => Self::Stopping,
            _ => return None,
        })
    }

    /// Whether the server ends the connection after this answer.
    pub fn ends_connection(self) -> bool {
        match self {
            Self::BadRequest | Self::Busy | Self::Unsupported | Self::Stopping => true,
            Self::Ok
            | Self::NoSession
            | Self::WrongToken
            | Self::NoSegment
            | Self::BeyondDurable
            | Self::Io => false,
        }
    }

    /// Describes the status for operators.
    pub fn explain(self) -> &'static str {
        match self {
            Self::Ok => "the bytes follow",
            Self::BadRequest => "the source could not make sense of the request",
            Self::NoSession => "the source has no open copy session of this move; open it again",
            Self::WrongToken => "the copy session has another token; open the session again",
            Self::NoSegment => "the copy session has published no such segment; refresh it",
            Self::BeyondDurable => {
                "the range reaches beyond what is durable at the source; refresh the session"
            }
            Self::Io => "the source could not read the segment; see its log",
            Self::Busy => "all bulk streams of the source are taken; try again shortly",
            Self::Unsupported => "the source does not know this kind of request; upgrade it first",
            Self::Stopping => "the source is shutting down",
        }
    }
}

/// A response header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response {
    /// Whether the requested bytes follow, or why the request was refused.
    pub status: BulkStatus,
    /// The CRC of the request that this answers; 0 if the request was unreadable.
    pub request_crc: u32,
    /// The offset in the segment of the first byte, echoed from the request.
    pub from: u64,
    /// Bytes that follow; 0 unless the status is `Ok`.
    pub len: u64,
    /// Durable length of the segment as published; 0 where that is not known.
    pub durable_len: u64,
}

/// Why a header was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The bytes do not begin with the bulk channel's magic number.
    #[error("bad magic {0:02x?}: the other side does not speak the bulk protocol")]
    Magic([u8; 4]),
    /// The header was corrupted in transit.
    #[error("header checksum mismatch")]
    Checksum,
    /// A version, kind or status that this program does not know.
    #[error("unknown {what} {number}: the other side may run a newer version")]
    Unknown {
        /// The name of the header field with the unknown value.
        what: &'static str,
        /// The unknown value of the header field.
        number: u16,
    },
}

struct Writer<'a> {
    out: &'a mut [u8],
    at: usize,
}

impl Writer<'_> {
    fn put(&mut self, bytes: &[u8]) {
        self.out[self.at..self.at + bytes.len()].copy_from_slice(bytes);
        self.at += bytes.len();
    }
}

pub(super) struct Reader<'a> {
    pub(super) bytes: &'a [u8],
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (head, tail) = self.bytes.split_at(N);
        self.bytes = tail;
        head.try_into().expect("split at N")
    }

    pub(super) fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.take())
    }

    pub(super) fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.take())
    }

    pub(super) fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }
}

pub(super) fn checked<'a>(bytes: &'a [u8], magic: [u8; 4]) -> Result<Reader<'a>, HeaderError> {
    let mut reader = Reader { bytes };
    let found: [u8; 4] = reader.take();
    if found != magic {
        return Err(HeaderError::Magic(found));
    }
    let (body, crc) = bytes.split_at(bytes.len() - 4);
    if crc32c::crc32c(body).to_le_bytes() != crc {
        return Err(HeaderError::Checksum);
    }
    let version = reader.u16();
    if version != VERSION {
        return Err(HeaderError::Unknown {
            what: "version",
            number: version,
        });
    }
    Ok(reader)
}

const fn flag_if(is_set: bool, flag: u32) -> u32 {
    if is_set { flag } else { 0 }
}

/// Ends a header with its CRC, and returns that.
pub(super) fn seal(bytes: &mut [u8]) -> u32 {
    let (body, end) = bytes.split_at_mut(bytes.len() - 4);
    let crc = crc32c::crc32c(body);
    end.copy_from_slice(&crc.to_le_bytes());
    crc
}

impl RangeRequest {
    /// Returns the header, and the CRC that its response will carry.
    pub fn encode(&self) -> ([u8; REQUEST_BYTES], u32) {
        let offers_receipts = false;
        self.encode_with(offers_receipts)
    }

    pub(super) fn encode_with(&self, offers_receipts: bool) -> ([u8; REQUEST_BYTES], u32) {
        let mut bytes = [0; REQUEST_BYTES];
        let mut writer = Writer {
            out: &mut bytes,
            at: 0,
        };
        writer.put(&REQUEST_MAGIC);
        writer.put(&VERSION.to_le_bytes());
        writer.put(&KIND_PIECES.to_le_bytes());
        writer.put(&self.key.topic.0.to_le_bytes());
        writer.put(&self.key.partition.0.to_le_bytes());
        let flags = FLAG_NAME_HWM
            | flag_if(self.drain, FLAG_DRAIN)
            | flag_if(offers_receipts, FLAG_OFFERS_RECEIPTS);
        writer.put(&flags.to_le_bytes());
        writer.put(&self.move_id.0.to_le_bytes());
        writer.put(&self.token.to_le_bytes());
        writer.put(&self.segment.base.0.to_le_bytes());
        writer.put(&self.segment.epoch.0.to_le_bytes());
        writer.put(&self.from.to_le_bytes());
        writer.put(&self.len.to_le_bytes());
        writer.put(&[0; 4]);
        let crc = seal(&mut bytes);
        (bytes, crc)
    }

    /// Parses a header, and returns the request and its CRC.
    ///
    /// # Errors
    /// [`HeaderError`] if a check fails.
    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Result<(Self, u32), HeaderError> {
        ReceivedRequest::decode(bytes).map(|request| (request.range, request.crc))
    }
}

impl ReceivedRequest {
    pub(super) fn decode(bytes: &[u8; REQUEST_BYTES]) -> Result<Self, HeaderError> {
        let mut reader = checked(bytes, REQUEST_MAGIC)?;
        let number = reader.u16();
        if number != KIND_PIECES {
            let what = "kind";
            return Err(HeaderError::Unknown { what, number });
        }
        let topic = TopicId(reader.u64());
        let partition = PartitionIndex(reader.u32());

        // Unknown flags from a newer peer are ignored.
        let flags = reader.u32();
        let drain = flags & FLAG_DRAIN != 0;

        let range = RangeRequest {
            key: PartitionKey { topic, partition },
            move_id: MoveId(reader.u64()),
            token: reader.u64(),
            segment: SegmentId {
                base: Offset(reader.u64()),
                epoch: Epoch(reader.u64()),
            },
            from: reader.u64(),
            len: reader.u64(),
            drain,
        };
        let _zero = reader.u32();
        Ok(Self {
            range,
            offers_receipts: flags & FLAG_OFFERS_RECEIPTS != 0,
            crc: reader.u32(),
        })
    }
}

impl Response {
    /// Serializes the header, with its CRC.
    pub fn encode(&self) -> [u8; RESPONSE_BYTES] {
        self.encode_with(ResponseFlags::default())
    }

    pub(super) fn encode_with(&self, flags: ResponseFlags) -> [u8; RESPONSE_BYTES] {
        let flags = flag_if(flags.is_below_hwm, FLAG_BELOW_HWM)
            | flag_if(flags.wants_receipts, FLAG_WANTS_RECEIPTS);

        let mut bytes = [0; RESPONSE_BYTES];
        let mut w = Writer {
            out: &mut bytes,
            at: 0,
        };
        w.put(&RESPONSE_MAGIC);
        w.put(&VERSION.to_le_bytes());
        w.put(&(self.status as u16).to_le_bytes());
        w.put(&self.request_crc.to_le_bytes());
        w.put(&flags.to_le_bytes());
        w.put(&self.from.to_le_bytes());
        w.put(&self.len.to_le_bytes());
        w.put(&self.durable_len.to_le_bytes());
        w.put(&[0; 4]);
        seal(&mut bytes);
        bytes
    }

    /// Parses a header.
    ///
    /// # Errors
    /// [`HeaderError`] if a check fails.
    pub fn decode(bytes: &[u8; RESPONSE_BYTES]) -> Result<Self, HeaderError> {
        Self::decode_with(bytes).map(|(response, _)| response)
    }

    pub(super) fn decode_with(
        bytes: &[u8; RESPONSE_BYTES],
    ) -> Result<(Self, ResponseFlags), HeaderError> {
        let mut r = checked(bytes, RESPONSE_MAGIC)?;
        let number = r.u16();
        let status = BulkStatus::from_number(number).ok_or(HeaderError::Unknown {
            what: "status",
            number,
        })?;
        let request_crc = r.u32();
        let bits = r.u32();
        let flags = ResponseFlags {
            is_below_hwm: bits & FLAG_BELOW_HWM != 0,
            wants_receipts: bits & FLAG_WANTS_RECEIPTS != 0,
        };
        let response = Self {
            status,
            request_crc,
            from: r.u64(),
            len: r.u64(),
            durable_len: r.u64(),
        };
        Ok((response, flags))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> RangeRequest {
        RangeRequest {
            key: PartitionKey {
                topic: TopicId(7),
                partition: PartitionIndex(3),
            },
            move_id: MoveId(99),
            token: 0xfeed_f00d,
            segment: SegmentId {
                base: Offset(1_000),
                epoch: Epoch(2),
            },
            from: 512,
            len: 1 << 20,
            drain: true,
        }
    }

    #[test]
    fn headers_survive_the_wire() {
        let (bytes, crc) = request().encode();
        assert_eq!(RangeRequest::decode(&bytes), Ok((request(), crc)));
        let response = Response {
            status: BulkStatus::BeyondDurable,
            request_crc: crc,
            from: 512,
            len: 0,
            durable_len: 4096,
        };
        assert_eq!(Response::decode(&response.encode()), Ok(response));
    }

    #[test]
    fn every_changed_byte_is_noticed() {
        let (good, _) = request().encode();
        let answer = Response {
            status: BulkStatus::Ok,
            request_crc: 1,
            from: 2,
            len: 3,
            durable_len: 4,
        }
        .encode();
        for at in 0..REQUEST_BYTES {
            let mut bad = good;
            bad[at] ^= 0x10;
            assert!(RangeRequest::decode(&bad).is_err(), "byte {at}");
        }
        for at in 0..RESPONSE_BYTES {
            let mut bad = answer;
            bad[at] ^= 0x10;
            assert!(Response::decode(&bad).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_newer_version_is_distinguished_from_damage() {
        let (mut bytes, _) = request().encode();
        bytes[4] = 2;
        seal(&mut bytes);
        assert_eq!(
            RangeRequest::decode(&bytes),
            Err(HeaderError::Unknown {
                what: "version",
                number: 2
            })
        );
    }
}
