//! How Narad's processes talk: Cap'n Proto RPC between clients and nodes and among nodes, the bulk
//! channel that carries a partition's bytes during a move, and the Rust client.
//!
//! Invariants: no bytes from a peer cause a panic; every call has a deadline and one of three
//! outcomes (done, refused, unknown); executor-independent code is generic over futures'
//! `AsyncRead` and `AsyncWrite`, and only thin adapters use glommio.
//!
//! Programs begin at [`client`]. The modules `rpc`, `bulk`, `pool` and `convert` serve the nodes,
//! and are left out of this documentation.

#[cfg(test)]
crate::runtime_hooks!();

#[doc(hidden)]
pub mod addresses;
#[cfg(feature = "glommio")]
#[doc(hidden)]
pub mod bulk;
pub mod client;
#[doc(hidden)]
pub mod convert;
pub mod credentials;
pub mod duration;
pub mod error;
pub mod limits;
#[doc(hidden)]
pub mod pool;
#[doc(hidden)]
pub mod rpc;
pub mod runtime;
pub mod text;
pub mod tls;
pub mod view;

/// The types that the methods of [`client::Record`] and its extras take and return.
#[doc(no_inline)]
pub use narad_core::record;
#[cfg(feature = "glommio")]
pub use narad_hooks::runtime_hooks;

/// The magic bytes at the start of a bulk channel response.
const RESPONSE_MAGIC: [u8; 4] = *b"NRDA";
