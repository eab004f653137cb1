//! Selects the part of a node that serves a connection. By default that is the shard that accepts
//! it. A node that wants another node's control core sends a preamble first, and the accepting
//! shard hands the socket on, so Raft's messages cross no other executor.
//!
//! Invariants: no Cap'n Proto message begins with the preamble, so the two are never confused; a
//! node that does not know the preamble ends the connection, and the caller reconnects without it.

use futures::{AsyncWrite, AsyncWriteExt};
use std::io;
#[cfg(feature = "glommio")]
use {crate::error::WireError, futures::AsyncReadExt, glommio::net::TcpStream};

/// The preamble for the control core. As the start of a Cap'n Proto message it would announce
/// 0x4152414f segments.
const CONTROL_PREAMBLE: [u8; 8] = *b"NARADCTL";

/// The part of a node that serves a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Endpoint {
    /// The accepting shard, which serves the client interface and the whole peer interface.
    #[default]
    Shard,
    /// The node's Raft thread (control core), which serves only its own part of the node-to-node
    /// interface.
    Control,
}

impl Endpoint {
    /// Writes the preamble, if this endpoint has one, as the first bytes of a new connection.
    ///
    /// # Errors
    /// The stream's write error.
    pub(super) async fn write_preamble<S: AsyncWrite + Unpin>(
        self,
        stream: &mut S,
    ) -> io::Result<()> {
        match self {
            Self::Shard => Ok(()),
            Self::Control => {
                stream.write_all(&CONTROL_PREAMBLE).await?;
                stream.flush().await
            }
        }
    }

    /// Reads the endpoint from an accepted connection, whose peer always sends first. Consumes only
    /// the preamble.
    ///
    /// # Errors
    /// [`WireError::Disconnected`] when the peer went away, or sent a partial or unknown preamble.
    #[cfg(feature = "glommio")]
    pub async fn read_preamble(stream: &mut TcpStream) -> Result<Self, WireError> {
        let ended = |error: io::Error| WireError::Disconnected {
            message: error.to_string(),
        };
        // Set the socket options before waiting, because a peer may vanish without sending a byte.
        crate::runtime::set_stream_options(stream).map_err(ended)?;
        let mut first = [0];
        let got = narad_hooks::wakers::bounded(stream.peek(&mut first)).await;
        if got.map_err(|error| ended(error.into()))? == 0 {
            return Err(ended(io::ErrorKind::UnexpectedEof.into()));
        }
        if first[0] != CONTROL_PREAMBLE[0] {
            return Ok(Self::Shard);
        }
        let mut preamble = [0; CONTROL_PREAMBLE.len()];
        stream.read_exact(&mut preamble).await.map_err(ended)?;
        if preamble == CONTROL_PREAMBLE {
            Ok(Self::Control)
        } else {
            Err(ended(io::Error::other("it began with an unknown word")))
        }
    }
}
