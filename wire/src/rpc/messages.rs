//! The parts of the RPC protocol (`rpc.capnp`) that the server's loop and the client's share.

use super::incoming::ReceivedSegments;
use crate::limits::{MESSAGE_FIRST_WORDS, UNKNOWN_MESSAGE_MAX_WORDS};
use capnp::message::{Builder, HeapAllocator, Reader};
use capnp::private::capability::ClientHook;
use capnp::{Error, ErrorKind, Result};
use capnp_rpc::rpc_capnp::{call, exception, finish, message, return_};

self_cell::self_cell!(
    /// A message from the peer, with its body already found. The loop and the call's handler both
    /// need that, and each pointer on the way to it has to be checked.
    pub(super) struct ReceivedMessage {
        owner: Reader<ReceivedSegments>,
        #[covariant]
        dependent: Body,
    }
);

/// The kinds of messages that every call has.
#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    Call(call::Reader<'a>),
    Return(return_::Reader<'a>),
    Finish(finish::Reader<'a>),
    Other,
}

impl ReceivedMessage {
    pub(super) fn parse(message: Reader<ReceivedSegments>) -> Result<Self> {
        Self::try_new(message, |message| {
            let root = message.get_root::<message::Reader<'_>>()?;
            Ok(match root.which() {
                Ok(message::Call(call)) => Body::Call(call?),
                Ok(message::Return(answer)) => Body::Return(answer?),
                Ok(message::Finish(finish)) => Body::Finish(finish?),
                _ => Body::Other,
            })
        })
    }

    pub(super) fn body(&self) -> Body<'_> {
        *self.borrow_dependent()
    }

    pub(super) fn root(&self) -> Result<message::Reader<'_>> {
        self.borrow_owner().get_root()
    }
}

/// A message that is being built, or waits to be written.
pub(super) type MessageBuilder = Builder<HeapAllocator>;
/// A Cap'n Proto message's capability table, which the message's pointers refer to by index.
pub(super) type CapabilityTable = Vec<Option<Box<dyn ClientHook>>>;

/// The initial buffer size of an outgoing request or response, in words, as hinted by
/// [`with_message_capacity`](super::with_message_capacity).
pub(super) fn initial_capacity_in_words() -> u32 {
    super::capacity_hint::take_hint_words().max(MESSAGE_FIRST_WORDS)
}

/// It takes its memory when it gets its root.
pub(super) fn empty_message(first_words: u32) -> MessageBuilder {
    Builder::new(HeapAllocator::new().first_segment_words(first_words))
}

pub(super) fn build_rpc_message(
    first_words: u32,
    fill: impl FnOnce(message::Builder<'_>),
) -> MessageBuilder {
    let mut built = empty_message(first_words);
    fill(built.init_root());
    built
}

pub(super) fn build_abort_message(error: &Error) -> MessageBuilder {
    build_rpc_message(MESSAGE_FIRST_WORDS, |root| {
        write_exception(root.init_abort(), error);
    })
}

/// Builds the Unimplemented reply, which echoes a message of an unsupported kind as the protocol
/// requires.
pub(super) fn build_unimplemented_reply(unknown: message::Reader<'_>) -> Result<MessageBuilder> {
    if unknown.total_size()?.word_count > UNKNOWN_MESSAGE_MAX_WORDS {
        return Err(protocol_violation_error(
            "a large message of a kind that is not served",
        ));
    }
    let mut copied = Ok(());
    let echo = build_rpc_message(MESSAGE_FIRST_WORDS, |mut root| {
        copied = root.set_unimplemented(unknown);
    });
    copied.map(|()| echo)
}

/// The error for a message that the protocol forbids.
pub(super) fn protocol_violation_error(what: &str) -> Error {
    Error::failed(format!("the RPC protocol is broken by {what}"))
}

pub(super) fn write_exception(mut exception: exception::Builder<'_>, error: &Error) {
    exception.set_type(match error.kind {
        ErrorKind::Failed => exception::Type::Failed,
        ErrorKind::Overloaded => exception::Type::Overloaded,
        ErrorKind::Disconnected => exception::Type::Disconnected,
        ErrorKind::Unimplemented => exception::Type::Unimplemented,
        // The remaining error kinds are decoding errors, for which the RPC protocol has no
        // exception type.
        _ => return exception.set_reason(error.to_string()),
    });
    exception.set_reason(&error.extra);
}

/// Decodes a peer's exception. The text gets capnp-rpc's prefix, by which `WireError` tells remote
/// errors from local ones.
pub(super) fn read_exception(exception: exception::Reader<'_>) -> Error {
    let reason = exception.get_reason().map_or(&[][..], |text| text.0);
    Error {
        extra: format!("remote exception: {}", String::from_utf8_lossy(reason)),
        kind: match exception.get_type() {
            Ok(exception::Type::Overloaded) => ErrorKind::Overloaded,
            Ok(exception::Type::Disconnected) => ErrorKind::Disconnected,
            Ok(exception::Type::Unimplemented) => ErrorKind::Unimplemented,
            Ok(exception::Type::Failed) | Err(_) => ErrorKind::Failed,
        },
    }
}

/// Encodes a message's segment table, in the format that the `incoming` module describes.
pub(super) fn write_segment_table(
    table: &mut Vec<u8>,
    lengths: impl ExactSizeIterator<Item = usize>,
) {
    table.clear();
    table.extend((lengths.len() as u32 - 1).to_le_bytes());
    for bytes in lengths {
        table.extend(((bytes / 8) as u32).to_le_bytes());
    }
    table.resize(table.len().next_multiple_of(8), 0);
}
