//! The record type shared by the wire protocol, the node and storage.

use crate::ids::WallMs;
use alloc::vec::Vec;
use core::time::Duration;

mod dead_letter;
mod extras;
mod rules;

pub use dead_letter::{DeadLetterHeaders, header};
pub use extras::{Extras, ExtrasRef, Fields, RESERVED_HEADER_PREFIX};
pub use rules::{EXTRAS_MAX_BYTES, InvalidExtras, Sender};

/// One record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Record time; 0 lets the accepting node's clock decide.
    pub time: WallMs,
    /// The key; `None` is no key, which is not the same as an empty one.
    pub key: Option<Vec<u8>>,
    /// The record's payload.
    pub value: Vec<u8>,
    /// The record's headers, due time and dedup id.
    pub extras: Extras,
}

impl Record {
    /// A record that has only a value.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            value: value.into(),
            ..Self::default()
        }
    }

    /// Sets the record's key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets a header, replacing any other of that name.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let old = self.extras.as_ref();
        let name = name.as_bytes();
        let others = old.raw_headers().filter(|(other, _)| *other != name);
        self.extras = Extras::new(old.fields(), others.chain([(name, value.as_ref())]));
        self
    }

    /// Delays the record's delivery by this long after a node has accepted it.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        let delay_ms = delay.as_nanos().div_ceil(1_000_000);
        self.timed(None, delay_ms.try_into().unwrap_or(u64::MAX))
    }

    /// Delays the record's delivery until this time.
    #[must_use]
    pub fn at(self, time: WallMs) -> Self {
        self.timed(Some(time), 0)
    }

    /// Sets the record's dedup id. Within its topic's window, a further record with the same key
    /// and id is not stored.
    #[must_use]
    pub fn dedup_id(mut self, id: impl AsRef<[u8]>) -> Self {
        let old = self.extras.as_ref();
        self.extras = old.with(|fields| fields.dedup_id = Some(id.as_ref()));
        self
    }

    fn timed(mut self, at: Option<WallMs>, delay_ms: u64) -> Self {
        self.extras = self
            .extras
            .as_ref()
            .with(|fields| (fields.at, fields.delay_ms) = (at, delay_ms));
        self
    }

    /// The same record as one to be produced again: it keeps its producer's headers, and loses its
    /// due time, its dedup id and the `narad.` headers.
    #[must_use]
    pub fn without_delivery_metadata(mut self) -> Self {
        self.extras = Extras::new(Fields::default(), self.extras.as_ref().producers_headers());
        self
    }

    /// The record's size: key, value and extras; see [`RecordRef::bytes`].
    #[inline]
    pub fn bytes(&self) -> usize {
        self.as_ref().bytes()
    }

    /// A borrowed view of the record.
    #[inline]
    pub fn as_ref(&self) -> RecordRef<'_> {
        RecordRef {
            time: self.time,
            key: self.key.as_deref(),
            value: &self.value,
            extras: self.extras.as_ref(),
        }
    }
}

/// One record, borrowed from a message or a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// Record time; 0 lets the accepting node's clock decide.
    pub time: WallMs,
    /// The record's key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The record's payload.
    pub value: &'a [u8],
    /// The record's headers, due time and dedup id.
    pub extras: ExtrasRef<'a>,
}

impl<'a> RecordRef<'a> {
    /// The size that a topic's limit for one record counts: key and value.
    #[inline]
    pub fn content_bytes(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.value.len()
    }

    /// The size that batches, buffers and metrics count: key, value and extras.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.content_bytes() + self.extras.cost_bytes()
    }

    /// The bytes that choose the record's partition: its key, else its dedup id.
    pub fn routing_key(&self) -> Option<&'a [u8]> {
        self.key.or_else(|| self.extras.fields().dedup_id)
    }

    /// Copies the borrowed record into an owned one.
    pub fn to_record(&self) -> Record {
        Record {
            time: self.time,
            key: self.key.map(<[u8]>::to_vec),
            value: self.value.to_vec(),
            extras: self.extras.to_extras(),
        }
    }
}

#[cfg(test)]
mod tests;
