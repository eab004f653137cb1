//! Reads a stream's next chunks side by side, for a disk that serves several requests at once.
//!
//! A stream's reads block, so by itself it keeps one or two members of an array busy. With
//! read-ahead it has spare pipes or buffers, which short-lived threads fill while it reads and
//! sends its own chunk. Each of these reads needs its own permit, so the node's limit still holds.
//!
//! Invariants: bytes are sent in order and without a gap; a spare that holds unsent bytes is never
//! used again; the spares of all streams together are bounded, and no stream waits for one.

use super::secure::BulkConnection;
use super::sender::{DiskReadLimits, FileRangeSender, RangeSendError, SendTimes, timed};
use super::shared::BulkServerState;
use crate::limits::{BULK_CHUNK_BYTES, BULK_READ_AHEAD_CHUNKS, BULK_READ_AHEAD_CHUNKS_MAX};
use std::fs::File;
use std::sync::atomic::Ordering;

/// The spare senders of one stream.
pub(super) struct ReadAhead<'a> {
    shared: &'a BulkServerState,
    stream: &'a BulkConnection,
    spares: Vec<FileRangeSender>,
}

impl<'a> ReadAhead<'a> {
    pub(super) const fn new(shared: &'a BulkServerState, stream: &'a BulkConnection) -> Self {
        Self {
            shared,
            stream,
            spares: Vec::new(),
        }
    }

    /// Gets spares for the next `len` bytes, and returns how many of these bytes [`Self::send`]
    /// takes; `None` if the stream is to go on without read-ahead.
    pub(super) fn prepare(&mut self, own: &FileRangeSender, len: usize) -> Option<usize> {
        let is_wanted = self.shared.reads_ahead.load(Ordering::Relaxed);
        if !is_wanted || own.max_chunk_bytes() < BULK_CHUNK_BYTES {
            self.release();
            return None;
        }

        let chunks_ahead = len.saturating_sub(1) / BULK_CHUNK_BYTES;
        while self.spares.len() < chunks_ahead.min(BULK_READ_AHEAD_CHUNKS)
            && let Some(spare) = self.take_spare(own)
        {
            self.spares.push(spare);
        }

        let room_bytes = (1 + self.spares.len()) * BULK_CHUNK_BYTES;
        Some(len.min(room_bytes)).filter(|bytes| *bytes > BULK_CHUNK_BYTES)
    }

    fn take_spare(&self, own: &FileRangeSender) -> Option<FileRangeSender> {
        let count = &self.shared.spare_senders;
        if count.fetch_add(1, Ordering::Relaxed) < BULK_READ_AHEAD_CHUNKS_MAX
            && let Ok(spare) = own.spare(&self.shared.pipes)
            && spare.max_chunk_bytes() == BULK_CHUNK_BYTES
        {
            return Some(spare);
        }

        count.fetch_sub(1, Ordering::Relaxed);
        None
    }

    /// Drops the spares, whatever they hold.
    fn release(&mut self) {
        let count = self.spares.drain(..).count();
        self.shared
            .spare_senders
            .fetch_sub(count, Ordering::Relaxed);
    }

    /// Sends the `len` prepared bytes at `from`, and returns how many it has sent. A short read
    /// makes that fewer.
    pub(super) fn send(
        &mut self,
        own: &mut FileRangeSender,
        file: &File,
        from: u64,
        len: usize,
        times: &SendTimes,
    ) -> Result<usize, RangeSendError> {
        let gate = Some(self.shared.read_limiter());
        let read = |sender: &mut FileRangeSender, start: usize, times: &SendTimes| {
            let piece = BULK_CHUNK_BYTES;
            let reads = DiskReadLimits { piece, gate, times };
            sender.read(file, from + start as u64, len - start, &reads)
        };

        let outcome = std::thread::scope(|scope| {
            let starts = (BULK_CHUNK_BYTES..len).step_by(BULK_CHUNK_BYTES);
            let readers = starts.zip(&mut self.spares).map_while(|(start, spare)| {
                let reader = move || (read(spare, start, &SendTimes::default()), spare);
                let thread = std::thread::Builder::new().spawn_scoped(scope, reader);
                Some((start, thread.ok()?))
            });
            let readers: Vec<_> = readers.collect();

            let mut sent = read(own, 0, times)?;
            own.write(sent, sent < len, self.stream)?;

            for (start, thread) in readers {
                if sent < start {
                    break;
                }

                let joined = timed(&times.disk, || thread.join());
                let (read_len, spare) = joined.expect("a read does not panic");
                let read_len = read_len?;
                sent += read_len;
                spare.write(read_len, sent < len, self.stream)?;
            }
            Ok(sent)
        });

        if outcome.as_ref().ok() != Some(&len) {
            self.release();
        }
        outcome
    }
}

impl Drop for ReadAhead<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
