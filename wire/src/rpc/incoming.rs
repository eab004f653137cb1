//! Reads messages off a stream.
//!
//! A message that fills most of the read buffer keeps that buffer, which is reused afterwards;
//! small messages are copied out. A read asks for slightly more than the expected message, so a
//! short read shows that the socket is empty.
//!
//! Invariants: no message exceeds its reader's limit; a received message takes at most twice its
//! length in memory, and exposes only its own bytes; an idle connection holds no buffer.
//!
//! The format is that of a stream of Cap'n Proto messages (capnproto.org/encoding.html,
//! "Serialization over a stream"): the count of segments less one and the length of each in words,
//! as u32 and padded to a word, then the segments.

mod partial_messages;
mod readable;

use self::partial_messages::PartialMessage;
use self::readable::Readable;
use super::{MemoryReservation, MemoryShare, buffer_pool};
use crate::limits;
use capnp::message::{Reader, ReaderOptions, ReaderSegments};
use capnp::{Error, Result, Word};
use capnp_rpc::rpc_twoparty_capnp::Side;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use futures::io::AsyncRead;
use std::io;
use std::task::{Context, Poll, ready};

/// Cap'n Proto's size and nesting limits for incoming messages: requests on a server, responses on
/// a client.
pub fn reader_options(side: Side) -> ReaderOptions {
    let limit = match side {
        Side::Server => limits::CALL_LIMIT_WORDS,
        Side::Client => limits::ANSWER_LIMIT_WORDS,
    };
    ReaderOptions {
        traversal_limit_in_words: Some(limit),
        nesting_limit: limits::NESTING_LIMIT,
    }
}

/// The segments of one message, in a buffer that returns to the pool on drop.
pub(super) struct ReceivedSegments {
    words: Vec<Word>,
    /// Where each segment begins and ends, in bytes.
    segments: Vec<(usize, usize)>,
    charge: MemoryReservation,
}

impl ReaderSegments for ReceivedSegments {
    fn get_segment(&self, id: u32) -> Option<&[u8]> {
        let (begin, end) = *self.segments.get(id as usize)?;
        Some(&Word::words_to_bytes(&self.words)[begin..end])
    }

    fn len(&self) -> usize {
        self.segments.len()
    }
}

impl Drop for ReceivedSegments {
    fn drop(&mut self) {
        buffer_pool::recycle(std::mem::take(&mut self.words));
    }
}

/// The result of parsing a message's segment table.
#[derive(Debug, PartialEq, Eq)]
enum Head {
    /// The segment table is incomplete; parsing needs this many bytes.
    Short(usize),
    Whole {
        /// Where each segment begins and ends, in bytes from the message's beginning.
        segments: Vec<(usize, usize)>,
        /// The length of the whole message, in bytes.
        len: usize,
    },
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    let four = bytes[at..at + 4].try_into().expect("four bytes");
    u32::from_le_bytes(four) as usize
}

/// # Errors
/// If the segment table is invalid or exceeds the limits.
fn head(bytes: &[u8], options: &ReaderOptions) -> Result<Head> {
    if bytes.len() < 8 {
        return Ok(Head::Short(8));
    }

    let segment_count = u32_at(bytes, 0).saturating_add(1);
    if segment_count > limits::MESSAGE_MAX_SEGMENTS {
        // The first bytes of another protocol read as a huge count.
        if bytes.starts_with(b"HTTP/") {
            let why = "it answers in HTTP, as a node's HTTP port (--http) does; name the node's --listen address";
            return Err(Error::failed(why.into()));
        }
        if bytes.starts_with(&crate::RESPONSE_MAGIC) {
            return Err(Error::failed(
                "this is the port for copies (--bulk); name the node's --listen address".into(),
            ));
        }
        return Err(Error::failed(format!(
            "a message of {segment_count} segments; {} are allowed",
            limits::MESSAGE_MAX_SEGMENTS
        )));
    }

    // The segment table's first word holds the segment count and the first length; each further
    // word holds two lengths.
    let table_bytes = (segment_count / 2 + 1) * 8;
    if bytes.len() < table_bytes {
        return Ok(Head::Short(table_bytes));
    }

    let mut segments = Vec::with_capacity(segment_count);
    let mut end = table_bytes;
    for segment in 0..segment_count {
        let begin = end;
        // The sum cannot overflow: a message has at most 512 segments of 32 GiB each.
        end += u32_at(bytes, 4 + segment * 4) * 8;
        segments.push((begin, end));
    }

    if let Some(limit) = options.traversal_limit_in_words
        && (end - table_bytes) / 8 > limit
    {
        return Err(Error::failed(format!(
            "a message of {} words; {limit} are allowed",
            (end - table_bytes) / 8
        )));
    }
    Ok(Head::Whole { segments, len: end })
}

