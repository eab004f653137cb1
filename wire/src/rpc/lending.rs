//! Sends the large values of a response from where they lie, without copying them into it.
//!
//! Cap'n Proto's builder owns its memory, so a value is normally zeroed there and then copied in.
//! For records read from disk, that was a fifth of a node's work. Instead, a handler leaves the
//! field empty and *lends* the value. On the wire the value follows the field's segment, which is
//! announced as that much longer, and the field's pointer is filled in to match:
//!
//! ```text
//! | table | segment as built ... pointer ... | value, padding | value, padding |
//!                                   └────────^
//! ```
//!
//! Invariants: the peer reads an ordinary message; only a server that sends such values hands out a
//! [`Lender`]; the memory that the values keep alive is counted until they are written.

use super::connection_state::ResponseMemoryGuard;
use super::messages::{MessageBuilder, write_segment_table};
use capnp::traits::IntoInternalStructReader;
use futures::io::AsyncWrite;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

const WORD_BYTES: usize = 8;
/// Most pieces in one write: more than a socket takes at once, and far below the kernel's bound.
const WRITE_PIECES_MAX: usize = 128;
/// The tags of a pointer to a list, and of a list of bytes.
const LIST_POINTER: u64 = 1;
const BYTE_ELEMENTS: u64 = 2;

type Piece = Box<dyn AsRef<[u8]>>;

struct Loan {
    /// The address of the pointer, within a segment of the message.
    pointer_addr: usize,
    value: Piece,
    retained_bytes: usize,
}

/// Collects the values that are lent to one response.
#[derive(Clone, Default)]
pub struct Lender(Rc<RefCell<Vec<Loan>>>);

thread_local! {
    static OFFERED: Cell<Option<Lender>> = const { Cell::new(None) };
}

/// Runs `make`, which first accesses a response. Also returns that response's lender, unless its
/// server cannot send lent values.
pub fn with_lender<T>(make: impl FnOnce() -> T) -> (T, Option<Lender>) {
    let lender = Lender::default();
    OFFERED.set(Some(lender.clone()));

    let response = make();
    let is_taken = OFFERED.take().is_none();
    (response, is_taken.then_some(lender))
}

impl Lender {
    /// The lender for the response that is being created, if its handler wants one.
    pub(super) fn take_offered() -> Option<Self> {
        OFFERED.take()
    }

    /// Makes `value` the `Data` field of `owner` that has this index among its pointers.
    /// `retained_bytes` is the memory that this keeps alive.
    ///
    /// # Panics
    /// If `owner` has no such pointer; and later, if it is no part of this lender's response.
    pub fn lend<'a>(
        &self,
        owner: impl IntoInternalStructReader<'a>,
        pointer_index: usize,
        value: Box<dyn AsRef<[u8]>>,
        retained_bytes: usize,
    ) {
        let pointers = capnp::raw::get_list_bytes(capnp::raw::get_struct_pointer_section(owner));
        let pointer = &pointers[pointer_index * WORD_BYTES];

        self.0.borrow_mut().push(Loan {
            pointer_addr: std::ptr::from_ref(pointer).addr(),
            value,
            retained_bytes,
        });
    }
}

/// A message with lent values, as the pieces that are still to be written.
pub(super) struct LentMessage {
    pieces: VecDeque<Piece>,
    /// The bytes of the first piece that are written.
    written_bytes: usize,
    _kept: ResponseMemoryGuard,
}

