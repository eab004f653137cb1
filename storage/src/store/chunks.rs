//! The buffers into which a group's smaller frames are copied.
//!
//! Invariants: they are filled in order, and a buffer that was submitted does not change.

use crate::disk;
use crate::format::crc;
use crate::limits::PAGE_BYTES;
use glommio::io::DmaBuffer;
use std::ops::Range;
use std::rc::Rc;

pub(super) const ZEROS: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];

/// Aligned buffers that together hold frames that are copied.
pub(super) struct Chunks {
    pub(super) chunks: Vec<Rc<DmaBuffer>>,
    pub(super) chunk_len: usize,
    pub(super) at: usize,
    /// The number of chunks that are submitted and must not change.
    pub(super) sent: usize,
}

impl Chunks {
    pub(super) fn new(len: usize, about: usize) -> Self {
        // Equal sizes avoid a small last chunk, which would cost a request of its own.
        let chunk_len = len
            .div_ceil((len / about).max(1))
            .next_multiple_of(PAGE_BYTES as usize);
        let mut chunks = Vec::new();
        let mut left = len;
        while left > 0 {
            chunks.push(Rc::new(disk::buffer(left.min(chunk_len))));
            left -= left.min(chunk_len);
        }
        Self {
            chunks,
            chunk_len,
            at: 0,
            sent: 0,
        }
    }

    pub(super) fn end_of(&self, chunk: usize) -> usize {
        chunk * self.chunk_len + self.chunks[chunk].len()
    }

    pub(super) fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let chunk = Rc::get_mut(&mut self.chunks[self.at / self.chunk_len])
                .expect("a chunk that was sent does not change");
            let chunk = &mut chunk.as_bytes_mut()[self.at % self.chunk_len..];
            let len = bytes.len().min(chunk.len());
            chunk[..len].copy_from_slice(&bytes[..len]);
            bytes = &bytes[len..];
            self.at += len;
        }
    }

    /// Continues the checksum `before` over bytes that were put.
    pub(super) fn crc(&self, mut before: u32, mut range: Range<usize>) -> u32 {
        while !range.is_empty() {
            let chunk = self.chunks[range.start / self.chunk_len].as_bytes();
            let rest = &chunk[range.start % self.chunk_len..];
            let bytes = &rest[..rest.len().min(range.len())];
            before = crc::append(before, bytes);
            range.start += bytes.len();
        }
        before
    }

    pub(super) fn zeros(&mut self, mut len: usize) {
        while len > 0 {
            let part = len.min(ZEROS.len());
            self.put(&ZEROS[..part]);
            len -= part;
        }
    }
}