/// The reading half of a connection.
pub(super) struct MessageReader<R> {
    read: R,
    readable: Readable,
    options: ReaderOptions,
    unfinished: Option<PartialMessage>,
    /// The read buffer; empty while no bytes are buffered.
    words: Vec<Word>,
    /// The byte offset of the next message in the buffer; a multiple of 8.
    at: usize,
    /// The byte offset at which the buffered data ends.
    filled: usize,
    /// The previous message's length in bytes, as an estimate for the next one.
    last: usize,
    pub(super) line: super::ConnectionState,
    /// The next message's reservation in the memory budget, made once its length is known.
    charge: Option<MemoryReservation>,
    /// The pending wait for the next message's memory reservation, during which the socket is not
    /// read.
    charging: Option<LocalBoxFuture<'static, MemoryReservation>>,
}

impl<R: AsyncRead + Unpin> MessageReader<R> {
    pub(super) fn new(read: R, options: ReaderOptions) -> Self {
        Self {
            read,
            readable: Readable::default(),
            options,
            unfinished: None,
            words: Vec::new(),
            at: 0,
            filled: 0,
            last: 0,
            line: super::ConnectionState::default(),
            charge: None,
            charging: None,
        }
    }

    pub(super) fn stream(&mut self) -> &mut R {
        &mut self.read
    }

    pub(super) fn into_stream(self) -> R {
        self.read
    }

    /// The bytes that were read from the stream and belong to later messages.
    pub(super) fn unread(&self) -> &[u8] {
        &Word::words_to_bytes(&self.words)[self.at..self.filled]
    }

    /// Gives a new reader the [unread](Self::unread) bytes of another.
    pub(super) fn put_back(&mut self, unread: &[u8]) {
        self.words = buffer_pool::take_or_allocate(unread.len());
        Word::words_to_bytes_mut(&mut self.words)[..unread.len()].copy_from_slice(unread);
        self.at = 0;
        self.filled = unread.len();
    }

    /// The next message; `None` if the peer closed the stream between two messages.
    ///
    /// # Errors
    /// On an I/O error, an end of stream inside a message, or a malformed message.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Reader<ReceivedSegments>>>> {
        if self.at == self.filled {
            ready!(self.readable.poll(cx));
        }

