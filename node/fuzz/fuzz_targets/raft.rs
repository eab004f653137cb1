//! Fuzzes the reader of a segment of Raft's log; see `node/raft/src/store/frame_checks.rs`.
#![no_main]
#![allow(dead_code)]

#[path = "../../raft/src/store/frame.rs"]
mod frame;
#[path = "../../raft/src/store/frame_checks.rs"]
mod frame_checks;
#[path = "../../raft/src/limits.rs"]
mod limits;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| frame_checks::segment(bytes));
