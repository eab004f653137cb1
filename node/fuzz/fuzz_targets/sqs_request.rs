//! Fuzzes the readers of SQS's forms and JSON; see `node/sqs/src/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| narad_sqs::fuzz::request(bytes));
