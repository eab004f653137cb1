//! What a source reads from a bulk connection: requests, and the receipts between them.
//!
//! A *receipt* says how many bytes the target has taken out of its socket since the connection
//! opened, headers and trailers included. It frees the [slots](super::slots) of those bytes.
//! Receipts arrive behind the pipelined requests, so the source also reads while it sends, and
//! keeps the requests for later.
//!
//! Invariants: requests keep their order, and their number is bounded; a receipt counts only if the
//! source has asked for receipts, and never for more than it has sent.

use super::header::REQUEST_BYTES;
use super::receipts::decode_receipt;
use super::secure::BulkConnection;
use crate::limits::BULK_INBOX_HEADERS;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

const READ_BYTES: usize = BULK_INBOX_HEADERS * REQUEST_BYTES;

/// Why nothing more can be read from a target.
#[derive(Debug, thiserror::Error)]
pub(super) enum InboxError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("a receipt for {taken_bytes} bytes, of which only {sent_bytes} were sent")]
    FalseReceipt { taken_bytes: u64, sent_bytes: u64 },
}

/// The headers that have arrived on one connection.
pub(super) struct Inbox<'a> {
    stream: &'a BulkConnection,
    /// All headers but the receipts, unchecked.
    requests: VecDeque<[u8; REQUEST_BYTES]>,
    /// The start of the next header.
    partial: Vec<u8>,
    wants_receipts: bool,
    /// The highest receipt.
    taken_bytes: u64,
}

impl<'a> Inbox<'a> {
    pub(super) const fn new(stream: &'a BulkConnection) -> Self {
        Self {
            stream,
            requests: VecDeque::new(),
            partial: Vec::new(),
            wants_receipts: false,
            taken_bytes: 0,
        }
    }

    /// Accepts receipts from now on. The next response must ask the target for them.
    pub(super) fn ask_for_receipts(&mut self) {
        assert!(!self.stream.is_encrypted(), "encrypted bytes are not lent");
        self.wants_receipts = true;
    }

    pub(super) const fn wants_receipts(&self) -> bool {
        self.wants_receipts
    }

    pub(super) const fn taken_bytes(&self) -> u64 {
        self.taken_bytes
    }

    /// The oldest request that has arrived.
    pub(super) fn pop_request(&mut self) -> Option<[u8; REQUEST_BYTES]> {
        self.requests.pop_front()
    }

    /// Waits for more bytes. Returns false if the target has closed between two headers.
    pub(super) fn wait(&mut self) -> Result<bool, InboxError> {
        let mut bytes = [0; READ_BYTES];
        match self.stream.read(&mut bytes) {
            Ok(0) if self.partial.is_empty() => return Ok(false),
            Ok(0) => return Err(InboxError::Io(io::ErrorKind::UnexpectedEof.into())),
            Ok(len) => self.sort(&bytes[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// Looks for receipts without waiting. A target that asks too far ahead only gets less lent.
    pub(super) fn poll(&mut self) -> Result<(), InboxError> {
        if !self.wants_receipts || self.requests.len() >= BULK_INBOX_HEADERS {
            return Ok(());
        }

        let mut bytes = [0; READ_BYTES];
        let socket = self.stream.socket.as_raw_fd();
        match recv(socket, &mut bytes, MsgFlags::MSG_DONTWAIT) {
            Ok(len) => self.sort(&bytes[..len]),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(()),
            Err(error) => Err(InboxError::Io(error.into())),
        }
    }

    fn sort(&mut self, bytes: &[u8]) -> Result<(), InboxError> {
        self.partial.extend_from_slice(bytes);
        let (headers, rest) = self.partial.as_chunks::<REQUEST_BYTES>();
        let sorted_bytes = self.partial.len() - rest.len();
        let sent_bytes = self.stream.sent_bytes();

        for header in headers {
            match decode_receipt(header).filter(|_| self.wants_receipts) {
                None => self.requests.push_back(*header),
                Some(taken_bytes) if taken_bytes > sent_bytes => {
                    return Err(InboxError::FalseReceipt {
                        taken_bytes,
                        sent_bytes,
                    });
                }
                Some(taken_bytes) => self.taken_bytes = self.taken_bytes.max(taken_bytes),
            }
        }

        self.partial.drain(..sorted_bytes);
        assert!(self.requests.len() <= 2 * BULK_INBOX_HEADERS);
        Ok(())
    }

    /// Ends the stream, and discards what arrives until the target has closed too, or `patience`
    /// has passed. A receipt for a closed socket would reset the connection, and with it the bytes
    /// that are still on their way to the target.
    pub(super) fn linger(self, patience: Duration) -> io::Result<()> {
        if !self.wants_receipts {
            return Ok(());
        }

        let mut socket = &self.stream.socket;
        socket.shutdown(Shutdown::Write)?;
        let began = Instant::now();
        while began.elapsed() < patience && socket.read(&mut [0; READ_BYTES])? > 0 {}
        Ok(())
    }
}
