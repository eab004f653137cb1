//! A plain io_uring and its buffers, with nothing in it but requests.
//!
//! Invariants: every request is whole or the run fails; a buffer outlives its requests, because
//! every call waits for all that it has submitted before it returns, failed or not.

use io_uring::{IoUring, opcode, squeue, types};
use narad_storage::limits::PAGE_BYTES;
use narad_wire::runtime::pages::HUGE_PAGE_BYTES;
use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::fd::AsRawFd as _;

/// Bytes of one large request: the most that the product sends.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Requests in flight at once, at most.
const RING_ENTRIES: usize = 64;
/// Large requests in flight at once: enough to see what a disk can do.
const DEPTH: usize = 4;

const _: () = assert!(CHUNK_BYTES <= HUGE_PAGE_BYTES);

/// A virtual disk may take zeros for no data.
fn fill(bytes: &mut [u8]) {
    let pattern: [u8; 251] = std::array::from_fn(|n| n as u8);
    for part in bytes.chunks_mut(pattern.len()) {
        part.copy_from_slice(&pattern[..part.len()]);
    }
}

fn fill_huge_pages(bytes: &mut [u8]) {
    /// Linux 6.1 has it; the bindings name it only for glibc.
    const MADV_COLLAPSE: i32 = 25;
    let advise = |bytes: &mut [u8], advice| {
        // SAFETY: the memory is borrowed, and this advice changes no content.
        unsafe { nix::libc::madvise(bytes.as_mut_ptr().cast(), bytes.len(), advice) }
    };
    advise(bytes, nix::libc::MADV_HUGEPAGE);
    fill(bytes);
    // Memory that the allocator has used before keeps its small pages until it is collapsed.
    advise(bytes, MADV_COLLAPSE);
}

/// A buffer that O_DIRECT takes. A bare loop needs the same kind of pages as what it is compared
/// with: on small ones, a request of 1 MiB has 256 pieces, which fill the queue of a virtual disk.
pub(crate) struct Aligned(Vec<u8>, Range<usize>);

impl Aligned {
    /// On small pages, as the small buffers of a log.
    pub(crate) fn new(len: usize) -> Self {
        Self::on_pages(len, PAGE_BYTES as usize, fill)
    }

    /// On huge pages where the system gives them, as the large buffers of a node.
    pub(crate) fn huge(len: usize) -> Self {
        Self::on_pages(len, HUGE_PAGE_BYTES, fill_huge_pages)
    }

    fn on_pages(len: usize, page_bytes: usize, fill: fn(&mut [u8])) -> Self {
        let whole = len.next_multiple_of(page_bytes);
        let mut bytes = vec![0; whole + page_bytes];
        let from = bytes.as_ptr().align_offset(page_bytes);
        fill(&mut bytes[from..from + whole]);
        Self(bytes, from..from + len)
    }
}

/// The buffers of [`Ring::stream`].
pub(crate) fn chunks(new: fn(usize) -> Aligned) -> [Aligned; DEPTH] {
    [CHUNK_BYTES; DEPTH].map(new)
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0[self.1.clone()]
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0[self.1.clone()]
    }
}

fn fd(file: &File) -> types::Fd {
    types::Fd(file.as_raw_fd())
}

fn write(file: &File, bytes: &[u8], at: u64) -> squeue::Entry {
    let entry = opcode::Write::new(fd(file), bytes.as_ptr(), bytes.len() as u32);
    entry.offset(at).build()
}

pub(crate) struct Ring(IoUring);

impl Ring {
    pub(crate) fn new() -> io::Result<Self> {
        IoUring::new(RING_ENTRIES as u32).map(Self)
    }

