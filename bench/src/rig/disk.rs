//! The bare disk: how fast it takes bytes, and how long one small durable write takes.
//!
//! Invariants: O_DIRECT into preallocated space, as the product writes; what is measured
//! includes the sync that makes it durable and nothing else; the file is removed.

use super::raw::{Aligned, RawFile, Space};
use hdrhistogram::Histogram;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// Bytes of one request of the bandwidth loop.
const REQUEST_BYTES: usize = 1 << 20;
/// Requests at a time.
const DEPTH: usize = 4;
/// Bytes of a small write: what one record takes.
const SMALL_BYTES: usize = 4096;
/// Small writes that fit the file.
const SMALL_WRITES: u64 = 65_536;

/// Seconds for writing `bytes` and one sync at the end.
///
/// # Errors
/// The system's.
pub fn write_seconds(dir: &Path, bytes: u64) -> io::Result<f64> {
    let path = dir.join("bandwidth");
    let whole = bytes.next_multiple_of((REQUEST_BYTES * DEPTH) as u64);
    let mut file = RawFile::create(&path, Space::Preallocated, whole)?;
    let buffer = Aligned::new(REQUEST_BYTES);
    let began = Instant::now();
    let mut at = 0;
    while at < bytes {
        let pieces: [(&[u8], u64); DEPTH] =
            std::array::from_fn(|n| (buffer.get(), at + (n * REQUEST_BYTES) as u64));
        file.write_at_once(&pieces)?;
        at += (REQUEST_BYTES * DEPTH) as u64;
    }
    file.sync()?;
    let seconds = began.elapsed().as_secs_f64() * bytes as f64 / whole as f64;
    drop(file);
    std::fs::remove_file(path)?;
    Ok(seconds)
}

/// Times of small writes, each with a sync, one after the other for about `time`; in µs.
///
/// # Errors
/// The system's.
pub fn durable_writes(dir: &Path, time: Duration) -> io::Result<Histogram<u64>> {
    let path = dir.join("small");
    let len = SMALL_WRITES * SMALL_BYTES as u64;
    let mut file = RawFile::create(&path, Space::Preallocated, len)?;
    let buffer = Aligned::new(SMALL_BYTES);
    let mut times = Histogram::<u64>::new(3).expect("three digits are allowed");
    let began = Instant::now();
    for n in 0..SMALL_WRITES {
        if began.elapsed() >= time {
            break;
        }
        let one = Instant::now();
        file.write_at_once(&[(buffer.get(), n * SMALL_BYTES as u64)])?;
        file.sync()?;
        let us = u64::try_from(one.elapsed().as_micros()).unwrap_or(u64::MAX);
        times.record(us.max(1)).expect("the histogram grows");
    }
    drop(file);
    std::fs::remove_file(path)?;
    Ok(times)
}

/// Seconds for `rounds` in each of which `round_bytes` are divided among so many files, and written and synced at once.
///
/// # Errors
/// The system's.
pub fn scattered_seconds(
    dir: &Path,
    files: usize,
    round_bytes: usize,
    rounds: u64,
) -> io::Result<f64> {
    let (dir, each) = (tempfile::tempdir_in(dir)?, round_bytes / files);
    let create =
        |n: usize| crate::raw::reserved(&dir.path().join(n.to_string()), rounds * each as u64);
    let opened = (0..files).map(create).collect::<io::Result<Vec<_>>>()?;
    let buffer = Aligned::new(each);
    let (bytes, began) = (buffer.get(), Instant::now());
    std::thread::scope(|scope| {
        let write = |file: File| {
            (0..rounds).try_for_each(|round| {
                file.write_all_at(bytes, round * each as u64)?;
                file.sync_data()
            })
        };
        let threads: Vec<_> = opened
            .into_iter()
            .map(|file| scope.spawn(move || write(file)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a write does not panic"))
    })?;
    Ok(began.elapsed().as_secs_f64())
}
