//! The bulk channel: a TCP protocol beside RPC that copies a moving partition's segments from the
//! source node's disk to the target node.
//!
//! Invariants: a node sends only bytes below the durable length that an open copy session has
//! published, and only to a caller with that session's token; refusals are typed; an interrupted
//! range reports how many bytes arrived.
//!
//! Wire format: the receiver pipelines fixed-size request headers ([`header`]). The server answers
//! them in order, each with a refusal or in [pieces](Piece), as its range becomes durable. A
//! piece's bytes have no extra checksum, because they are frames and are verified as frames on
//! arrival.
//!
//! One stream alternates between disk and socket at the source; two or more overlap them.
//!
//! A source lends its memory to the socket (`slots.rs`), and the receiver frees that memory with
//! receipts (`inbox.rs`).

mod chunks;
pub mod header;
mod inbox;
mod listener;
mod low_water;
mod pacer;
mod piece;
mod pipes;
mod read_ahead;
mod reads;
mod receipts;
mod requests;
mod secure;
mod sender;
mod session;
mod shared;
mod slots;
mod stream;
mod target_connection;
mod tls_client;

pub use header::{BulkStatus, RangeRequest};
pub use listener::{AdmitConnection, BulkOptions, BulkServer, BulkStats};
pub use piece::Piece;
pub use reads::ReadScheduler;
pub use secure::{BulkTls, OnUnauthenticated, TLS_BUFFER_BYTES};
pub use sender::CopyPath;
pub use session::{PublishedSegment, SessionTable, TableFull};
pub use stream::{BulkError, BulkStream};
pub use tls_client::TlsClient;
