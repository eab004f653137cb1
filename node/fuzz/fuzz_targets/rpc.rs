//! The message loops for clients, also against capnp-rpc.
#![no_main]
#![allow(dead_code, reason = "the suite uses more of the rig")]

#[path = "../../../wire/tests/wire/protocol/fuzz.rs"]
mod fuzz;
#[path = "../../../wire/tests/wire/protocol/rig.rs"]
mod rig;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzz::check(bytes));
