//! Fuzzes the reader of SQS's signatures; see `node/sqs/src/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| narad_sqs::fuzz::signature(bytes));
