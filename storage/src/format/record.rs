//! Records inside a frame's payload.
//!
//! Invariants: decoding a payload of any content ends with records or an error, and
//! what was encoded is decoded to the same records.

use crate::limits::RECORD_HEAD_MAX_BYTES;
use narad_core::ids::WallMs;
use narad_core::record::ExtrasRef;
pub use narad_core::record::{Record, RecordRef};

/// How the records of one payload are encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Encoding {
    /// The time of the first record.
    pub first_time: WallMs,
    /// Each record has a length of extras.
    pub has_extras: bool,
}

impl Encoding {
    /// The varints before a record's bytes.
    fn head(self, record: RecordRef<'_>) -> impl Iterator<Item = u64> {
        let plain = [
            zigzag(record.time.0.wrapping_sub(self.first_time.0)),
            record.key.map_or(0, |key| key.len() as u64 + 1),
            record.value.len() as u64,
        ];
        let extras = self.has_extras.then_some(record.extras.0.len() as u64);
        plain.into_iter().chain(extras)
    }

    pub(crate) fn head_len(self, record: RecordRef<'_>) -> usize {
        self.head(record).map(varint_len).sum()
    }

    /// Writes the head straight into the payload and returns its length. Copying it from a scratch
    /// buffer would stall on the stores before it, the previous record's value among them.
    ///
    /// # Panics
    /// When `out` is shorter than [`Self::head_len`].
    pub(crate) fn put_head(self, record: RecordRef<'_>, out: &mut [u8]) -> usize {
        self.head(record)
            .fold(0, |at, value| put_varint(out, at, value))
    }
}

/// Appends a record without its extras to a payload whose first record has the time `first_time`.
pub fn encode(record: RecordRef<'_>, first_time: WallMs, payload: &mut Vec<u8>) {
    let mut head = [0; RECORD_HEAD_MAX_BYTES];
    let encoding = Encoding {
        first_time,
        has_extras: false,
    };
    let head_len = encoding.put_head(record, &mut head);
    payload.extend_from_slice(&head[..head_len]);
    payload.extend_from_slice(record.key.unwrap_or_default());
    payload.extend_from_slice(record.value);
}

/// Reads records out of a payload; ends at its end or at the first malformed record.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    encoding: Encoding,
    left: u32,
}

impl<'a> Records<'a> {
    /// Reads `count` records.
    pub const fn new(payload: &'a [u8], encoding: Encoding, count: u32) -> Self {
        Self {
            rest: payload,
            encoding,
            left: count,
        }
    }

    /// Bytes of the payload that were not read yet.
    pub(crate) const fn rest_len(&self) -> usize {
        self.rest.len()
    }

    fn take(&mut self, len: u64) -> Option<&'a [u8]> {
        let len = usize::try_from(len).ok()?;
        let (head, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(head)
    }

    fn decode_next(&mut self) -> Option<RecordRef<'a>> {
        let later_ms = unzigzag(varint(&mut self.rest)?);
        let key_len = varint(&mut self.rest)?;
        let value_len = varint(&mut self.rest)?;
        let extras_len = match self.encoding.has_extras {
            true => varint(&mut self.rest)?,
            false => 0,
        };
        Some(RecordRef {
            time: WallMs(self.encoding.first_time.0.wrapping_add(later_ms)),
            key: match key_len {
                0 => None,
                n => Some(self.take(n - 1)?),
            },
            value: self.take(value_len)?,
            extras: ExtrasRef(self.take(extras_len)?),
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        self.left = self.left.checked_sub(1)?;
        let record = self.decode_next();
        if record.is_none() {
            self.left = 0;
        }
        record
    }
}

pub(super) const fn zigzag(delta: u64) -> u64 {
    (delta << 1) ^ (((delta as i64) >> 63) as u64)
}

pub(super) const fn unzigzag(coded: u64) -> u64 {
    (coded >> 1) ^ (coded & 1).wrapping_neg()
}

pub(super) fn put_varint(out: &mut [u8], mut at: usize, mut value: u64) -> usize {
    while value >= 0x80 {
        out[at] = value as u8 | 0x80;
        value >>= 7;
        at += 1;
    }
    out[at] = value as u8;
    at + 1
}

/// Bytes that [`put_varint`] writes: seven bits each.
const fn varint_len(value: u64) -> usize {
    (u64::BITS - (value | 1).leading_zeros()).div_ceil(7) as usize
}

pub(super) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for (i, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            *bytes = &bytes[i + 1..];
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{Batch, StoredRecord};
    use proptest::prelude::*;

    fn bytes(most: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 0..most)
    }

    fn record() -> impl Strategy<Value = Record> {
        let headers = prop::collection::vec(("[a-zß]{1,9}", bytes(200)), 0..4);
        let extras = prop::option::weighted(0.2, (prop::option::of(any::<u64>()), headers));
        (
            any::<u64>(),
            prop::option::of(bytes(20)),
            bytes(300),
            extras,
        )
            .prop_map(|(time, key, value, extras)| {
                let (at, headers) = extras.unwrap_or_default();
                let plain = Record {
                    time: WallMs(time),
                    key,
                    ..Record::new(value)
                };
                let record = headers
                    .iter()
                    .fold(plain, |record, (name, value)| record.header(name, value));
                at.into_iter()
                    .fold(record, |record, at| record.at(WallMs(at)))
            })
    }

    proptest! {
        #[test]
        fn records_round_trip(records in prop::collection::vec(record(), 1..20), room in 0usize..200_000) {
            let mut batch = Batch::with_capacity(records.len(), room);
            records.iter().for_each(|record| batch.push(record.as_ref()));
            let batch = batch.stamped(WallMs(77));
            let has_extras = records.iter().any(|record| !record.extras.as_ref().is_empty());
            prop_assert_eq!(batch.encoding().has_extras, has_extras);
            prop_assert_eq!(batch.crc(5), crc32c::crc32c_append(5, batch.payload()));
            let back = Batch::decode(batch.payload(), batch.encoding(), records.len() as u32);
            let last_due = records.iter().filter_map(|record| record.extras.at()).max();
            prop_assert_eq!(back.last_due(), last_due.unwrap_or_default());
            prop_assert_eq!(back.to_records(), records);
            prop_assert_eq!(StoredRecord::new(&back.into(), 0).unwrap().stored(), Some(WallMs(77)));
        }

        #[test]
        fn any_bytes_decode_without_panic(bytes in bytes(200), n in 0u32..50, has_extras: bool) {
            let encoding = Encoding { first_time: WallMs(5), has_extras };
            prop_assert!(Records::new(&bytes, encoding, n).count() <= n as usize);
            let batch = Batch::decode(&bytes, encoding, n);
            prop_assert_eq!(batch.iter().count(), batch.len());
            for index in 0..batch.len() + 2 {
                prop_assert_eq!(batch.get(index), batch.iter().nth(index));
            }
            let extras = ExtrasRef(&bytes);
            prop_assert!(extras.headers().count() <= extras.raw_headers().count());
            prop_assert!(extras.fields().at.is_none_or(|at| extras.at() == Some(at)));
        }
    }
}
