//! Moves under deaths, delays, orders and lost answers, on real processes: the hard cases by name.

#[path = "../support/client.rs"]
mod client;
#[path = "../support/mod.rs"]
mod support;

mod deaths;
mod end_to_end;
mod following;
mod handoffs;
mod jobs;
mod long_freeze;
mod many_segments;
mod movers;
mod precedence;
mod promotions;
mod rust_client;
mod small_partitions;
mod sources;
mod stage;
mod steering;
mod stuck;
mod takeover;
mod takeover_ledger;
mod targets;
mod throttles;
