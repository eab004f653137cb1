//! A connection's queue of outgoing messages. Those of one loop iteration share a flush, and so a
//! system call.

use super::messages::MessageBuilder;
use futures::io::AsyncWrite;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The queue capacity that an idle connection keeps, in messages.
const KEPT_MESSAGES: usize = 64;

pub(super) struct OutgoingMessageQueue<M> {
    queue: VecDeque<M>,
    /// The segment table of the first queued message, and how many bytes of that message are
    /// written.
    table: Vec<u8>,
    written_bytes: usize,
    needs_flush: bool,
}

impl<M> Default for OutgoingMessageQueue<M> {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            table: Vec::new(),
            written_bytes: 0,
            needs_flush: false,
        }
    }
}

impl<M> OutgoingMessageQueue<M> {
    pub(super) fn push(&mut self, message: M) {
        self.queue.push_back(message);
        self.needs_flush = true;
    }

    pub(super) fn is_flushed(&self) -> bool {
        !self.needs_flush
    }

    /// Writes all queued messages to the stream, in order. `built` gets the message from a queue
    /// entry.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncWrite + Unpin),
        built: impl Fn(&M) -> &MessageBuilder,
    ) -> Poll<io::Result<()>> {
        while let Some(first) = self.queue.front() {
            let segments = built(first).get_segments_for_output();
            write_table(&mut self.table, &segments);

            // An earlier poll may have written a part of this message.
            let mut skip_bytes = self.written_bytes;
            for piece in std::iter::once(&self.table[..]).chain(segments.iter().copied()) {
                let mut rest = piece.get(skip_bytes..).unwrap_or_default();
                skip_bytes = skip_bytes.saturating_sub(piece.len());
                while !rest.is_empty() {
                    let accepted_bytes = ready!(Pin::new(&mut *stream).poll_write(cx, rest))?;
                    if accepted_bytes == 0 {
                        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                    }
                    self.written_bytes += accepted_bytes;
                    rest = &rest[accepted_bytes..];
                }
            }

            self.written_bytes = 0;
            self.queue.pop_front();
        }

        if self.needs_flush {
            ready!(Pin::new(stream).poll_flush(cx))?;
            self.needs_flush = false;
            self.queue.shrink_to(KEPT_MESSAGES);
        }
        Poll::Ready(Ok(()))
    }
}

/// Encodes a message's segment table, in the format that the `incoming` module describes.
fn write_table(table: &mut Vec<u8>, segments: &[&[u8]]) {
    table.clear();
    table.extend((segments.len() as u32 - 1).to_le_bytes());
    for segment in segments {
        table.extend(((segment.len() / 8) as u32).to_le_bytes());
    }
    table.resize(table.len().next_multiple_of(8), 0);
}
