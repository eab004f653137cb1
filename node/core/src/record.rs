//! The record, as clients, the wire and storage all see it.

use crate::ids::WallMs;
use alloc::vec::Vec;

/// One record. Client programs build it with a literal, so a new field would break them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Record time; 0 lets the accepting node's clock decide.
    pub time: WallMs,
    /// The key; `None` is no key, which is not the same as an empty one.
    pub key: Option<Vec<u8>>,
    /// The value.
    pub value: Vec<u8>,
}

impl Record {
    /// A record without key and time.
    #[must_use]
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            time: WallMs(0),
            key: None,
            value: value.into(),
        }
    }

    /// Gives it a key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// The size that every limit and metric counts: key and value.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.as_ref().bytes()
    }

    /// Borrows it.
    #[must_use]
    #[inline]
    pub fn as_ref(&self) -> RecordRef<'_> {
        RecordRef {
            time: self.time,
            key: self.key.as_deref(),
            value: &self.value,
        }
    }
}

/// One record, borrowed from a message or a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// Record time; 0 lets the accepting node's clock decide.
    pub time: WallMs,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value.
    pub value: &'a [u8],
}

impl RecordRef<'_> {
    /// The size that every limit and metric counts: key and value.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.value.len()
    }

    /// Copies it.
    #[must_use]
    pub fn to_record(&self) -> Record {
        Record {
            time: self.time,
            key: self.key.map(<[u8]>::to_vec),
            value: self.value.to_vec(),
        }
    }
}
