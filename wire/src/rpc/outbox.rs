//! A connection's queue of outgoing messages. Those of one loop iteration share a flush, and so a
//! system call.

use super::lending::LentMessage;
use super::messages::{MessageBuilder, write_segment_table};
use futures::io::AsyncWrite;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The queue capacity that an idle connection keeps, in messages.
const KEPT_MESSAGES: usize = 64;

enum Outgoing<M> {
    Built(M),
    Lent(Box<LentMessage>),
}

pub(super) struct OutgoingMessageQueue<M> {
    queue: VecDeque<Outgoing<M>>,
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
        self.queue.push_back(Outgoing::Built(message));
        self.needs_flush = true;
    }

    pub(super) fn push_lent(&mut self, message: LentMessage) {
        self.queue.push_back(Outgoing::Lent(Box::new(message)));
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
        while let Some(first) = self.queue.front_mut() {
            let segments = match first {
                Outgoing::Built(message) => built(message).get_segments_for_output(),
                Outgoing::Lent(message) => {
                    ready!(message.poll_write(cx, stream))?;
                    self.queue.pop_front();
                    continue;
                }
            };
            write_segment_table(&mut self.table, segments.iter().map(|bytes| bytes.len()));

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
