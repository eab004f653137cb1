//! The client's plain and full record types. Programs build the plain one with a struct literal, so
//! adding a field would break them.

use narad_core::ids::WallMs;
pub use narad_core::record::{Record as FullRecord, RecordRef as FullRecordRef};
use std::time::Duration;

/// A record without headers, a due time or a dedup id. The calls whose names end in `_full` take
/// and give a [`FullRecord`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The record's timestamp; with 0, the node that accepts the record sets it.
    pub time: WallMs,
    /// The key; `None` is no key, which is not the same as an empty one.
    pub key: Option<Vec<u8>>,
    /// The record's payload.
    pub value: Vec<u8>,
}

impl Record {
    /// Creates a record with this payload, and no key or timestamp.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        FullRecord::new(value).into()
    }

    /// Sets the record's key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Adds a header to the record; see [`FullRecord::header`].
    pub fn header(self, name: &str, value: impl AsRef<[u8]>) -> FullRecord {
        FullRecord::from(self).header(name, value)
    }

    /// Delays the record's delivery; see [`FullRecord::delay`].
    pub fn delay(self, delay: Duration) -> FullRecord {
        FullRecord::from(self).delay(delay)
    }

    /// Sets the id by which duplicates of the record are dropped; see [`FullRecord::dedup_id`].
    pub fn dedup_id(self, id: impl AsRef<[u8]>) -> FullRecord {
        FullRecord::from(self).dedup_id(id)
    }

    /// Schedules the record's delivery for a point in time; see [`FullRecord::at`].
    pub fn at(self, time: WallMs) -> FullRecord {
        FullRecord::from(self).at(time)
    }

    /// Bytes of key and value.
    pub fn bytes(&self) -> usize {
        self.as_ref().bytes()
    }

    /// Borrows the record as a `RecordRef`.
    pub fn as_ref(&self) -> RecordRef<'_> {
        RecordRef {
            time: self.time,
            key: self.key.as_deref(),
            value: &self.value,
        }
    }
}

/// A borrowed [`Record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The record's timestamp; with 0, the node that accepts the record sets it.
    pub time: WallMs,
    /// The record's key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The record's payload.
    pub value: &'a [u8],
}

impl RecordRef<'_> {
    /// Bytes of key and value.
    pub fn bytes(&self) -> usize {
        FullRecordRef::from(*self).bytes()
    }

    /// Copies the key and value into an owned record.
    pub fn to_record(&self) -> Record {
        FullRecordRef::from(*self).to_record().into()
    }
}

impl From<Record> for FullRecord {
    fn from(Record { time, key, value }: Record) -> Self {
        Self {
            time,
            key,
            value,
            ..Self::default()
        }
    }
}

impl From<FullRecord> for Record {
    fn from(
        FullRecord {
            time, key, value, ..
        }: FullRecord,
    ) -> Self {
        Self { time, key, value }
    }
}

impl<'a> From<RecordRef<'a>> for FullRecordRef<'a> {
    #[inline]
    fn from(RecordRef { time, key, value }: RecordRef<'a>) -> Self {
        Self {
            time,
            key,
            value,
            ..Self::default()
        }
    }
}
