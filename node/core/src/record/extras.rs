//! A record's extras (headers, due time and dedup id), held in the encoding of `storage/FORMAT.md`.
//!
//! Invariants: empty extras take no bytes; decoding never panics, whatever the input.

use crate::ids::WallMs;
use alloc::vec::Vec;
use core::fmt;

const HAS_AT: u8 = 1;
const HAS_DEDUP_ID: u8 = 2;
/// Never stored: the accepting node turns a delay into a time.
const HAS_DELAY: u8 = 4;
const HAS_ACCEPTED: u8 = 8;
/// What a header takes in a Cap'n Proto message beside its name and value. Counting it keeps a
/// batch of tiny headers within the size of a message.
pub(super) const PER_HEADER_OVERHEAD_BYTES: usize = 32;
/// Headers whose names begin with this are written by Narad.
pub const RESERVED_HEADER_PREFIX: &str = "narad.";

/// A header's name and value, before anybody has checked that the name is text.
type RawHeader<'a> = (&'a [u8], &'a [u8]);

/// A record's due time, delay and deduplication fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fields<'a> {
    /// The record is not delivered before this time.
    pub at: Option<WallMs>,
    /// The delivery delay, counted from when a node accepts the record; 0 is no delay.
    pub delay_ms: u64,
    /// Identifies duplicates of the record.
    pub dedup_id: Option<&'a [u8]>,
    /// When a node accepted a record that has a dedup id.
    pub accepted: Option<WallMs>,
}

/// Headers, a due time and a dedup id.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Extras(Vec<u8>);

impl Extras {
    /// Encodes fields and headers.
    pub fn new<'a>(fields: Fields<'_>, headers: impl Iterator<Item = RawHeader<'a>>) -> Self {
        let mut bytes = Vec::new();
        Self::encode(fields, headers, &mut bytes);
        Self(bytes)
    }

    /// Appends the encoded fields and headers to a buffer that several records share.
    pub fn encode<'a>(
        fields: Fields<'_>,
        headers: impl Iterator<Item = RawHeader<'a>>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        // The first byte has the flags, and the second the number of headers.
        out.extend([0, 0]);

        if let Some(at) = fields.at {
            out[start] |= HAS_AT;
            out.extend(at.0.to_le_bytes());
        }
        if let Some(id) = fields.dedup_id {
            out[start] |= HAS_DEDUP_ID;
            put_sized(id, out);
        }
        if fields.delay_ms > 0 {
            out[start] |= HAS_DELAY;
            out.extend(fields.delay_ms.to_le_bytes());
        }
        if let Some(accepted) = fields.accepted {
            out[start] |= HAS_ACCEPTED;
            out.extend(accepted.0.to_le_bytes());
        }

        for (name, value) in headers {
            // The count may saturate, because validation refuses a record with that many headers.
            out[start + 1] = out[start + 1].saturating_add(1);
            put_sized(name, out);
            put_sized(value, out);
        }

        // Empty extras take no bytes.
        if out[start..] == [0, 0] {
            out.truncate(start);
        }
    }

    /// A borrowed view of the extras.
    #[inline]
    pub fn as_ref(&self) -> ExtrasRef<'_> {
        ExtrasRef(&self.0)
    }

    /// The headers, in the order in which they were given.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.as_ref().headers()
    }

    /// The id by which duplicates of the record are dropped.
    pub fn dedup_id(&self) -> Option<&[u8]> {
        self.as_ref().fields().dedup_id
    }

    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.as_ref().header(name)
    }

    /// The time before which the record is not delivered.
    pub fn at(&self) -> Option<WallMs> {
        self.as_ref().at()
    }
}

impl From<Vec<u8>> for Extras {
    /// Wraps bytes that [`Self::encode`] has written.
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

/// Borrowed [`Extras`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ExtrasRef<'a>(pub &'a [u8]);

impl<'a> ExtrasRef<'a> {
    /// Whether the record has no headers, due time or dedup id.
    #[inline]
    pub const fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// The bytes that the extras add to a record's size.
    #[inline]
    pub fn cost_bytes(self) -> usize {
        let count = self.0.get(1).copied().unwrap_or(0);
        self.0.len() + usize::from(count) * PER_HEADER_OVERHEAD_BYTES
    }

    /// Copies the borrowed extras into owned ones.
    pub fn to_extras(self) -> Extras {
        Extras(self.0.to_vec())
    }

