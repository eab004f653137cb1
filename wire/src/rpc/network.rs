//! Wraps the RPC library's two-party network with our own reading and writing. Outgoing messages
//! are allocated at their expected size and counted until they are written.
//!
//! Invariants: the library alone decides the meaning and order of messages; the goodbye is sent
//! only when every call that the library has read is answered.

use super::incoming::{Incoming, MessageBuffer};
use super::line::Draft;
use super::outgoing::Outgoing;
use super::room;
use capnp::capability::Promise;
use capnp::message::{Builder, HeapAllocator, Reader, ReaderOptions};
use capnp::serialize::compute_serialized_size_in_words;
use capnp::{Error, any_pointer};
use capnp_rpc::rpc_capnp::message;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{
    Connection, FlowController, IncomingMessage, OutgoingMessage, VatNetwork, twoparty,
};
use futures::future::{Either, select};
use futures::io::{AsyncRead, AsyncWrite, Empty};
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

/// Holds the reading half between reads. A read takes it out, because unanswered calls keep the
/// library's side of an ended connection alive, and the socket must not live as long as they do.
type Resting<R> = Rc<RefCell<Option<Incoming<R>>>>;

/// A connection over two halves of a stream.
pub(super) struct Network<R> {
    library: twoparty::VatNetwork<Empty>,
    incoming: Resting<R>,
    line: super::Line,
}

impl<R: AsyncRead + Unpin + 'static> Network<R> {
    pub(super) fn new<W>(
        read: R,
        write: W,
        side: Side,
        options: ReaderOptions,
        line: super::Line,
    ) -> Self
    where
        W: AsyncWrite + Unpin + 'static,
    {
        let write = Outgoing::new(write);
        let mut incoming = Incoming::new(read, options);
        incoming.line = line.clone();
        Self {
            library: twoparty::VatNetwork::new(futures::io::empty(), write, side, options),
            incoming: Rc::new(RefCell::new(Some(incoming))),
            line,
        }
    }
}

impl<R: AsyncRead + Unpin> Network<R> {
    /// A future that discards input until the peer closes. Poll it after the library has ended.
    pub(super) fn drain(&self) -> impl Future<Output = ()> + use<R> {
        let resting = self.incoming.clone();
        async move {
            if let Some(mut incoming) = resting.take() {
                let _ = futures::io::copy(incoming.stream(), &mut futures::io::sink()).await;
            }
        }
    }
}

impl<R: AsyncRead + Unpin + 'static> VatNetwork<Side> for Network<R> {
    fn connect(&mut self, host_id: Side) -> Option<Box<dyn Connection<Side>>> {
        let library = self.library.connect(host_id)?;
        let (incoming, line) = (self.incoming.clone(), self.line.clone());
        Some(Box::new(End {
            library,
            incoming,
            line,
        }))
    }

    fn accept(&mut self) -> Promise<Box<dyn Connection<Side>>, Error> {
        let accepted = self.library.accept();
        let (incoming, line) = (self.incoming.clone(), self.line.clone());
        Promise::from_future(async move {
            let library = accepted.await?;
            Ok(Box::new(End {
                library,
                incoming,
                line,
            }) as Box<dyn Connection<Side>>)
        })
    }

    fn drive_until_shutdown(&mut self) -> Promise<(), Error> {
        self.library.drive_until_shutdown()
    }
}

/// This side of the connection.
struct End<R> {
    library: Box<dyn Connection<Side>>,
    incoming: Resting<R>,
    line: super::Line,
}

impl<R: AsyncRead + Unpin + 'static> Connection<Side> for End<R> {
    fn get_peer_vat_id(&self) -> Side {
        self.library.get_peer_vat_id()
    }

    fn new_outgoing_message(&mut self, first_segment_word_size: u32) -> Box<dyn OutgoingMessage> {
        let words = match room::take_words() {
            0 => first_segment_word_size,
            asked => asked,
        };
        Box::new(Counted {
            library: self.library.new_outgoing_message(words),
            draft: self.line.draft(u64::from(words) * 8),
            line: self.line.clone(),
        })
    }

    fn receive_incoming_message(&mut self) -> Promise<Option<Box<dyn IncomingMessage>>, Error> {
        let resting = self.incoming.clone();
        let Some(mut incoming) = resting.take() else {
            return Promise::err(Error::failed(
                "a second one reads, or a reader has gone".into(),
            ));
        };
        let line = self.line.clone();
        Promise::from_future(async move {
            line.sweep(false);
            let next = async {
                if line.is_overdrawn() {
                    Box::pin(line.until_readable()).await;
                }
                poll_fn(|cx| incoming.poll_next(cx)).await
            };
            let message = match select(pin!(line.goodbye()), pin!(next)).await {
                Either::Left(_) => None,
                Either::Right((message, _)) => Some(message?),
            };
            resting.replace(Some(incoming));
            // The library sends a read error to the peer as `Abort`, behind all answers.
            let message =
                message.ok_or_else(|| Error::disconnected(crate::error::GOODBYE.into()))?;
            if let Some(message) = &message
                && let Ok(message::Call(_) | message::Bootstrap(_)) =
                    message.get_root::<message::Reader<'_>>()?.which()
            {
                line.call_read();
            }
            Ok(message.map(|message| Box::new(Message(message)) as Box<dyn IncomingMessage>))
        })
    }

    fn new_stream(&mut self) -> (Box<dyn FlowController>, Promise<(), Error>) {
        self.library.new_stream()
    }

    fn shutdown(&mut self, result: capnp::Result<()>) -> Promise<(), Error> {
        self.library.shutdown(result)
    }
}