impl LentMessage {
    /// Lays out a finished message with its values. `hold` counts the memory that this takes.
    pub(super) fn new(
        built: &MessageBuilder,
        lender: &Lender,
        hold: impl FnOnce(u64) -> ResponseMemoryGuard,
    ) -> Self {
        let mut loans = lender.0.take();
        let mut pieces: VecDeque<Piece> = VecDeque::new();
        let mut lengths = Vec::new();
        let mut kept_bytes = 0;

        for segment in built.get_segments_for_output().iter() {
            let start_addr = segment.as_ptr().addr();
            let addrs = start_addr..start_addr + segment.len();
            let mut patched = segment.to_vec();
            let mut len = segment.len();
            let place = pieces.len();

            for loan in loans.extract_if(.., |loan| addrs.contains(&loan.pointer_addr)) {
                let value_bytes = (*loan.value).as_ref().len();
                point_to_bytes(
                    &mut patched,
                    loan.pointer_addr - start_addr,
                    len,
                    value_bytes,
                );

                let padded_bytes = value_bytes.next_multiple_of(WORD_BYTES);
                let padding: &'static [u8] = &[0; WORD_BYTES];
                pieces.push_back(loan.value);
                pieces.push_back(Box::new(&padding[..padded_bytes - value_bytes]));
                len += padded_bytes;
                kept_bytes += loan.retained_bytes;
            }

            kept_bytes += patched.len();
            pieces.insert(place, Box::new(patched));
            lengths.push(len);
        }
        assert!(loans.is_empty(), "a value was lent to another message");

        let mut table = Vec::new();
        write_segment_table(&mut table, lengths.into_iter());
        pieces.push_front(Box::new(table));

        Self {
            pieces,
            written_bytes: 0,
            _kept: hold(kept_bytes as u64),
        }
    }

    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        self.pieces.iter().map(|piece| (**piece).as_ref())
    }

    /// The length on the wire, before anything is written.
    pub(super) fn wire_bytes(&self) -> u64 {
        self.slices().map(|bytes| bytes.len() as u64).sum()
    }

    /// Writes the rest of the message, and releases each value as soon as it is written.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (dyn AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        while let Some(first) = self.pieces.front() {
            let first_bytes = (**first).as_ref().len();
            if self.written_bytes >= first_bytes {
                self.written_bytes -= first_bytes;
                self.pieces.pop_front();
                continue;
            }

            let slices = self.slices().take(WRITE_PIECES_MAX).map(IoSlice::new);
            let mut slices: Vec<_> = slices.collect();
            slices[0].advance(self.written_bytes);

            match ready!(Pin::new(&mut *stream).poll_write_vectored(cx, &slices))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                accepted_bytes => self.written_bytes += accepted_bytes,
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Makes the pointer at byte `at` of a segment name the `len` bytes that begin at byte `target`.
fn point_to_bytes(segment: &mut [u8], at: usize, target: usize, len: usize) {
    let offset_words = ((target - at) / WORD_BYTES - 1) as u64;
    let pointer = LIST_POINTER | offset_words << 2 | BYTE_ELEMENTS << 32 | (len as u64) << 35;
    segment[at..at + WORD_BYTES].copy_from_slice(&pointer.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::connection_state::ConnectionState;
    use capnp::message::{HeapAllocator, ReaderOptions};
    use narad_schema::common_capnp::record;

    type Records = capnp::struct_list::Owned<record::Owned>;

    /// Takes a few bytes at a time, and is full after each write.
    struct Trickle(Vec<u8>, bool);

    impl AsyncWrite for Trickle {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.1 = !self.1;
            if self.1 {
                return Poll::Pending;
            }
            self.0.extend(bytes.iter().take(5));
            Poll::Ready(Ok(bytes.len().min(5)))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn lent_values_of_any_length_are_read_like_copied_ones_in_one_segment_or_several() {
        let value = |number: u32| vec![number as u8; number as usize];

        for first_words in [1, 10_000] {
            let mut built =
                MessageBuilder::new(HeapAllocator::new().first_segment_words(first_words));
            let mut list: <Records as capnp::traits::Owned>::Builder<'_> = built.initn_root(200);
            let lender = Lender::default();
            for number in 0..200 {
                let mut record = list.reborrow().get(number);
                record.set_key(&value(number + 1));
                if number % 3 == 1 {
                    record.set_value(&value(number));
                } else {
                    lender.lend(record.into_reader(), 1, Box::new(value(number)), 1 << 20);
                }
            }

            let mut message = LentMessage::new(&built, &lender, |kept_bytes| {
                assert_eq!(kept_bytes >> 20, 133);
                ConnectionState::default().hold_response_memory(kept_bytes)
            });
            let wire_bytes = message.wire_bytes();
            let mut stream = Trickle(Vec::new(), false);
            let mut cx = Context::from_waker(std::task::Waker::noop());
            while message.poll_write(&mut cx, &mut stream).is_pending() {}
            assert_eq!(stream.0.len() as u64, wire_bytes);

            let read = capnp::serialize::read_message(&stream.0[..], ReaderOptions::new()).unwrap();
            let read = read.into_typed::<Records>();
            for number in 0..200 {
                let record = read.get().unwrap().get(number);
                assert_eq!(record.get_key().unwrap(), value(number + 1));
                assert_eq!(record.get_value().unwrap(), value(number));
            }
        }
    }

    #[test]
    fn a_response_of_another_server_gets_no_lender() {
        assert!(with_lender(|| ()).1.is_none());
        assert!(with_lender(Lender::take_offered).1.is_some());
    }
}