    /// Writes all pieces at once, each to its file and position, and waits for all.
    pub(crate) fn write<'a>(
        &mut self,
        pieces: impl IntoIterator<Item = (&'a File, &'a [u8], u64)>,
    ) -> io::Result<()> {
        let request = |(file, bytes, at): (_, &[u8], _)| (write(file, bytes, at), bytes.len());
        // SAFETY: the pieces are borrowed until this function returns.
        unsafe { self.submit(pieces.into_iter().map(request).collect()) }
    }

    /// Makes what was written to these files durable (fdatasync).
    pub(crate) fn sync<'a>(&mut self, files: impl IntoIterator<Item = &'a File>) -> io::Result<()> {
        let request = |file| {
            opcode::Fsync::new(fd(file))
                .flags(types::FsyncFlags::DATASYNC)
                .build()
        };
        // SAFETY: the requests refer to no memory.
        unsafe { self.submit(files.into_iter().map(|file| (request(file), 0)).collect()) }
    }

    /// Reads the first `len` bytes of one file, writes those of another, or copies them. Each
    /// buffer has one request in flight at any time.
    pub(crate) fn stream(
        &mut self,
        from: Option<&File>,
        to: Option<&File>,
        len: u64,
        buffers: &mut [Aligned; DEPTH],
    ) -> io::Result<()> {
        let mut chunks = (0..len).step_by(CHUNK_BYTES);
        let part = |at: u64| (len - at).min(CHUNK_BYTES as u64) as usize;
        // The position of each buffer's chunk, and whether it is still to be written.
        let mut held = [(0, false); DEPTH];
        let mut idle = Vec::from_iter(0..DEPTH);
        let mut flying = 0;
        let mut result = Ok(());

        loop {
            for slot in idle.drain(..).filter(|_| result.is_ok()) {
                let (at, from) = match held[slot] {
                    (at, true) => (at, None),
                    _ => match chunks.next() {
                        Some(at) => (at, from),
                        None => continue,
                    },
                };

                let bytes = &mut buffers[slot][..part(at)];
                let entry = match from {
                    Some(from) => {
                        opcode::Read::new(fd(from), bytes.as_mut_ptr(), bytes.len() as u32)
                            .offset(at)
                            .build()
                    }
                    None => write(to.expect("a stream has a file"), bytes, at),
                };
                held[slot] = (at, from.is_some() && to.is_some());
                // SAFETY: one request at a time uses a buffer, and the loop ends only when none is
                // in flight.
                unsafe { self.push(entry, slot) };
                flying += 1;
            }

            if flying == 0 {
                return result;
            }
            wait(&self.0, 1);
            for done in self.0.completion() {
                let slot = done.user_data() as usize;
                result = result.and(whole(done.result(), part(held[slot].0)));
                idle.push(slot);
                flying -= 1;
            }
        }
    }

    /// # Safety
    /// Memory that the request refers to lives until its completion.
    unsafe fn push(&mut self, entry: squeue::Entry, number: usize) {
        // SAFETY: the caller's promise.
        let pushed = unsafe { self.0.submission().push(&entry.user_data(number as u64)) };
        pushed.expect("the ring has room");
    }

    /// Submits requests and waits for all of them; each has to return its number.
    ///
    /// # Safety
    /// Memory that the requests refer to lives until this returns.
    unsafe fn submit(&mut self, requests: Vec<(squeue::Entry, usize)>) -> io::Result<()> {
        assert!(requests.len() <= RING_ENTRIES, "more than the ring");
        for (number, (entry, _)) in requests.iter().enumerate() {
            // SAFETY: the caller's promise; every request is waited for below.
            unsafe { self.push(entry.clone(), number) };
        }
        let mut left = requests.len();
        let mut result = Ok(());
        while left > 0 {
            wait(&self.0, left);
            for done in self.0.completion() {
                result = result.and(whole(done.result(), requests[done.user_data() as usize].1));
                left -= 1;
            }
        }
        result
    }
}

/// Submits, and waits for `count` requests.
fn wait(ring: &IoUring, count: usize) {
    while let Err(error) = ring.submit_and_wait(count) {
        match error.kind() {
            io::ErrorKind::Interrupted
            | io::ErrorKind::ResourceBusy
            | io::ErrorKind::WouldBlock => {}
            _ => {
                // The kernel may still write to buffers of requests in flight: nothing may be
                // freed.
                eprintln!("narad-bench: io_uring does not answer any more: {error}");
                std::process::abort();
            }
        }
    }
}

fn whole(result: i32, wanted: usize) -> io::Result<()> {
    match result {
        n if n < 0 => Err(io::Error::from_raw_os_error(-n)),
        n if n as usize == wanted => Ok(()),
        n => Err(io::Error::other(format!(
            "only {n} of {wanted} bytes were transferred"
        ))),
    }
}
