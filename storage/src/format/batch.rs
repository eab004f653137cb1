//! A batch of records, held in memory in the encoding of a frame's payload.
//!
//! Invariants: a batch holds exactly its frame's payload, so an append encodes nothing again. A
//! large batch lies in aligned memory with room for the frame header and is written in place. A
//! [`StoredRecord`] keeps its batch alive.

use super::crc;
use super::record::{Encoding, Record, RecordRef, Records};
use crate::aligned::AlignedBuf;
use crate::limits::{
    COMBINE_MIN_BYTES, CRC_STEP_BYTES, DIRECT_MIN_BYTES, FRAME_HEADER_BYTES, PAGE_BYTES,
    RECORD_HEAD_BYTES,
};
use crate::memory::area;
use narad_core::ids::WallMs;
use std::sync::Arc;

/// Most bytes that follow the last record: the latest due time, if the frame has extras, and the
/// store time.
pub(crate) const STAMP_BYTES: usize = 16;

/// Records in log order. Built record by record or from a vector.
#[derive(Debug, Default)]
pub struct Batch {
    bytes: Bytes,
    /// Bytes of the payload so far.
    payload_len: usize,
    /// Where each record but the first begins in the payload.
    starts: Vec<u32>,
    count: usize,
    encoding: Encoding,
    /// The latest due time of any record; 0 if none has one.
    last_due: WallMs,
    has_ids: bool,
    has_keys: bool,
    earliest: WallMs,
    stored: Option<WallMs>,
    last_time: WallMs,
    content: usize,
    largest: usize,
    /// Checksum of the first `crc_at` bytes of the payload, without a seed.
    crc: u32,
    crc_at: usize,
}

#[derive(Debug)]
enum Bytes {
    /// The payload.
    Heap(Vec<u8>),
    /// Room for a header, the payload, and room for padding.
    Aligned(AlignedBuf),
}

impl Default for Bytes {
    fn default() -> Self {
        Self::Heap(Vec::new())
    }
}

impl Batch {
    /// An empty batch with room for `records` records with `content` bytes of keys and values in
    /// all. More may be added.
    pub fn with_capacity(records: usize, content: usize) -> Self {
        let payload = content + records * RECORD_HEAD_BYTES;
        if payload < DIRECT_MIN_BYTES {
            return Self::unaligned(records, content);
        }
        Self {
            bytes: Bytes::Aligned(AlignedBuf::new(buffer_bytes(payload + STAMP_BYTES))),
            starts: Vec::with_capacity(records.saturating_sub(1)),
            ..Self::default()
        }
    }

    /// As [`Self::with_capacity`], for records that are copied again before they are written. No
    /// checksum is computed while it is filled.
    pub fn unaligned(records: usize, content: usize) -> Self {
        let payload = content + records * RECORD_HEAD_BYTES;
        Self {
            bytes: Bytes::Heap(Vec::with_capacity(payload + STAMP_BYTES)),
            starts: Vec::with_capacity(records.saturating_sub(1)),
            ..Self::default()
        }
    }

    /// Copies and indexes a frame's payload; stops at a malformed record.
    pub(crate) fn decode(payload: &[u8], encoding: Encoding, count: u32) -> Self {
        Self::decode_owned(payload.to_vec(), encoding, count)
    }

    /// As [`Self::decode`], without the copy.
    pub(crate) fn decode_owned(payload: Vec<u8>, encoding: Encoding, count: u32) -> Self {
        // A record has at least three bytes.
        let max_records = (count as usize).min(payload.len() / 3);
        let mut batch = Self {
            payload_len: payload.len(),
            starts: Vec::with_capacity(max_records.saturating_sub(1)),
            encoding,
            last_time: encoding.first_time,
            ..Self::default()
        };

        let mut records = Records::new(&payload, encoding, count);
        loop {
            let start = payload.len() - records.rest_len();
            let Some(record) = records.next() else {
                let due_bytes = if encoding.has_extras { 8 } else { 0 };
                let stamp = payload
                    .get(start + due_bytes..)
                    .and_then(|stamp| stamp.try_into().ok())
                    .filter(|_| batch.count == count as usize);
                batch.stored = stamp.map(u64::from_le_bytes).map(WallMs);
                batch.bytes = Bytes::Heap(payload);
                return batch;
            };
            batch.index_record(start, &record);
        }
    }

