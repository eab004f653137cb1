//! What the disk, the wire and the processor give by themselves.
//!
//! Invariants: the disk is read and written past the page cache; written bytes are synced
//! before the clock stops; what is written is removed.

use crate::cpu;
use glommio::io::DmaBuffer;
use narad_storage::limits::{HUGE_PAGES_FROM_BYTES, PAGE_BYTES};
use rand::prelude::{RngCore, SeedableRng, SmallRng};
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::ptr::NonNull;
use std::time::Instant;

/// Bytes of one request.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Requests that are under way at a time, to see what the disk can do.
const DEPTH: usize = 4;

/// A buffer that O_DIRECT takes, on one huge page where the system gives one, as the product's.
pub(crate) struct Aligned(NonNull<u8>);

/// One huge page.
const LAYOUT: Layout = match Layout::from_size_align(2 << 20, 2 << 20) {
    Ok(layout) => layout,
    Err(_) => panic!("a huge page is a valid allocation"),
};

const _: () = assert!(CHUNK_BYTES <= LAYOUT.size() && LAYOUT.size() <= HUGE_PAGES_FROM_BYTES);

/// Zeroes memory and puts it on one huge page. With small pages a request of 1 MiB has 256 pieces, which fill the queue
/// of a virtual disk: the loops then ran at a depth of one, and a move beat them by half.
///
/// # Safety
/// `at` must begin a writable block of [`LAYOUT`] that nothing else uses.
unsafe fn clear_as_huge_page(at: *mut u8) {
    /// Linux 6.1 has it; the bindings name it only for glibc.
    const MADV_COLLAPSE: i32 = 25;
    // SAFETY: the caller vouches for the block. Advice changes no content, and nothing if it is refused.
    unsafe {
        nix::libc::madvise(at.cast(), LAYOUT.size(), nix::libc::MADV_HUGEPAGE);
        at.write_bytes(0, LAYOUT.size());
        // Memory that the allocator has used before keeps its small pages until it is collapsed.
        nix::libc::madvise(at.cast(), LAYOUT.size(), MADV_COLLAPSE);
    }
}

/// As [`Aligned`], for the executor's writes.
pub(crate) fn huge_buffer() -> DmaBuffer {
    // The program's allocator aligns a block of this size to a huge page. Only its first one is touched.
    let mut buffer = glommio::allocate_dma_buffer_global(HUGE_PAGES_FROM_BYTES);
    let at = buffer.as_bytes_mut().as_mut_ptr();
    if at.addr().is_multiple_of(LAYOUT.align()) {
        // SAFETY: the buffer is aligned, longer than a huge page, and not shared yet.
        unsafe { clear_as_huge_page(at) };
    }
    buffer.trim_to_size(CHUNK_BYTES);
    buffer
}

impl Aligned {
    pub(crate) fn new() -> Self {
        // SAFETY: the layout has a size above zero.
        let raw = unsafe { alloc(LAYOUT) };
        let at = NonNull::new(raw).unwrap_or_else(|| handle_alloc_error(LAYOUT));
        // SAFETY: the allocation is one aligned huge page, which nothing else uses.
        unsafe { clear_as_huge_page(at.as_ptr()) };
        Self(at)
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the allocation is longer, was zeroed, and is borrowed through `self` alone.
        unsafe { std::slice::from_raw_parts_mut(self.0.as_ptr(), CHUNK_BYTES) }
    }
}

// SAFETY: the buffer owns its memory and hands it out through `&mut self` only.
unsafe impl Send for Aligned {}

impl Drop for Aligned {
    fn drop(&mut self) {
        // SAFETY: allocated in `new` with this layout and not freed before.
        unsafe { dealloc(self.0.as_ptr(), LAYOUT) }
    }
}

/// A file for O_DIRECT.
pub(crate) fn open(path: &Path, write: bool) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(write)
        .create(write)
        .custom_flags(nix::libc::O_DIRECT | nix::libc::O_CLOEXEC)
        .open(path)
}

/// A new file with its space reserved.
pub(crate) fn reserved(path: &Path, bytes: u64) -> io::Result<File> {
    let _ = std::fs::remove_file(path);
    let file = open(path, true)?;
    let len = i64::try_from(bytes).map_err(io::Error::other)?;
    nix::fcntl::fallocate(&file, nix::fcntl::FallocateFlags::empty(), 0, len)?;
    Ok(file)
}

/// A log in space that was written before, so that a sync changes no metadata. It begins anew at its end.
pub(crate) struct Circle {
    file: File,
    buffer: Aligned,
    len: usize,
    at: usize,
}

impl Circle {
    const PAGE: usize = PAGE_BYTES as usize;
    /// One buffer fills it.
    pub(crate) const PAGES_MAX: usize = CHUNK_BYTES / Self::PAGE;

