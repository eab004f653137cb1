//! Moves under deaths, delays, orders and lost answers, on real processes: the hard cases by name.

#[path = "../support/client.rs"]
mod client;
#[path = "../support/mod.rs"]
mod support;

mod deaths;
mod following;
mod frozen;
mod handoffs;
mod jobs;
mod movers;
mod promotions;
mod rust_client;
mod small;
mod sources;
mod stage;
mod steering;
mod targets;
mod whole;