    /// Adds a record.
    ///
    /// # Panics
    /// When the batch is stamped already, or grows beyond 4 GiB; callers limit batches far below
    /// that.
    pub fn push(&mut self, record: RecordRef<'_>) {
        assert!(self.stored.is_none(), "a stamped batch is complete");

        if !record.extras.is_empty() && !self.encoding.has_extras {
            self.allow_extras();
        }
        if self.count == 0 {
            self.encoding.first_time = record.time;
        }

        let start = self.payload_len;
        let encoding = self.encoding;
        let head_len = encoding.head_len(record);
        self.reserve(head_len + record.bytes());
        encoding.put_head(record, self.extend(head_len));
        if let Some(key) = record.key {
            self.put(key);
        }
        self.put(record.value);
        if encoding.has_extras {
            self.put(record.extras.0);
        }
        self.index_record(start, &record);

        while self.has_running_crc() && self.payload_len - self.crc_at >= CRC_STEP_BYTES {
            // Checksum the bytes while they are still in the CPU cache.
            let chunk_end = self.crc_at + CRC_STEP_BYTES;
            let chunk = &self.payload()[self.crc_at..chunk_end];
            self.crc = crc::append(self.crc, chunk);
            self.crc_at = chunk_end;
        }
    }

    /// Encodes the records so far again, as in a frame with extras.
    #[cold]
    fn allow_extras(&mut self) {
        let plain = self.to_records();
        let bytes = match std::mem::take(&mut self.bytes) {
            Bytes::Heap(mut heap) => {
                heap.clear();
                Bytes::Heap(heap)
            }
            aligned @ Bytes::Aligned(_) => aligned,
        };
        *self = Self {
            bytes,
            starts: Vec::with_capacity(self.starts.capacity()),
            ..Self::default()
        };
        self.encoding.has_extras = true;
        plain.iter().for_each(|record| self.push(record.as_ref()));
    }

    /// Completes the batch with the time at which it is stored.
    #[must_use]
    pub fn stamped(mut self, now: WallMs) -> Self {
        assert!(
            self.stored.replace(now).is_none(),
            "a batch is stamped once"
        );
        self.reserve(STAMP_BYTES);
        if self.encoding.has_extras {
            self.put(&self.last_due.0.to_le_bytes());
        }
        self.put(&now.0.to_le_bytes());
        self
    }

    /// Whether the checksum is computed while the batch is filled.
    fn has_running_crc(&self) -> bool {
        matches!(&self.bytes, Bytes::Aligned(aligned) if aligned.bytes().len() > COMBINE_MIN_BYTES)
    }

    fn index_record(&mut self, start: usize, record: &RecordRef<'_>) {
        if self.count > 0 {
            let start = u32::try_from(start).expect("a batch is far below 4 GiB");
            self.starts.push(start);
        }
        self.earliest = match self.count {
            0 => record.time,
            _ => self.earliest.min(record.time),
        };
        self.count += 1;
        self.last_time = self.last_time.max(record.time);
        self.content += record.bytes();
        self.largest = self.largest.max(record.content_bytes());
        self.has_keys |= record.key.is_some();
        self.has_ids |= record.extras.has_dedup_id();
        self.last_due = self.last_due.max(record.extras.at().unwrap_or_default());
    }

    fn reserve(&mut self, more: usize) {
        let Bytes::Aligned(aligned) = &mut self.bytes else {
            return;
        };
        if buffer_bytes(self.payload_len + more) > aligned.bytes().len() {
            let mut larger = AlignedBuf::new(buffer_bytes(2 * self.payload_len + more));
            let used = FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + self.payload_len;
            larger.bytes_mut()[used.clone()].copy_from_slice(&aligned.bytes()[used]);
            *aligned = larger;
        }
    }

    fn put(&mut self, bytes: &[u8]) {
        match &mut self.bytes {
            Bytes::Heap(heap) => {
                heap.extend_from_slice(bytes);
                self.payload_len += bytes.len();
            }
            Bytes::Aligned(_) => self.extend(bytes.len()).copy_from_slice(bytes),
        }
    }

    /// Extends the payload by `len` reserved bytes and returns them.
    fn extend(&mut self, len: usize) -> &mut [u8] {
        let before = self.payload_len;
        self.payload_len += len;
        match &mut self.bytes {
            Bytes::Heap(heap) => {
                heap.resize(self.payload_len, 0);
                &mut heap[before..]
            }
            Bytes::Aligned(aligned) => {
                let at = FRAME_HEADER_BYTES + before;
                &mut aligned.bytes_mut()[at..at + len]
            }
        }
    }

    /// Number of records.
    pub const fn len(&self) -> usize {
        self.count
    }

    /// Whether there is no record.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes of keys, values and extras.
    pub const fn bytes(&self) -> usize {
        self.content
    }

