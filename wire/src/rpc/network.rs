//! A transport for the capnp-rpc crate's message loop, used for calls that a node makes and by its
//! control core. The library implements the protocol; this crate reads and writes the bytes.

use super::capacity_hint;
use super::connection_state::ConnectionState;
use super::incoming::{MessageReader, ReceivedSegments, reader_options};
use super::outgoing::CoalescingWriter;
use super::panic_isolation::CatchCapnpRpcPanic;
use crate::error::WireError;
use capnp::capability::Promise;
use capnp::message::Reader;
use capnp::{Error, any_pointer};
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{
    Connection, FlowController, IncomingMessage, OutgoingMessage, RpcSystem, VatNetwork, twoparty,
};
use futures::future::LocalBoxFuture;
use futures::io::{AsyncRead, AsyncReadExt, AsyncWrite, Empty, ReadHalf};
use narad_schema::client_capnp::node;
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;

/// Holds the socket's reading half between reads. Each read takes ownership of it, so that the
/// socket closes with the connection even if unanswered calls keep capnp-rpc's state alive.
type Resting<R> = Rc<RefCell<Option<MessageReader<R>>>>;

/// The transport through which capnp-rpc reads and writes the messages of one stream.
pub(super) struct CapnpRpcTransport<R> {
    library: twoparty::VatNetwork<Empty>,
    incoming: Resting<R>,
}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static> CapnpRpcTransport<ReadHalf<S>> {
    pub(super) fn new(stream: S, side: Side, line: ConnectionState) -> Self {
        let (read, write) = stream.split();
        let options = reader_options(side);
        let mut incoming = MessageReader::new(read, options);
        let write = CoalescingWriter::new(write);
        incoming.line = line;
        Self {
            library: twoparty::VatNetwork::new(futures::io::empty(), write, side, options),
            incoming: Rc::new(RefCell::new(Some(incoming))),
        }
    }
}

impl<R: AsyncRead + Unpin + 'static> VatNetwork<Side> for CapnpRpcTransport<R> {
    fn connect(&mut self, host_id: Side) -> Option<Box<dyn Connection<Side>>> {
        let library = self.library.connect(host_id)?;
        let incoming = self.incoming.clone();
        Some(Box::new(End { library, incoming }))
    }

    fn accept(&mut self) -> Promise<Box<dyn Connection<Side>>, Error> {
        let accepted = self.library.accept();
        let incoming = self.incoming.clone();
        Promise::from_future(async move {
            let library = accepted.await?;
            Ok(Box::new(End { library, incoming }) as Box<dyn Connection<Side>>)
        })
    }

    fn drive_until_shutdown(&mut self) -> Promise<(), Error> {
        self.library.drive_until_shutdown()
    }
}

/// The local end of a connection, through which capnp-rpc sends and receives messages.
struct End<R> {
    library: Box<dyn Connection<Side>>,
    incoming: Resting<R>,
}

impl<R: AsyncRead + Unpin + 'static> Connection<Side> for End<R> {
    fn get_peer_vat_id(&self) -> Side {
        self.library.get_peer_vat_id()
    }

    fn new_outgoing_message(&mut self, first_segment_word_size: u32) -> Box<dyn OutgoingMessage> {
        let words = match capacity_hint::take_hint_words() {
            0 => first_segment_word_size,
            asked => asked,
        };
        self.library.new_outgoing_message(words)
    }

    fn receive_incoming_message(&mut self) -> Promise<Option<Box<dyn IncomingMessage>>, Error> {
        let resting = self.incoming.clone();
        let Some(mut incoming) = resting.take() else {
            return Promise::err(Error::failed(
                "a second one reads, or a reader has gone".into(),
            ));
        };
        Promise::from_future(async move {
            let message = poll_fn(|cx| incoming.poll_next(cx)).await?;
            resting.replace(Some(incoming));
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

struct Message(Reader<ReceivedSegments>);

impl IncomingMessage for Message {
    fn get_body(&self) -> capnp::Result<any_pointer::Reader<'_>> {
        self.0.get_root()
    }
}

/// A guard that disconnects capnp-rpc's RPC system on drop. Running calls and the system's state
/// form a reference cycle, so dropping the system alone would leak both.
struct DisconnectGuard(CatchCapnpRpcPanic<capnp_rpc::Disconnector<Side>>);

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        let _ = futures::FutureExt::now_or_never(&mut self.0);
    }
}

/// As [`serve_over`](super::serve_over), with capnp-rpc's message loop. Only the byte limit for
/// unauthenticated clients applies: responses are not counted against the memory budget, and no
/// shutdown notice is sent.
///
/// # Errors
/// [`WireError`] when the connection broke or the peer broke the protocol.
pub async fn serve_over_library<S>(
    stream: S,
    bootstrap: node::Client,
    line: ConnectionState,
) -> Result<(), WireError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let network = CapnpRpcTransport::new(stream, Side::Server, line);
    serve_network(Box::new(network), bootstrap).await
}

/// Not generic, since all of capnp-rpc is compiled wherever an `RpcSystem` is made.
fn serve_network(
    network: Box<dyn VatNetwork<Side>>,
    bootstrap: node::Client,
) -> LocalBoxFuture<'static, Result<(), WireError>> {
    Box::pin(async move {
        let system = RpcSystem::new(network, Some(bootstrap.client));
        let disconnector = system.get_disconnector();
        let mut system = CatchCapnpRpcPanic::new(system);
        let _disconnect = DisconnectGuard(CatchCapnpRpcPanic::new(disconnector));

        // The RPC library panics on some impossible messages, which would take the whole executor
        // down. `CatchCapnpRpcPanic` confines the damage to this peer's connection.
        match (&mut system).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) if error.kind == capnp::ErrorKind::Disconnected => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => {
                tracing::error!("a connection failed: serving it panicked; closing it");
                Err(WireError::Protocol {
                    message: "serving the connection panicked".into(),
                })
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::{CapnpRpcTransport, ConnectionState, capacity_hint};
    use capnp_rpc::VatNetwork;
    use capnp_rpc::rpc_twoparty_capnp::Side;

    #[test]
    fn a_message_that_room_was_asked_for_is_one_segment() {
        let stream = futures::io::Cursor::new(Vec::new());
        let mut network = CapnpRpcTransport::new(stream, Side::Client, ConnectionState::default());
        let mut line = network.connect(Side::Server).expect("the other side");
        let records = capacity_hint::records_message_bytes(100, 100 << 10);
        let mut segments = |bytes| {
            let mut message =
                capacity_hint::with_message_capacity(bytes, || line.new_outgoing_message(1_024));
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
