//! Conversions between Cap'n Proto structs and Rust types, in both directions.
//!
//! Invariants: decoding any bytes gives a value or a [`WireError`](crate::error::WireError), never
//! a panic; encoding cannot fail for values that this program creates.

mod children;
mod facts;
mod fault;
mod fields;
mod partition;
mod record;
mod schedules;
mod settings;
mod view;

pub use children::*;
pub use facts::*;
pub use fault::{check, read_fault, trouble_of, write_fault};
pub use fields::{FromWire, ToWire, write_each};
pub use partition::*;
#[doc(hidden)]
pub use pastey::paste;
pub use record::*;
pub use schedules::{read_schedule, write_schedule};
pub use settings::*;
pub use view::*;
