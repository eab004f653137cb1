//! Joins and drains, as an operator sees them. The protocol of one move is tested in
//! `node/tests/moving`.

mod bad_links;
mod cancelled_drains;
mod client_pauses;
pub(crate) mod drain_confirmation;
mod drains;
mod figures;
mod leaving_nodes;
pub(crate) mod lending;
mod several_nodes;
mod spreading;
mod working_day;
