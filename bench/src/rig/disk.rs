//! The bare disk: what it gives to loops that have nothing of a queue around them.
//!
//! Invariants: files are read and written past the page cache, as the product's are; written bytes
//! are synced before the clock stops; a measurement removes what it has written.

use super::ring::{Aligned, CHUNK_BYTES, Ring, chunks};
use crate::report::{histogram, record_since};
use hdrhistogram::Histogram;
use rand::prelude::{RngCore, SeedableRng, SmallRng};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

/// The largest logical block of any disk, and what one small record takes.
const PAGE_BYTES: usize = narad_storage::limits::PAGE_BYTES as usize;

/// In which state the space is that a loop writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    /// Reserved with the file's length, never written.
    Preallocated,
    /// Written before and synced, so that a sync changes no metadata.
    Written,
}

fn direct() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(nix::libc::O_DIRECT);
    options
}

pub(crate) fn open(path: &Path) -> io::Result<File> {
    direct().open(path)
}

/// Makes a new file of `len` bytes whose space is in this state.
pub(crate) fn create(path: &Path, space: Space, len: u64) -> io::Result<File> {
    let _ = std::fs::remove_file(path);
    let file = direct().write(true).create(true).open(path)?;
    let reserved = i64::try_from(len).map_err(io::Error::other)?;
    nix::fcntl::fallocate(&file, nix::fcntl::FallocateFlags::empty(), 0, reserved)?;
    if space == Space::Written {
        let chunk = Aligned::new(CHUNK_BYTES);
        for at in (0..len).step_by(CHUNK_BYTES) {
            file.write_all_at(&chunk[..(len - at).min(CHUNK_BYTES as u64) as usize], at)?;
        }
    }
    file.sync_all()?;
    Ok(file)
}

/// As [`create`], for so many files below `dir` that have no name, and so go when they are dropped.
fn unnamed(dir: &Path, files: usize, space: Space, len: u64) -> io::Result<Vec<File>> {
    let dir = tempfile::tempdir_in(dir)?;
    let create = |n: usize| create(&dir.path().join(n.to_string()), space, len);
    (0..files).map(create).collect()
}

/// Makes the file that the bare copies send.
pub(crate) fn source_file(path: &Path, bytes: u64) -> io::Result<()> {
    let file = create(path, Space::Preallocated, bytes)?;
    let mut chunk = Aligned::new(CHUNK_BYTES);
    let mut rng = SmallRng::seed_from_u64(0);
    for at in (0..bytes).step_by(CHUNK_BYTES) {
        rng.fill_bytes(&mut chunk);
        file.write_all_at(&chunk, at)?;
    }
    file.sync_all()
}

/// Gets what the step before has written or freed off the disk, so that no measurement pays for
/// another.
pub(crate) fn settle(dir: &Path) -> io::Result<()> {
    Ok(nix::unistd::syncfs(File::open(dir)?)?)
}

/// Bytes a second of reading the file `from`, of writing the file `to` with one sync at the end, or
/// of a copy.
pub(crate) fn bandwidth(
    from: Option<&Path>,
    to: Option<&Path>,
    bytes: u64,
    buffer: fn(usize) -> Aligned,
) -> io::Result<f64> {
    let whole = bytes.next_multiple_of(CHUNK_BYTES as u64);
    let source = from.map(open).transpose()?;
    let target = to
        .map(|to| create(to, Space::Preallocated, whole))
        .transpose()?;
    let mut ring = Ring::new()?;
    let mut buffers = chunks(buffer);
    let began = Instant::now();
    ring.stream(source.as_ref(), target.as_ref(), whole, &mut buffers)?;
    ring.sync(&target)?;
    let bytes_per_s = whole as f64 / began.elapsed().as_secs_f64();
    to.map(std::fs::remove_file).transpose()?;
    Ok(bytes_per_s)
}

/// Times of small writes, each with a sync, one after the other for about `time`; in µs.
pub(crate) fn durable_writes(dir: &Path, time: Duration) -> io::Result<Histogram<u64>> {
    const LEN: u64 = 256 << 20;
    let path = dir.join("small");
    let file = create(&path, Space::Preallocated, LEN)?;
    let mut ring = Ring::new()?;
    let page = Aligned::new(PAGE_BYTES);
    let mut times = histogram();
    let began = Instant::now();
    for at in (0..LEN)
        .step_by(PAGE_BYTES)
        .take_while(|_| began.elapsed() < time)
    {
        let since = Instant::now();
        ring.write([(&file, &*page, at)])?;
        ring.sync([&file])?;
        record_since(&mut times, since);
    }
    std::fs::remove_file(path)?;
    Ok(times)
}

