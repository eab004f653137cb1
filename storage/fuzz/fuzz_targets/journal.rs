//! Fuzzes the reader of `deliveries.*`; see `../readers.rs`.
#![no_main]

#[path = "../readers.rs"]
#[allow(dead_code)]
mod readers;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| readers::journal_file(bytes));