    /// Bytes of key and value of the largest record.
    pub const fn largest(&self) -> usize {
        self.largest
    }

    /// The payload of the frame that holds these records.
    pub fn payload(&self) -> &[u8] {
        match &self.bytes {
            Bytes::Heap(heap) => heap,
            Bytes::Aligned(aligned) => {
                &aligned.bytes()[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + self.payload_len]
            }
        }
    }

    pub(crate) const fn payload_len(&self) -> usize {
        self.payload_len
    }

    /// How the payload is encoded.
    pub const fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// The latest due time of its records; 0 if none has one.
    pub const fn last_due(&self) -> WallMs {
        self.last_due
    }

    /// Whether a record has a key.
    pub const fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Whether a record has a dedup id.
    pub const fn has_ids(&self) -> bool {
        self.has_ids
    }

    /// Whether the payload ends with the latest due time and the store time.
    pub(crate) const fn has_due_stamp(&self) -> bool {
        self.encoding.has_extras && self.stored.is_some()
    }

    pub(crate) const fn last_time(&self) -> WallMs {
        self.last_time
    }

    /// The earliest and the latest time of its records.
    pub const fn times(&self) -> (WallMs, WallMs) {
        (self.earliest, self.last_time)
    }

    /// The memory in use, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let bytes = match &self.bytes {
            Bytes::Heap(heap) => heap.capacity(),
            Bytes::Aligned(aligned) => aligned.bytes().len(),
        };
        size_of::<Self>() + bytes + self.starts.capacity() * size_of::<u32>()
    }

    /// Prepares the batch for a long stay in a cache. Its huge pages are worth more to the next
    /// write, so it moves to the heap if they are short.
    pub(crate) fn make_room_for_writes(&mut self) {
        let Bytes::Aligned(aligned) = &self.bytes else {
            return;
        };
        if area::is_needed_back(aligned.bytes().as_ptr()) {
            self.bytes = Bytes::Heap(self.payload().to_vec());
        }
    }

    /// The record at `index`.
    pub fn get(&self, index: usize) -> Option<RecordRef<'_>> {
        let start = match index.checked_sub(1) {
            None => 0,
            Some(before) => *self.starts.get(before)? as usize,
        };
        Records::new(&self.payload()[start..], self.encoding, 1)
            .next()
            .filter(|_| index < self.count)
    }

    /// The records, in order.
    pub fn iter(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let count = u32::try_from(self.count).expect("a batch is far below 4 GiB");
        Records::new(self.payload(), self.encoding, count)
    }

    /// Owned copies of the records.
    pub fn to_records(&self) -> Vec<Record> {
        self.iter().map(|record| record.to_record()).collect()
    }

    fn plain_crc(&self) -> u32 {
        crc::append(self.crc, &self.payload()[self.crc_at..])
    }

    /// Continues the checksum `before` over the payload.
    pub(crate) fn crc(&self, before: u32) -> u32 {
        if self.payload_len < COMBINE_MIN_BYTES || self.crc_at == 0 {
            return crc::append(before, self.payload());
        }
        crc::join(before, self.plain_crc(), self.payload_len)
    }

    /// Whether the batch can be written in place.
    pub(crate) const fn is_aligned(&self) -> bool {
        matches!(self.bytes, Bytes::Aligned(_))
    }

    /// Takes the memory for a write: header, payload and zero padding, `len` bytes in all. The
    /// records are unavailable until [`Self::put_back`].
    ///
    /// # Panics
    /// When the batch is not aligned, or `len` exceeds the frame and its padding.
    pub(crate) fn take_frame(
        &mut self,
        header: &[u8; FRAME_HEADER_BYTES],
        len: usize,
    ) -> AlignedBuf {
        let Bytes::Aligned(mut aligned) = std::mem::take(&mut self.bytes) else {
            unreachable!("only an aligned batch is written from where it is");
        };
        aligned.trim(len);
        let bytes = aligned.bytes_mut();
        bytes[..FRAME_HEADER_BYTES].copy_from_slice(header);
        bytes[FRAME_HEADER_BYTES + self.payload_len..].fill(0);
        aligned
    }

    pub(crate) fn put_back(&mut self, aligned: AlignedBuf) {
        self.bytes = Bytes::Aligned(aligned);
    }

    /// Whether the memory was taken for a write and not returned.
    pub(crate) fn has_lost_memory(&self) -> bool {
        matches!(&self.bytes, Bytes::Heap(heap) if heap.len() < self.payload_len)
    }
}

