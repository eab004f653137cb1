//! Records and options as JSON, for HTTP and for `narad produce --from-json`.

pub mod extras;
pub mod fields;
pub mod ignored;
pub mod input_error;
pub mod keys;
mod limits;
pub mod line;
pub mod options;
pub mod payload;
pub mod scalar;
pub mod schedule;
