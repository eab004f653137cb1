//! Compares the cost of the log's checksum with that of the crate crc32c, for `scripts/arm.sh`.
//!
//! It is meant for a machine whose clock counts a nanosecond for each instruction. Each line has a
//! length in bytes, and then the instructions of one call: the log's, and the crate's.

use narad_storage::format::crc;
use std::hint::black_box;
use std::time::Instant;

// Defines the functions that the build script makes the linker wrap.
narad_hooks::runtime_hooks!();

/// A header, a small job, a block and a large batch.
const LENGTHS_BYTES: [usize; 4] = [32, 1 << 10, 4 << 10, 256 << 10];
/// The calls of one sample together take this many bytes.
const SAMPLE_BYTES: usize = 1 << 20;
/// The least of so many samples is one without an interrupt.
const SAMPLE_COUNT: usize = 5;

fn sample_ns(checksum: fn(&[u8]) -> u32, bytes: &[u8]) -> u128 {
    let call_count = SAMPLE_BYTES / bytes.len();
    let began = Instant::now();
    for _ in 0..call_count {
        black_box(checksum(black_box(bytes)));
    }
    began.elapsed().as_nanos() / call_count as u128
}

fn call_ns(checksum: fn(&[u8]) -> u32, bytes: &[u8]) -> u128 {
    let samples = (0..SAMPLE_COUNT).map(|_| sample_ns(checksum, bytes));
    samples.min().expect("there are samples")
}

fn main() {
    for length in LENGTHS_BYTES {
        let bytes = Vec::from_iter((0..length).map(|index| (index % 251) as u8));
        assert_eq!(crc::of(&bytes), crc32c::crc32c(&bytes));

        let log_ns = call_ns(crc::of, &bytes);
        let crate_ns = call_ns(crc32c::crc32c, &bytes);
        println!("{length} {log_ns} {crate_ns}");
    }
}
