//! Queues of typed jobs. This layer only converts values and errors; the producer and the worker
//! are those of [`Client`](crate::Client).

mod add;
mod delivery;
mod outcome;
mod payload;
mod queue;
mod schedules;
mod signal;
mod topic_options;
mod worker;

pub use add::{Add, BatchError};
pub use delivery::Delivery;
pub use outcome::{HandlerError, Postpone, Reject, Retry};
pub use payload::{Decode, Encode, RawBytes};
pub use queue::Queue;
pub use signal::shutdown_signal;
pub use topic_options::TopicOptions;
pub use worker::Worker;