/// Seconds for `rounds` in each of which `round_bytes` are divided among so many files, and written
/// and synced at once.
pub(crate) fn scattered_seconds(
    dir: &Path,
    files: usize,
    round_bytes: usize,
    rounds: u64,
) -> io::Result<f64> {
    let file_bytes = round_bytes / files;
    let files = unnamed(dir, files, Space::Preallocated, rounds * file_bytes as u64)?;
    let mut ring = Ring::new()?;
    let bytes = Aligned::new(file_bytes);
    let began = Instant::now();
    for round in 0..rounds {
        ring.write(
            files
                .iter()
                .map(|file| (file, &*bytes, round * file_bytes as u64)),
        )?;
        ring.sync(&files)?;
    }
    Ok(began.elapsed().as_secs_f64())
}

/// A log in written space. It begins anew at its end.
pub(crate) struct Circle {
    file: File,
    buffer: Aligned,
    at: usize,
}

impl Circle {
    pub(crate) const PAGES_MAX: usize = CHUNK_BYTES / PAGE_BYTES;

    pub(crate) fn create(path: &Path, pages: usize) -> io::Result<Self> {
        Ok(Self {
            file: create(path, Space::Written, (pages * PAGE_BYTES) as u64)?,
            buffer: Aligned::huge(pages * PAGE_BYTES),
            at: 0,
        })
    }

    /// Writes the pages that hold so many bytes, and syncs.
    pub(crate) fn append(&mut self, bytes: usize) -> io::Result<()> {
        let len = bytes.next_multiple_of(PAGE_BYTES);
        if self.at + len > self.buffer.len() {
            self.at = 0;
        }
        self.file
            .write_all_at(&self.buffer[..len], self.at as u64)?;
        self.at += len;
        self.file.sync_data()
    }
}

/// Logs in written space. Each record goes to one of them by chance, as a key would lead it.
pub(crate) struct Scattered {
    ring: Ring,
    files: Vec<File>,
    buffer: Aligned,
    rounds: usize,
}

impl Scattered {
    /// The room of each log for one round, and the rounds after which it begins anew.
    const ROUND_BYTES: usize = 64 << 10;
    const ROUNDS: usize = 4;

    pub(crate) fn create(dir: &Path, files: usize) -> io::Result<Self> {
        let len = (Self::ROUNDS * Self::ROUND_BYTES) as u64;
        Ok(Self {
            ring: Ring::new()?,
            files: unnamed(dir, files, Space::Written, len)?,
            buffer: Aligned::new(Self::ROUND_BYTES),
            rounds: 0,
        })
    }

    /// Writes all logs at once. They share one flush, as a node's do where the disk allows it.
    pub(crate) fn append(&mut self, records: usize, record_bytes: usize) -> io::Result<()> {
        let mut lengths = vec![0; self.files.len()];
        (0..records).for_each(|_| lengths[rand::random_range(0..self.files.len())] += record_bytes);
        self.rounds += 1;
        let at = (self.rounds % Self::ROUNDS * Self::ROUND_BYTES) as u64;
        let touched = self.files.iter().zip(lengths).filter(|(_, len)| *len > 0);
        let pages = |len: usize| &self.buffer[..len.next_multiple_of(PAGE_BYTES)];
        self.ring
            .write(touched.map(|(file, len)| (file, pages(len), at)))?;
        self.files[0].sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_copies_every_byte_and_fails_at_a_short_file() {
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        let len = 6 * CHUNK_BYTES + PAGE_BYTES;
        source_file(&from, len as u64).unwrap();
        let [source, target] =
            [open(&from), create(&to, Space::Written, len as u64)].map(Result::unwrap);
        Ring::new()
            .unwrap()
            .stream(
                Some(&source),
                Some(&target),
                len as u64,
                &mut chunks(Aligned::huge),
            )
            .unwrap();
        assert!(std::fs::read(&to).unwrap() == std::fs::read(&from).unwrap()[..len]);
        assert!(bandwidth(Some(&from), None, 2 * len as u64, Aligned::new).is_err());
        assert!(
            bandwidth(None, Some(&to), len as u64, Aligned::new).unwrap() > 0.0 && !to.exists()
        );
    }
}
