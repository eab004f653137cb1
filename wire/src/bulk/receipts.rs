//! The receipts with which a target frees the memory that its source has [lent](super::slots).
//!
//! A receipt has the size, the magic and the version of a [request](super::header), and kind 3. The
//! kind is followed by 8 bytes that count what the target has read, by zeros, and by the CRC.
//!
//! Invariants: a receipt goes out only after a response on this connection has asked for receipts,
//! because a source that lends nothing would end the connection; reading never waits for a receipt,
//! and goes on if one cannot be sent.

use super::header::{REQUEST_BYTES, REQUEST_MAGIC, VERSION, checked, seal};
use crate::limits::BULK_RECEIPT_BYTES;
use nix::sys::socket::{MsgFlags, send};
use std::os::fd::RawFd;

const KIND_RECEIPT: u16 = 3;

fn encode_receipt(taken_bytes: u64) -> [u8; REQUEST_BYTES] {
    let mut bytes = [0; REQUEST_BYTES];
    bytes[..4].copy_from_slice(&REQUEST_MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
    bytes[6..8].copy_from_slice(&KIND_RECEIPT.to_le_bytes());
    bytes[8..16].copy_from_slice(&taken_bytes.to_le_bytes());
    seal(&mut bytes);
    bytes
}

/// The count in a receipt; `None` if the header is anything else.
pub(super) fn decode_receipt(bytes: &[u8; REQUEST_BYTES]) -> Option<u64> {
    let mut reader = checked(bytes, REQUEST_MAGIC).ok()?;
    (reader.u16() == KIND_RECEIPT).then(|| reader.u64())
}

/// The receipts of one connection.
#[derive(Default)]
pub(super) struct Receipts {
    is_wanted: bool,
    /// All bytes that were read since the connection opened.
    taken_bytes: u64,
    /// The count in the last receipt.
    reported_bytes: u64,
    /// What a full socket has left of that receipt.
    unsent: Vec<u8>,
}

impl Receipts {
    /// Sends receipts from now on.
    pub(super) const fn begin(&mut self) {
        self.is_wanted = true;
    }

    pub(super) const fn count(&mut self, bytes: usize) {
        self.taken_bytes += bytes as u64;
    }

    /// Sends a receipt if one is due, as far as the socket takes it at once.
    pub(super) fn send_if_due(&mut self, socket: RawFd) {
        let is_due = self.is_wanted && self.taken_bytes - self.reported_bytes >= BULK_RECEIPT_BYTES;
        if !is_due {
            return;
        }

        if self.unsent.is_empty() {
            self.unsent.extend(encode_receipt(self.taken_bytes));
        }
        self.reported_bytes = self.taken_bytes;

        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        let sent_bytes = send(socket, &self.unsent, flags).unwrap_or(0);
        self.unsent.drain(..sent_bytes);
    }

    /// The rest of a receipt, which the caller must send before any other header.
    pub(super) fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.unsent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn only_an_intact_receipt_is_taken_for_one() {
        let good = encode_receipt(1 << 40);
        assert_eq!(decode_receipt(&good), Some(1 << 40));
        for at in 0..REQUEST_BYTES {
            let mut bad = good;
            bad[at] ^= 0x10;
            assert_eq!(decode_receipt(&bad), None, "byte {at}");
        }
    }

    #[test]
    fn a_receipt_that_a_full_socket_refuses_is_kept_for_the_next_request() {
        let (mut socket, mut peer) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        while socket.write(&[0; REQUEST_BYTES]).is_ok() {}
        socket.set_nonblocking(false).unwrap();
        let mut receipts = Receipts::default();
        receipts.begin();

        for _ in 0..3 {
            receipts.count(BULK_RECEIPT_BYTES as usize);
            receipts.send_if_due(socket.as_raw_fd());
        }

        drop(socket);
        let mut arrived = Vec::new();
        peer.read_to_end(&mut arrived).unwrap();
        assert!(arrived.iter().all(|byte| *byte == 0));
        assert_eq!(receipts.take_unsent(), encode_receipt(BULK_RECEIPT_BYTES));
    }
}