/// An outgoing message that counts as owed on its line.
struct Counted {
    library: Box<dyn OutgoingMessage>,
    draft: Draft,
    line: super::Line,
}

impl OutgoingMessage for Counted {
    fn get_body(&mut self) -> capnp::Result<any_pointer::Builder<'_>> {
        self.library.get_body()
    }

    fn get_body_as_reader(&self) -> capnp::Result<any_pointer::Reader<'_>> {
        self.library.get_body_as_reader()
    }

    fn send(self: Box<Self>) -> (Promise<(), Error>, Rc<Builder<HeapAllocator>>) {
        if self.line.is_muted() {
            return (Promise::ok(()), Rc::new(self.library.take()));
        }
        let (written, message) = self.library.send();
        let words = compute_serialized_size_in_words(&*message);
        self.line.keep(&message, self.draft.sent(words as u64 * 8));
        let root = message.get_root_as_reader::<message::Reader<'_>>();
        if root.is_ok_and(|root| root.has_return()) {
            self.line.call_answered();
        }
        (written, message)
    }

    fn take(self: Box<Self>) -> Builder<HeapAllocator> {
        self.library.take()
    }

    fn size_in_words(&self) -> usize {
        self.library.size_in_words()
    }
}

struct Message(Reader<MessageBuffer>);

impl IncomingMessage for Message {
    fn get_body(&self) -> capnp::Result<any_pointer::Reader<'_>> {
        self.0.get_root()
    }
}

#[cfg(test)]
mod tests {
    use super::{Network, room};
    use capnp::message::ReaderOptions;
    use capnp_rpc::VatNetwork;
    use capnp_rpc::rpc_twoparty_capnp::Side;
    use futures::FutureExt;

    #[test]
    fn a_message_is_owed_from_when_it_is_made_until_it_is_written_or_dropped() {
        let line = crate::rpc::Line::default();
        let write = crate::rpc::line::Watched::new(futures::io::sink(), line.clone());
        let (read, options) = (futures::io::empty(), ReaderOptions::new());
        let mut network = Network::new(read, write, Side::Client, options, line.clone());
        let mut end = network.connect(Side::Server).expect("the other side");
        let dropped = room::with_room(80_000, || end.new_outgoing_message(1));
        assert_eq!(line.owed(), 80_000);
        drop(dropped);
        assert_eq!(line.owed(), 0);

        let mut sent_bytes = 0;
        for bytes in [0, 100, 100_000] {
            let mut message = end.new_outgoing_message(8);
            let body = message.get_body().unwrap();
            body.initn_as::<capnp::data::Builder<'_>>(bytes);
            sent_bytes += capnp::serialize::write_message_to_words(&*message.send().1).len();
            assert_eq!(line.owed(), sent_bytes as u64);
        }
        assert!(network.drive_until_shutdown().now_or_never().is_none());
        assert_eq!(line.owed(), 0);
    }

    #[test]
    fn a_message_that_room_was_asked_for_is_one_segment() {
        let (read, write) = (futures::io::empty(), futures::io::sink());
        let mut network = Network::new(
            read,
            write,
            Side::Client,
            ReaderOptions::new(),
            crate::rpc::Line::default(),
        );
        let mut line = network.connect(Side::Server).expect("the other side");
        let records = room::records_room(100, 100 << 10);
        let mut segments = |bytes| {
            let mut message = room::with_room(bytes, || line.new_outgoing_message(1_024));
            for _ in 0..10 {
                let body = message.get_body().unwrap();
                body.initn_as::<capnp::data::Builder<'_>>(10 << 10);
            }
            message.take().get_segments_for_output().len()
        };
        assert_eq!(segments(records), 1);
        assert!(segments(0) > 1, "what the library takes by itself");
        assert_eq!(segments(records), 1);
    }
}