        let next = ready!(self.poll_message(cx));
        if next.is_err() {
            // Free the buffer now: no budget counts it any more, and the connection may linger to
            // send its Abort.
            self.at = self.filled;
            self.rest();
        }
        Poll::Ready(next)
    }

    /// Reads until a whole message is buffered and its memory is reserved. `None`: the stream has
    /// ended between messages.
    fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Reader<ReceivedSegments>>>> {
        if self
            .unfinished
            .take()
            .is_some_and(|message| message.is_evicted())
        {
            let why = "too many large messages are unfinished, and this one has stalled for longest; send it again";
            return Poll::Ready(Err(Error::disconnected(why.into())));
        }

        loop {
            let buffered = self.unread();
            let allowance = self.line.unauthenticated_bytes_left();
            let head = head(buffered, &self.options)?;
            let buffered_len = buffered.len();

            let needed = match head {
                Head::Whole { len, .. } if allowance.is_some_and(|bytes_left| len > bytes_left) => {
                    // A running login may lift the limit. The message loop reads again after every
                    // answer.
                    if self.line.has_unanswered_calls() {
                        return Poll::Pending;
                    }
                    let why = "too many bytes before a login; this node needs TLS and a login";
                    return Poll::Ready(Err(Error::failed(why.into())));
                }
                Head::Short(needed) => needed,
                Head::Whole { segments, len } => {
                    if self.charge.is_none() {
                        let bytes = (len + limits::CALL_COST_BYTES) as u64;
                        self.charge = Some(ready!(self.poll_charge(cx, bytes)));
                    }
                    if buffered_len < len {
                        self.line.set_incoming_request_bytes(len as u64);
                        len
                    } else {
                        self.line.set_unauthenticated_byte_limit(
                            allowance.map(|bytes_left| bytes_left - len),
                        );
                        self.line.set_incoming_request_bytes(0);
                        let mut buffer = self.take(segments, len);
                        buffer.charge = self.charge.take().unwrap_or_default();
                        return Poll::Ready(Ok(Some(Reader::new(buffer, self.options))));
                    }
                }
            };

            self.make_room(needed);
            let room = &mut Word::words_to_bytes_mut(&mut self.words)[self.filled..];
            match self.readable.poll_read(cx, &mut self.read, room) {
                Poll::Pending => {
                    self.rest();
                    let buffer_bytes = self.words.len() * 8;
                    self.unfinished = (buffer_bytes > limits::RPC_READ_BUFFER_BYTES)
                        .then(|| PartialMessage::new(buffer_bytes, cx.waker()));
                    return Poll::Pending;
                }
                Poll::Ready(Ok(0)) if self.filled == self.at => {
                    self.rest();
                    return Poll::Ready(Ok(None));
                }
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
                }
                Poll::Ready(Ok(bytes)) => self.filled += bytes,
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
            }
        }
    }

    #[allow(clippy::disallowed_methods, reason = "the message has no memory yet")]
    fn poll_charge(&mut self, cx: &mut Context<'_>, bytes: u64) -> Poll<MemoryReservation> {
        if self.charging.is_none()
            && let Some(charge) = self.line.try_reserve_memory(MemoryShare::Requests, bytes)
        {
            return Poll::Ready(charge);
        }
        let line = self.line.clone();
        let wait =
            || async move { line.reserve_memory(MemoryShare::Requests, bytes).await }.boxed_local();
        let charge = ready!(self.charging.get_or_insert_with(wait).poll_unpin(cx));
        self.charging = None;
        Poll::Ready(charge)
    }

    /// Returns the read buffer to the pool if it holds no unread bytes.
    fn rest(&mut self) {
        if self.filled == self.at {
            buffer_pool::recycle(std::mem::take(&mut self.words));
            self.at = 0;
            self.filled = 0;
        }
    }

    /// Grows the read buffer to hold a message of `needed` bytes; only gradually if memory is
    /// short.
    fn make_room(&mut self, needed: usize) {
        let space = self.words.len() * 8;
        let read = self.filled - self.at;
        if self.at + needed <= space && self.filled < space {
            return;
        }
        if needed > limits::RPC_READ_BUFFER_BYTES && !partial_messages::may_preallocate() {
            if self.filled == space {
                self.move_to(buffer_pool::take_or_allocate(needed.min(2 * read)));
            }
            return;
        }
        // Allocate slightly more than the previous message, so that a short read shows that the
        // socket is empty. Skip this for sizes that the buffer pool does not keep.
        let want = self.last + 8;
        let wanted = read == 0 && want <= limits::MESSAGE_KEPT_BYTES;
        self.move_to(buffer_pool::take_or_allocate(if wanted {
            want.max(needed)
        } else {
            needed
        }));
    }

    /// Moves the unread bytes into a new buffer, and returns the old one to the pool.
    fn move_to(&mut self, mut words: Vec<Word>) {
        let left = self.unread();
        Word::words_to_bytes_mut(&mut words)[..left.len()].copy_from_slice(left);
        let len = left.len();
        buffer_pool::recycle(std::mem::replace(&mut self.words, words));
        self.at = 0;
        self.filled = len;
    }

    /// Takes a fully received message of `len` bytes out of the read buffer.
    fn take(&mut self, mut segments: Vec<(usize, usize)>, len: usize) -> ReceivedSegments {
        self.last = len;
        let begin = self.at;
        self.at += len;

        // A message that fills less than half of the buffer is copied out of it.
        if 2 * len < self.words.len() * 8 {
            let message = &Word::words_to_bytes(&self.words)[begin..begin + len];
            let mut words = if len < limits::RPC_READ_BUFFER_BYTES / 2 {
                Word::allocate_zeroed_vec(len / 8)
            } else {
                buffer_pool::take_or_allocate(len)
            };
            Word::words_to_bytes_mut(&mut words)[..len].copy_from_slice(message);
            // The buffer stays for the next read, which returns it if there is nothing more.
            if self.at == self.filled {
                self.at = 0;
                self.filled = 0;
            }
            return ReceivedSegments {
                words,
                segments,
                charge: MemoryReservation::NONE,
            };
        }

        // A larger one takes the buffer along, and the bytes behind it move to a new one.
        for (from, to) in &mut segments {
            *from += begin;
            *to += begin;
        }

        let words = std::mem::take(&mut self.words);
        let unread = &Word::words_to_bytes(&words)[self.at..self.filled];
        if !unread.is_empty() {
            self.words = buffer_pool::take_or_allocate(unread.len());
            Word::words_to_bytes_mut(&mut self.words)[..unread.len()].copy_from_slice(unread);
        }
        let unread_len = unread.len();
        self.at = 0;
        self.filled = unread_len;

        ReceivedSegments {
            words,
            segments,
            charge: MemoryReservation::NONE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Head, MessageReader, head};
    use crate::limits;
    use capnp::message::{Builder, HeapAllocator, ReaderOptions};
    use capnp::serialize;
    use futures::io::AsyncRead;
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    /// Gives so many bytes at a time, and says before each piece that nothing is there.
    struct Pieces {
        bytes: Vec<u8>,
        at: usize,
        piece: usize,
        dry: bool,
    }

    impl AsyncRead for Pieces {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            into: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            self.dry = !self.dry;
            if self.dry {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let len = self.piece.min(into.len()).min(self.bytes.len() - self.at);
            into[..len].copy_from_slice(&self.bytes[self.at..self.at + len]);
            self.at += len;
            Poll::Ready(Ok(len))
        }
    }

    fn reader(bytes: Vec<u8>, piece: usize) -> MessageReader<Pieces> {
        let pieces = Pieces {
            bytes,
            at: 0,
            piece,
            dry: false,
        };
        MessageReader::new(pieces, ReaderOptions::new())
    }

    fn next(incoming: &mut MessageReader<Pieces>) -> capnp::Result<Option<Vec<u8>>> {
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(result) = incoming.poll_next(&mut cx) {
                let Some(message) = result? else {
                    return Ok(None);
                };
                return Ok(Some(
                    message.get_root::<capnp::data::Reader<'_>>()?.to_vec(),
                ));
            }
        }
    }

    /// A message of so many bytes, in segments that begin with `first` words.
    fn message(len: usize, first: u32) -> (Vec<u8>, Vec<u8>) {
        let allocator = HeapAllocator::new().first_segment_words(first);
        let mut message = Builder::new(allocator);
        let content: Vec<u8> = (0..len).map(|at| (at * 31 + len) as u8).collect();
        let root: capnp::any_pointer::Builder<'_> = message.init_root();
        root.initn_as::<capnp::data::Builder<'_>>(u32::try_from(len).unwrap())
            .copy_from_slice(&content);
        (serialize::write_message_to_words(&message), content)
    }

    #[test]
    fn messages_of_all_sizes_come_out_as_they_went_in_however_they_are_cut() {
        let sizes = [
            0, 1, 700, 8_000, 17_000, 104_000, 104_000, 30, 104_000, 300_000, 600_000, 5,
        ];
        for piece in [7, 8, 4_096, 16_384, 100_000, usize::MAX] {
            let mut bytes = Vec::new();
            let mut wanted = Vec::new();
            for (number, len) in sizes.into_iter().enumerate() {
                let (encoded, content) = message(len, if number % 2 == 0 { 1 } else { 1 << 14 });
                bytes.extend(encoded);
                wanted.push(content);
            }

            let mut incoming = reader(bytes, piece);
            for content in wanted {
                let got = next(&mut incoming).unwrap().expect("another message");
                assert!(
                    got == content,
                    "{} bytes in pieces of {piece}",
                    content.len()
                );
            }
            assert_eq!(next(&mut incoming).unwrap(), None);
            assert!(incoming.words.is_empty(), "nothing is held for nothing");
        }
    }

    #[test]
    fn messages_that_are_kept_are_not_written_over() {
        let mut incoming = reader(Vec::new(), usize::MAX);
        let mut kept = Vec::new();
        for round in 0..50usize {
            let (encoded, content) = message(1_000 + round * 4_001, 1 << 14);
            incoming.read.bytes.extend(encoded);
            let mut cx = Context::from_waker(Waker::noop());
            let message = loop {
                if let Poll::Ready(message) = incoming.poll_next(&mut cx) {
                    break message.unwrap().expect("another message");
                }
            };
            kept.push((message, content));
            if round % 3 == 0 {
                kept.swap_remove(round / 2 % kept.len());
            }
        }
        for (message, content) in kept {
            let root = message.get_root::<capnp::data::Reader<'_>>().unwrap();
            assert!(root == &content[..], "{} bytes", content.len());
        }
    }

    #[test]
    fn a_stream_that_ends_in_a_message_is_an_error_and_so_are_bytes_that_are_none() {
        let (encoded, _) = message(1_000, 16);
        for len in [1, 7, 8, 9, encoded.len() - 1] {
            let mut incoming = reader(encoded[..len].to_vec(), usize::MAX);
            let error = next(&mut incoming).unwrap_err();
            assert!(error.extra.contains("end of file"), "{error}");
            assert_eq!(
                incoming.words.capacity(),
                0,
                "a broken message keeps no memory"
            );
        }
        let mut incoming = reader(vec![0xff; 4_096], usize::MAX);
        next(&mut incoming).unwrap_err();
    }

    #[test]
    fn what_a_beginning_announces_is_bounded_before_memory_is_taken() {
        let options = ReaderOptions {
            traversal_limit_in_words: Some(1_000),
            nesting_limit: 8,
        };
        let announced = |count: u32, words: u32| {
            let mut bytes = (count - 1).to_le_bytes().to_vec();
            bytes.resize((count as usize / 2 + 1) * 8, 0);
            for segment in 0..count as usize {
                bytes[4 + segment * 4..][..4].copy_from_slice(&words.to_le_bytes());
            }
            head(&bytes, &options)
        };

        assert!(matches!(
            announced(1, 1_000),
            Ok(Head::Whole { len: 8_008, .. })
        ));
        announced(1, 1_001).unwrap_err();
        announced(2, 501).unwrap_err();
        announced(511, u32::MAX).unwrap_err();

        let most = u32::try_from(limits::MESSAGE_MAX_SEGMENTS).unwrap();
        assert!(matches!(announced(most, 1), Ok(Head::Whole { .. })));
        announced(most + 1, 0).unwrap_err();
        assert_eq!(head(&[0xff; 8], &options).map_err(|_| ()), Err(()));
        assert_eq!(
            head(&[1, 0, 0, 0, 9, 0, 0, 0], &options).unwrap(),
            Head::Short(16)
        );
    }
}
