//! The target's end of a bulk connection, in clear text or TLS.
//!
//! Invariants: only clear text has receipts, and they count every byte that was read; no request
//! begins inside a receipt.

use super::low_water::LowWaterSocket;
use super::receipts::Receipts;
use super::tls_client::TlsClient;
use std::io;
use std::os::fd::AsRawFd;

pub(super) enum TargetConnection {
    Clear(LowWaterSocket, Receipts),
    Tls(Box<TlsClient>),
}

impl TargetConnection {
    pub(super) fn clear(socket: LowWaterSocket) -> Self {
        Self::Clear(socket, Receipts::default())
    }

    pub(super) const fn offers_receipts(&self) -> bool {
        matches!(self, Self::Clear(..))
    }

    /// Sends receipts from now on, if it has offered them.
    pub(super) const fn begin_receipts(&mut self) {
        if let Self::Clear(_, receipts) = self {
            receipts.begin();
        }
    }

    /// Reads once, when enough bytes have arrived to fill `into` or to be worth a wake-up. Returns
    /// 0 if the source has closed. Cancel safe.
    pub(super) async fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Clear(socket, receipts) => {
                let read_bytes = socket.read(into, into.len()).await?;
                receipts.count(read_bytes);
                receipts.send_if_due(socket.as_raw_fd());
                Ok(read_bytes)
            }
            Self::Tls(client) => client.read(into).await,
        }
    }

    /// Sends a request's header. Dropping the future may leave half of it on the wire.
    pub(super) async fn send(&mut self, header: &[u8]) -> io::Result<()> {
        match self {
            Self::Clear(socket, receipts) => {
                let mut bytes = receipts.take_unsent();
                bytes.extend(header);
                socket.write_all(&bytes).await
            }
            Self::Tls(client) => client.write_all(header).await,
        }
    }
}
