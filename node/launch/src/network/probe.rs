//! What bare TCP gets from a link.

use super::{Network, ip};
use crate::PATIENCE;
use std::io::{Read, Result, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Round trips of which the median is taken.
const PINGS: usize = 9;
/// Bytes of one read or write of a stream.
const CHUNK_BYTES: usize = 256 << 10;

/// Passes `bytes` to `step` in chunks.
fn in_chunks(bytes: u64, mut step: impl FnMut(&mut [u8]) -> Result<()>) -> Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    (0..bytes)
        .step_by(CHUNK_BYTES)
        .try_for_each(|at| step(&mut chunk[..(bytes - at).min(CHUNK_BYTES as u64) as usize]))
}

impl Network {
    /// The ends of a new connection, at `from` and at `to`.
    fn connect(&self, from: usize, to: usize) -> Result<[TcpStream; 2]> {
        let listener = self.on_host(to, || TcpListener::bind((ip(to), 0)))?;
        let addr = listener.local_addr()?;
        let near = self.on_host(from, || TcpStream::connect_timeout(&addr, PATIENCE))?;
        let ends = [near, listener.accept()?.0];
        for end in &ends {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(PATIENCE))?;
            end.set_write_timeout(Some(PATIENCE))?;
        }
        Ok(ends)
    }

    /// The median time of one byte from one host to another and back.
    pub fn try_round_trip(&self, from: usize, to: usize) -> Result<Duration> {
        let [near, far] = self.connect(from, to)?;
        let mut times = [Duration::ZERO; PINGS];
        for time in &mut times {
            let began = Instant::now();
            for (mut sender, mut receiver) in [(&near, &far), (&far, &near)] {
                sender.write_all(&[0])?;
                receiver.read_exact(&mut [0])?;
            }
            *time = began.elapsed();
        }
        times.sort_unstable();
        Ok(times[PINGS / 2])
    }

    /// The bytes/s at which a new connection carries so many bytes, from memory to memory.
    pub fn try_stream(&self, from: usize, to: usize, bytes: u64) -> Result<f64> {
        let [mut near, mut far] = self.connect(from, to)?;
        let began = Instant::now();
        std::thread::scope(|scope| {
            let sender = scope.spawn(move || in_chunks(bytes, |chunk| near.write_all(chunk)));
            let received = in_chunks(bytes, move |chunk| far.read_exact(chunk));
            sender.join().expect("a write does not panic").and(received)
        })?;
        Ok(bytes as f64 / began.elapsed().as_secs_f64())
    }
}
