//! Records inside a frame's payload.
//!
//! What this file keeps true: decoding a payload of any content ends with records or an error, and
//! what was encoded is decoded to the same records.

use crate::limits::RECORD_HEAD_MAX_BYTES;
use narad_core::ids::WallMs;
pub use narad_core::record::{Record, RecordRef};

/// The three varints before key and value. `first` is the time of the payload's first record.
fn head(record: RecordRef<'_>, first: WallMs) -> [u64; 3] {
    [
        zigzag(record.time.0.wrapping_sub(first.0)),
        record.key.map_or(0, |key| key.len() as u64 + 1),
        record.value.len() as u64,
    ]
}

pub(crate) fn head_len(record: RecordRef<'_>, first: WallMs) -> usize {
    head(record, first).into_iter().map(varint_len).sum()
}

/// Writes the head straight into the payload and returns its length. Copying it from a scratch buffer would stall on
/// the stores before it, the previous record's value among them.
///
/// # Panics
/// When `out` is shorter than [`head_len`].
pub(crate) fn put_head(record: RecordRef<'_>, first: WallMs, out: &mut [u8]) -> usize {
    let values = head(record, first).into_iter();
    values.fold(0, |at, value| put_varint(out, at, value))
}

/// Appends a record to a payload whose first record has the time `first`.
pub fn encode(record: RecordRef<'_>, first: WallMs, payload: &mut Vec<u8>) {
    let mut head = [0; RECORD_HEAD_MAX_BYTES];
    let head_len = put_head(record, first, &mut head);
    payload.extend_from_slice(&head[..head_len]);
    payload.extend_from_slice(record.key.unwrap_or_default());
    payload.extend_from_slice(record.value);
}

/// Reads records out of a payload; ends at its end or at the first malformed record.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    first: WallMs,
    left: u32,
}

impl<'a> Records<'a> {
    /// Reads `count` records whose first has the time `first`.
    #[must_use]
    pub const fn new(payload: &'a [u8], first: WallMs, count: u32) -> Self {
        Self {
            rest: payload,
            first,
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

    fn one(&mut self) -> Option<RecordRef<'a>> {
        let time = WallMs(self.first.0.wrapping_add(unzigzag(varint(&mut self.rest)?)));
        let key_len = varint(&mut self.rest)?;
        let value_len = varint(&mut self.rest)?;
        let key = match key_len {
            0 => None,
            n => Some(self.take(n - 1)?),
        };
        let value = self.take(value_len)?;
        Some(RecordRef { time, key, value })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        self.left = self.left.checked_sub(1)?;
        let record = self.one();
        if record.is_none() {
            self.left = 0;
        }
        record
    }
}

const fn zigzag(delta: u64) -> u64 {
    (delta << 1) ^ (((delta as i64) >> 63) as u64)
}

const fn unzigzag(coded: u64) -> u64 {
    (coded >> 1) ^ (coded & 1).wrapping_neg()
}

fn put_varint(out: &mut [u8], mut at: usize, mut value: u64) -> usize {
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

fn varint(bytes: &mut &[u8]) -> Option<u64> {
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
    use crate::format::batch::Batch;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_round_trip(parts in prop::collection::vec(
            (any::<u64>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..20)),
             prop::collection::vec(any::<u8>(), 0..300)), 1..20)) {
            let records: Vec<Record> = parts.into_iter()
                .map(|(t, key, value)| Record { time: WallMs(t), key, value }).collect();
            let batch = Batch::from(records.clone());
            let back: Vec<Record> = Records::new(batch.payload(), records[0].time, records.len() as u32)
                .map(|r| r.to_record()).collect();
            prop_assert_eq!(back, records);
        }

        #[test]
        fn any_bytes_decode_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), n in 0u32..50) {
            prop_assert!(Records::new(&bytes, WallMs(5), n).count() <= n as usize);
            let batch = Batch::decode(&bytes, WallMs(5), n);
            prop_assert_eq!(batch.iter().count(), batch.len());
            for index in 0..batch.len() + 2 {
                prop_assert_eq!(batch.get(index), batch.iter().nth(index));
            }
        }
    }
}