    pub(crate) fn create(path: &Path, pages: usize) -> io::Result<Self> {
        let len = pages * Self::PAGE;
        let (file, mut buffer) = (reserved(path, len as u64)?, Aligned::new());
        // A virtual disk may treat zeros as no data.
        buffer.bytes().fill(1);
        file.write_all_at(&buffer.bytes()[..len], 0)?;
        file.sync_all()?;
        Ok(Self {
            file,
            buffer,
            len,
            at: 0,
        })
    }

    /// Writes the pages that hold so many bytes, and syncs.
    pub(crate) fn append(&mut self, bytes: usize) -> io::Result<()> {
        let len = bytes.next_multiple_of(Self::PAGE);
        assert!(len <= self.len, "an entry fits its log");
        if self.at + len > self.len {
            self.at = 0;
        }
        self.file
            .write_all_at(&self.buffer.bytes()[..len], self.at as u64)?;
        self.at += len;
        self.file.sync_data()
    }
}

/// Makes the file that the bare loops send.
pub(crate) fn source_file(path: &Path, bytes: u64) -> io::Result<()> {
    let file = reserved(path, bytes)?;
    let mut buffer = Aligned::new();
    let mut rng = SmallRng::seed_from_u64(0);
    for at in (0..bytes).step_by(CHUNK_BYTES) {
        rng.fill_bytes(buffer.bytes());
        file.write_all_at(buffer.bytes(), at)?;
    }
    file.sync_all()
}

/// Bytes per second over all chunks of a file, by several threads that take turns.
fn by_chunks(
    bytes: u64,
    work: impl Fn(&mut [u8], u64) -> io::Result<()> + Sync,
    end: impl FnOnce() -> io::Result<()>,
) -> io::Result<f64> {
    let began = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..DEPTH)
            .map(|first| {
                let work = &work;
                scope.spawn(move || {
                    let mut buffer = Aligned::new();
                    let begin = (first * CHUNK_BYTES) as u64;
                    for at in (begin..bytes).step_by(DEPTH * CHUNK_BYTES) {
                        work(buffer.bytes(), at)?;
                    }
                    Ok(())
                })
            })
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread has panicked")))
        })
    })?;
    end()?;
    Ok(bytes as f64 / began.elapsed().as_secs_f64())
}

/// Reading a file.
pub(crate) fn disk_read(path: &Path, bytes: u64) -> io::Result<f64> {
    let file = open(path, false)?;
    by_chunks(
        bytes,
        |buffer, at| file.read_exact_at(buffer, at),
        || Ok(()),
    )
}

/// Writing a file and syncing it. With `from`, each chunk is read from that file first.
pub(crate) fn disk_write(from: Option<&Path>, path: &Path, bytes: u64) -> io::Result<f64> {
    let from = from.map(|from| open(from, false)).transpose()?;
    let file = reserved(path, bytes)?;
    let speed = by_chunks(
        bytes,
        |buffer, at| {
            if let Some(from) = &from {
                from.read_exact_at(buffer, at)?;
            }
            file.write_all_at(buffer, at)
        },
        || file.sync_data(),
    );
    std::fs::remove_file(path)?;
    speed
}

/// Sending from memory into memory over loopback.
pub(crate) fn loopback(streams: usize, bytes: u64) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    let each = bytes / streams as u64;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 0..streams {
            let mut out = TcpStream::connect(addr)?;
            let (mut inward, _) = listener.accept()?;
            threads.push(scope.spawn(move || {
                let mut buffer = Aligned::new();
                let mut left = each;
                while left > 0 {
                    let len = left.min(CHUNK_BYTES as u64) as usize;
                    out.write_all(&buffer.bytes()[..len])?;
                    left -= len as u64;
                }
                Ok(())
            }));
            threads.push(scope.spawn(move || {
                let mut buffer = Aligned::new();
                while inward.read(buffer.bytes())? > 0 {}
                Ok(())
            }));
        }
        threads.into_iter().try_for_each(|thread| {
            let joined: io::Result<()> = thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread has panicked")));
            joined
        })
    })?;
    Ok((each * streams as u64) as f64 / began.elapsed().as_secs_f64())
}

/// Seconds of processor time that the checksum of a GiB takes.
pub(crate) fn checksum() -> f64 {
    const PARTS: u32 = 256;
    let mut buffer = Aligned::new();
    buffer.bytes()[0] = 1;
    let before = cpu::thread();
    let mut sum = 0;
    for _ in 0..PARTS {
        sum = crc32c::crc32c_append(sum, buffer.bytes());
    }
    std::hint::black_box(sum);
    let gib = f64::from(PARTS) * CHUNK_BYTES as f64 / f64::from(1 << 30);
    (cpu::thread() - before) / gib
}