/// The buffer size for a frame with this payload, on a disk of any block size.
const fn buffer_bytes(payload: usize) -> usize {
    (FRAME_HEADER_BYTES + payload).next_multiple_of(PAGE_BYTES as usize)
}

impl<'a> FromIterator<RecordRef<'a>> for Batch {
    fn from_iter<I: IntoIterator<Item = RecordRef<'a>>>(records: I) -> Self {
        let records: Vec<RecordRef<'_>> = records.into_iter().collect();
        let content = records.iter().map(RecordRef::bytes).sum();
        let mut batch = Self::with_capacity(records.len(), content);
        records.into_iter().for_each(|record| batch.push(record));
        batch
    }
}

impl From<Vec<Record>> for Batch {
    fn from(records: Vec<Record>) -> Self {
        records.iter().map(Record::as_ref).collect()
    }
}

/// One record of a log, which shares memory with the rest of its batch.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    batch: Arc<Batch>,
    index: u32,
    /// Cached, because every step towards a consumer needs it and would decode the record.
    content_len: u32,
    /// The store time of a record of a compacted segment, whose batch has none.
    stored_ms: Option<std::num::NonZeroU64>,
}

impl StoredRecord {
    /// The record at `index` of the batch.
    pub fn new(batch: &Arc<Batch>, index: usize) -> Option<Self> {
        Some(Self {
            content_len: u32::try_from(batch.get(index)?.bytes()).ok()?,
            batch: batch.clone(),
            index: u32::try_from(index).ok()?,
            stored_ms: None,
        })
    }

    pub(crate) fn with_store_time(self, stored: WallMs) -> Self {
        Self {
            stored_ms: stored.0.try_into().ok(),
            ..self
        }
    }

    /// The record.
    ///
    /// # Panics
    /// Never: the record existed at construction, and a shared batch does not change.
    pub fn get(&self) -> RecordRef<'_> {
        self.batch
            .get(self.index as usize)
            .expect("a shared batch does not change")
    }

    /// The record's own due time. A batch without any is not decoded for that.
    #[inline]
    pub fn at(&self) -> Option<WallMs> {
        (self.batch.last_due.0 > 0).then(|| self.get().extras.at())?
    }

    /// When the partition stored the record; `None` in frames of releases before 0.3.0.
    pub fn stored(&self) -> Option<WallMs> {
        self.stored_ms
            .map(|ms| WallMs(ms.get()))
            .or(self.batch.stored)
    }

    /// An owned copy.
    pub fn to_record(&self) -> Record {
        self.get().to_record()
    }

    /// A copy that keeps no other record in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        let mut batch = Batch::unaligned(1, self.bytes());
        batch.push(self.get());

        Self {
            batch: Arc::new(batch),
            index: 0,
            content_len: self.content_len,
            stored_ms: self.stored().and_then(|stored| stored.0.try_into().ok()),
        }
    }

    /// Bytes of key, value and extras.
    pub const fn bytes(&self) -> usize {
        self.content_len as usize
    }

    /// The memory of the whole batch that this record keeps alive, in bytes.
    pub fn retained_bytes(&self) -> usize {
        self.batch.memory()
    }

    /// Whether both records keep the same batch alive.
    pub fn shares_memory_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.batch, &other.batch)
    }
}

impl From<Record> for StoredRecord {
    fn from(record: Record) -> Self {
        let batch = Arc::new(std::iter::once(record.as_ref()).collect());
        Self::new(&batch, 0).expect("it has just been added")
    }
}

impl PartialEq for StoredRecord {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl Eq for StoredRecord {}

/// Copies records out of their batch if they make up less than a quarter of it. The memory that a
/// reader keeps alive is thus bounded by the size of its request.
pub(crate) fn compact_sparse_batches<K>(records: &mut [(K, StoredRecord)]) {
    let mut rest = records;
    while let Some((_, first)) = rest.first() {
        let batch = first.batch.clone();
        let same = |(_, record): &&(K, StoredRecord)| Arc::ptr_eq(&record.batch, &batch);
        let count = rest.iter().take_while(same).count();
        let (run, after) = rest.split_at_mut(count);
        let used_bytes: usize = run.iter().map(|(_, record)| record.bytes()).sum();
        if 4 * (used_bytes + run.len() * RECORD_HEAD_BYTES) < batch.payload_len() {
            let own = Arc::new(Batch {
                stored: batch.stored,
                ..run.iter().map(|(_, record)| record.get()).collect()
            });
            for (index, (_, record)) in (0..).zip(run.iter_mut()) {
                record.batch = own.clone();
                record.index = index;
            }
        }
        rest = after;
    }
}
