//! What a command prints, and the signals that it hears.

pub(crate) mod interrupt;
pub(crate) mod output;
pub(crate) mod pipe;
pub(crate) mod question;
pub(crate) mod screen;
pub(crate) mod secrets;
pub(crate) mod totals;
