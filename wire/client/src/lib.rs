//! The Narad client for tokio programs. Begin with [`Client::from_env`] and [`Client::queue`].
//!
#![doc = include_str!("../README.md")]

mod calls;
mod connect;
mod consume;
mod produce;
mod thread;
mod typed;
mod work;

use std::sync::Arc;
use std::time::Duration;
use thread::Call;
use tokio::sync::{Semaphore, mpsc};

pub use connect::SetupError;
pub use typed::{
    Add, BatchError, Decode, Delivery, Encode, HandlerError, Postpone, Queue, RawBytes, Reject,
    Retry, TopicOptions, Worker, shutdown_signal,
};

/// The single-threaded client behind [`Local`], with all its types.
#[doc(no_inline)]
pub use narad_wire as wire;
pub use narad_wire::client::{
    CancelOutcome, Credentials, Extras, ExtrasRef, Failure, Lease, Nonce, Offset, PartitionIndex,
    Produced, ProducerOptions, Record, Schedule, ScheduleView, SlotGuard, Stored, Task, TopicId,
    WallMs, WorkerOptions, WorkerStats, random_dedup_id, set_consumer_name,
};
pub use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
pub use narad_wire::{credentials, view};

/// The single-threaded client with the full API, which runs on the background thread; see
/// [`Client::with`].
pub type Local = narad_wire::client::Client<narad_wire::runtime::Tokio>;
/// One result per lease, in order. An ended lease gives [`ErrorCode::StaleLease`]; its record may
/// be redelivered.
pub type Settled = Result<Vec<Result<(), WireFault>>, WireError>;

/// A leased record.
#[derive(Clone, Debug)]
pub struct Job {
    /// The record.
    pub record: Record,
    /// The handle with which to ack, nack or extend the record.
    pub lease: Lease,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
}

/// A handle on a cluster. Clones share the connections; the thread ends with the last one.
#[derive(Clone)]
pub struct Client {
    calls: mpsc::UnboundedSender<Call>,
    room: Arc<Semaphore>,
    servers: Arc<[String]>,
    /// `None` leaves each call its default.
    give_up: Option<Duration>,
    gives_ids: bool,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("servers", &self.servers)
            .field("give_up", &self.give_up)
            .field("dedup_ids", &self.gives_ids)
            .finish_non_exhaustive()
    }
}

/// Converts to ms, rounding up, because 0 would select the topic's default.
fn millis(time: Duration) -> u32 {
    time.as_nanos()
        .div_ceil(1_000_000)
        .try_into()
        .unwrap_or(u32::MAX)
}
