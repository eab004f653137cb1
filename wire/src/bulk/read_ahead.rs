//! Reads a stream's next chunks side by side, for a disk that serves several requests at once.
//!
//! A stream's reads block, so by itself it keeps one or two members of an array busy. With
//! read-ahead, short-lived threads fill further carriers while it reads and sends its first chunk.
//! Each of these reads needs its own permit, so the node's limit still holds.
//!
//! Invariants: bytes are sent in order and without a gap; a spare pipe that holds unsent bytes is
//! never used again; the spare pipes of all streams together are bounded, and no stream waits for
//! one.

use super::pipes::SplicePipe;
use super::secure::BulkConnection;
use super::sender::{Carrier, DiskReadLimits, RangeSendError, SendTimes, timed};
use super::shared::BulkServerState;
use crate::limits::{BULK_CHUNK_BYTES, BULK_READ_AHEAD_CHUNKS_MAX};
use std::fs::File;
use std::sync::atomic::Ordering;

/// The pipes into which one stream reads ahead, when it has no slots to lend.
pub(super) struct SparePipes<'a> {
    shared: &'a BulkServerState,
    pipes: Vec<SplicePipe>,
}

impl<'a> SparePipes<'a> {
    pub(super) const fn new(shared: &'a BulkServerState) -> Self {
        Self {
            shared,
            pipes: Vec::new(),
        }
    }

    /// Gets `wanted` pipes that each hold a whole chunk, and returns how many of those it has.
    pub(super) fn reserve(&mut self, wanted: usize) -> usize {
        while self.pipes.len() < wanted
            && let Some(pipe) = self.take()
        {
            self.pipes.push(pipe);
        }
        self.pipes.len().min(wanted)
    }

    fn take(&self) -> Option<SplicePipe> {
        let count = &self.shared.spare_pipes;
        if count.fetch_add(1, Ordering::Relaxed) < BULK_READ_AHEAD_CHUNKS_MAX
            && let Ok(pipe) = self.shared.pipes.take()
            && pipe.capacity_bytes() == BULK_CHUNK_BYTES
        {
            return Some(pipe);
        }

        count.fetch_sub(1, Ordering::Relaxed);
        None
    }

    pub(super) fn carriers(&self) -> impl Iterator<Item = Carrier<'_>> {
        self.pipes.iter().map(Carrier::Pipe)
    }

    /// Drops the pipes, whatever they hold.
    pub(super) fn release(&mut self) {
        let count = self.pipes.drain(..).count();
        self.shared.spare_pipes.fetch_sub(count, Ordering::Relaxed);
    }
}

impl Drop for SparePipes<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

/// Sends the `len` bytes at `from`, with one of the `carriers` for each chunk, and returns how many
/// it has sent. A short read makes that fewer, and leaves bytes in the later carriers.
pub(super) fn send_side_by_side(
    shared: &BulkServerState,
    stream: &BulkConnection,
    mut carriers: Vec<Carrier<'_>>,
    file: &File,
    from: u64,
    len: usize,
    times: &SendTimes,
) -> Result<usize, RangeSendError> {
    let gate = Some(shared.read_limiter());
    let read = |carrier: &mut Carrier<'_>, start: usize, times: &SendTimes| {
        let piece = BULK_CHUNK_BYTES;
        let reads = DiskReadLimits { piece, gate, times };
        carrier.read(file, from + start as u64, len - start, &reads)
    };
    let mut first = carriers.remove(0);

    std::thread::scope(|scope| {
        let starts = (BULK_CHUNK_BYTES..len).step_by(BULK_CHUNK_BYTES);
        let readers = starts.zip(carriers).map_while(|(start, mut carrier)| {
            let reader = move || (read(&mut carrier, start, &SendTimes::default()), carrier);
            let thread = std::thread::Builder::new().spawn_scoped(scope, reader);
            Some((start, thread.ok()?))
        });
        let readers: Vec<_> = readers.collect();

        let mut sent = read(&mut first, 0, times)?;
        first.write(sent, sent < len, stream)?;

        for (start, thread) in readers {
            if sent < start {
                break;
            }

            let joined = timed(&times.disk, || thread.join());
            let (read_len, carrier) = joined.expect("a read does not panic");
            let read_len = read_len?;
            sent += read_len;
            carrier.write(read_len, sent < len, stream)?;
        }
        Ok(sent)
    })
}