    /// A copy with the same headers, whose due time and dedup fields are edited by `change`.
    #[must_use]
    pub fn with(self, change: impl FnOnce(&mut Fields<'a>)) -> Extras {
        let mut fields = self.fields();
        change(&mut fields);
        let mut bytes = Vec::with_capacity(self.0.len() + 2 * size_of::<WallMs>());
        Extras::encode(fields, self.raw_headers(), &mut bytes);
        Extras(bytes)
    }

    /// A copy without the dedup id, so that a record stored again on purpose is not dropped as a
    /// duplicate.
    pub fn without_dedup_id(self) -> Extras {
        self.with(|fields| (fields.dedup_id, fields.accepted) = (None, None))
    }

    /// Splits the encoding into the due time and dedup fields, and the undecoded headers.
    fn split(self) -> Option<(Fields<'a>, &'a [u8])> {
        let ([flags, _], mut rest) = self.0.split_first_chunk()?;
        let mut fields = Fields::default();
        if flags & HAS_AT != 0 {
            fields.at = Some(WallMs(take_u64(&mut rest)?));
        }
        if flags & HAS_DEDUP_ID != 0 {
            fields.dedup_id = Some(take_sized(&mut rest)?);
        }
        if flags & HAS_DELAY != 0 {
            fields.delay_ms = take_u64(&mut rest)?;
        }
        if flags & HAS_ACCEPTED != 0 {
            fields.accepted = Some(WallMs(take_u64(&mut rest)?));
        }
        Some((fields, rest))
    }

    /// Decodes the record's due time, delay and deduplication fields.
    pub fn fields(self) -> Fields<'a> {
        self.split().unwrap_or_default().0
    }

    /// The time before which the record is not delivered.
    #[inline]
    pub fn at(self) -> Option<WallMs> {
        let ([flags, _], mut rest) = self.0.split_first_chunk()?;
        (flags & HAS_AT != 0).then(|| take_u64(&mut rest).map(WallMs))?
    }

    /// Whether the record has a dedup id.
    #[inline]
    pub fn has_dedup_id(self) -> bool {
        self.0
            .first()
            .is_some_and(|flags| flags & HAS_DEDUP_ID != 0)
    }

    /// The headers, with their names as bytes.
    pub fn raw_headers(self) -> impl Iterator<Item = RawHeader<'a>> + Clone {
        let mut rest = self.split().unwrap_or_default().1;
        core::iter::from_fn(move || Some((take_sized(&mut rest)?, take_sized(&mut rest)?)))
    }

    /// The headers that a producer has given.
    pub(crate) fn producers_headers(self) -> impl Iterator<Item = RawHeader<'a>> {
        self.raw_headers()
            .filter(|(name, _)| !name.starts_with(RESERVED_HEADER_PREFIX.as_bytes()))
    }

    /// The headers, in the order in which they were given.
    pub fn headers(self) -> impl Iterator<Item = (&'a str, &'a [u8])> + Clone {
        self.raw_headers()
            .filter_map(|(name, value)| Some((str::from_utf8(name).ok()?, value)))
    }

    /// The value of a header.
    pub fn header(self, name: &str) -> Option<&'a [u8]> {
        let mut all = self.raw_headers();
        all.find_map(|(other, value)| (other == name.as_bytes()).then_some(value))
    }
}

impl fmt::Debug for ExtrasRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_list();
        if self.fields() != Fields::default() {
            list.entry(&self.fields());
        }
        for (name, value) in self.raw_headers() {
            let name = name.escape_ascii();
            let value = value.escape_ascii();
            list.entry(&format_args!("{name}={value}"));
        }
        list.finish()
    }
}

impl fmt::Debug for Extras {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_ref().fmt(f)
    }
}

fn put_sized(bytes: &[u8], out: &mut Vec<u8>) {
    let mut len = bytes.len();
    while len >= 0x80 {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }
    out.push(len as u8);
    out.extend_from_slice(bytes);
}

fn take_sized<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut len = 0_u64;
    for (at, byte) in rest.iter().enumerate().take(9) {
        len |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            let taken;
            (taken, *rest) = rest[at + 1..].split_at_checked(len.try_into().ok()?)?;
            return Some(taken);
        }
    }
    None
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let bytes;
    (bytes, *rest) = rest.split_first_chunk()?;
    Some(u64::from_le_bytes(*bytes))
}
