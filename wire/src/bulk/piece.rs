//! The pieces that answer a request, by which a target follows a growing log.
//!
//! A request names a range of the *log*: positions begin at the named segment and go on
//! through the later ones, each of which begins at the next multiple of 4096. The range may lie
//! beyond the durable end. The source answers it with pieces as the bytes become durable, and with
//! an empty piece while it waits.
//!
//! A piece says whether all its records lie below the source's high-watermark, and so names the end
//! of each frame that arrives whole. It gives no number beyond that, because a copy that has heard
//! of a record cannot be promoted without it.
//!
//! Invariants: a piece lies in one segment; its header and trailer end in a CRC32C.
//!
//! | part of a piece | bytes |
//! | --- | --- |
//! | a [response header](super::header), with its position in the segment and its length | 48 |
//! | segment base, segment epoch, positions of the range that are left after it, CRC32C | 28 |
//! | the segment's bytes | as announced |
//! | the source's times in µs: throttle, disk, socket, busy; CRC32C | 20 |

use super::header::{HeaderError, Reader};
use narad_core::ids::{Epoch, Offset};
use narad_core::manifest::SegmentId;
use narad_core::moves::attribution::SourceTimes;

pub(super) const PLACE_BYTES: usize = 28;
pub(super) const TRAILER_BYTES: usize = 20;

/// Consecutive bytes of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Piece {
    /// The segment; meaningless if the piece is empty.
    pub segment: SegmentId,
    /// The position of the first byte in the segment.
    pub from: u64,
    /// The number of bytes, which may be 0.
    pub len: u64,
    /// Positions of the request that later pieces answer.
    pub rest: u64,
    /// The source shows every record up to the piece's end.
    pub is_below_hwm: bool,
}

fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn without_crc(bytes: &[u8]) -> Result<Reader<'_>, HeaderError> {
    let (bytes, crc) = bytes.split_at(bytes.len() - 4);
    match crc32c::crc32c(bytes).to_le_bytes() == crc {
        true => Ok(Reader { bytes }),
        false => Err(HeaderError::Checksum),
    }
}

impl Piece {
    /// What a response header cannot say about the piece.
    pub(super) fn encode_place(&self) -> Vec<u8> {
        let fields = [self.segment.base.0, self.segment.epoch.0, self.rest];
        with_crc(fields.map(u64::to_le_bytes).concat())
    }

    pub(super) fn decode(
        from: u64,
        len: u64,
        is_below_hwm: bool,
        place: &[u8; PLACE_BYTES],
    ) -> Result<Self, HeaderError> {
        let mut r = without_crc(place)?;
        Ok(Self {
            segment: SegmentId {
                base: Offset(r.u64()),
                epoch: Epoch(r.u64()),
            },
            from,
            len,
            rest: r.u64(),
            is_below_hwm,
        })
    }
}

pub(super) fn encode_trailer(times: SourceTimes) -> Vec<u8> {
    let fields = [
        times.throttle_us,
        times.disk_us,
        times.socket_us,
        times.busy_us,
    ];
    with_crc(fields.map(u32::to_le_bytes).concat())
}

pub(super) fn decode_trailer(bytes: &[u8; TRAILER_BYTES]) -> Result<SourceTimes, HeaderError> {
    let mut r = without_crc(bytes)?;
    Ok(SourceTimes {
        throttle_us: r.u32(),
        disk_us: r.u32(),
        socket_us: r.u32(),
        busy_us: r.u32(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_and_a_trailer_survive_the_wire_and_every_changed_byte_is_noticed() {
        let segment = SegmentId {
            base: Offset(7),
            epoch: Epoch(2),
        };
        let piece = Piece {
            segment,
            from: 512,
            len: 4_096,
            rest: 8_192,
            is_below_hwm: true,
        };
        let times = SourceTimes {
            throttle_us: 1,
            disk_us: 2,
            socket_us: 3,
            busy_us: 4,
        };

        let place: [u8; PLACE_BYTES] = piece.encode_place().try_into().unwrap();
        let trailer: [u8; TRAILER_BYTES] = encode_trailer(times).try_into().unwrap();
        assert_eq!(Piece::decode(512, 4_096, true, &place), Ok(piece));
        assert_eq!(decode_trailer(&trailer), Ok(times));

        for at in 0..PLACE_BYTES {
            let mut place = place;
            let mut trailer = trailer;
            place[at] ^= 0x10;
            trailer[at % TRAILER_BYTES] ^= 0x10;
            assert!(
                Piece::decode(0, 0, false, &place).is_err() && decode_trailer(&trailer).is_err()
            );
        }
    }
}
