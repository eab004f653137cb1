//! Chooses the pages of a program's memory: small ones for the heap, and huge ones for the buffers
//! of large disk requests.
//!
//! A request of 1 MiB has 256 pieces on small pages, and one on a huge page. The kernel pins each
//! piece, and the disk pays for each. But the first touch of a huge page clears all of it, which
//! can take 2 to 4 ms, and io_uring charges all of it to the limit of locked memory. So the heap
//! must not have them, even where the system's setting is `always`.
//!
//! Invariants: the choice is made for each mapping. A choice for the whole process would also apply
//! to the programs that it starts, and the allocator maps memory before `main` could make one.

use nix::libc::{self, c_int, c_void};
use nix::sys::mman::{MapFlags, ProtFlags, mmap_anonymous, munmap};
use nix::unistd::{SysconfVar, sysconf};
use std::io;
use std::num::NonZeroUsize;
use std::ptr::NonNull;

/// Size and alignment of the huge pages that we use.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The size of a small page on the systems whose huge pages have [`HUGE_PAGE_BYTES`].
const SMALL_PAGE_BYTES: usize = 4 << 10;

/// Whether a huge page has [`HUGE_PAGE_BYTES`] here. Arm kernels with pages of 16 or 64 KiB have
/// huge pages of 32 or 512 MiB, which no buffer of ours is worth.
pub fn has_usable_size() -> bool {
    sysconf(SysconfVar::PAGE_SIZE) == Ok(Some(SMALL_PAGE_BYTES as libc::c_long))
}

/// Gives a new anonymous mapping small pages, unless [`HugePages`] then asks for others.
pub fn keep_small(mapping: *mut c_void, len: usize, flags: c_int) {
    if mapping != libc::MAP_FAILED && flags & libc::MAP_ANONYMOUS != 0 {
        advise(mapping, len, libc::MADV_NOHUGEPAGE);
    }
}

fn advise(start: *mut c_void, len: usize, page_advice: c_int) {
    // SAFETY: advice on pages changes no content, and fails for a range that is not mapped.
    unsafe { libc::madvise(start, len, page_advice) };
}

/// Defines the wrapper of `mmap` that keeps the heap on small pages. The program must be linked
/// with `-Wl,--wrap=mmap`.
#[macro_export]
macro_rules! small_pages_hook {
    () => {
        const _: () = {
            use ::std::ffi::{c_int, c_void};

            // SAFETY: the linker's name for the C library's function.
            unsafe extern "C" {
                fn __real_mmap(
                    address: *mut c_void,
                    len: usize,
                    protection: c_int,
                    flags: c_int,
                    file: c_int,
                    offset: i64,
                ) -> *mut c_void;
            }

            // SAFETY: nothing else has this name; it is called as the C library's function would
            // be.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn __wrap_mmap(
                address: *mut c_void,
                len: usize,
                protection: c_int,
                flags: c_int,
                file: c_int,
                offset: i64,
            ) -> *mut c_void {
                // SAFETY: the caller's call, with its arguments.
                let mapping = unsafe { __real_mmap(address, len, protection, flags, file, offset) };
                $crate::pages::keep_small(mapping, len, flags);
                mapping
            }
        };
    };
}

/// Memory that is aligned to a huge page, and lies on huge pages if the system has them.
///
/// It is a mapping of its own and never passes through the allocator. So if the kernel still refers
/// to its pages when it is dropped, nobody else in the process can get those pages.
#[derive(Debug)]
pub struct HugePages {
    mapping: NonNull<c_void>,
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: the value owns its memory, and hands out references to it through `&mut self` only.
unsafe impl Send for HugePages {}
// SAFETY: as above.
unsafe impl Sync for HugePages {}

impl HugePages {
    /// Maps `count` pages of zeros.
    ///
    /// # Errors
    /// The system's, if it has no memory.
    pub fn map(count: usize) -> io::Result<Self> {
        let len = count * HUGE_PAGE_BYTES;
        // One page more leaves room for an aligned start, wherever the mapping lies.
        let mapped_bytes = NonZeroUsize::new(len + HUGE_PAGE_BYTES).expect("a page has bytes");
        let protection = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: a new anonymous mapping, wherever the kernel likes; nothing else is touched.
        let mapping =
            unsafe { mmap_anonymous(None, mapped_bytes, protection, MapFlags::MAP_PRIVATE)? };

        let first_byte = mapping.cast::<u8>();
        // SAFETY: the aligned address is less than one huge page into the mapping.
        let start = unsafe { first_byte.add(first_byte.align_offset(HUGE_PAGE_BYTES)) };
        if has_usable_size() {
            advise(start.as_ptr().cast(), len, libc::MADV_HUGEPAGE);
        }
        Ok(Self {
            mapping,
            start,
            len,
        })
    }

    /// Has the kernel provide and clear all pages now, so that no later use waits for that.
    pub fn touch(&mut self) {
        for page in self.bytes_mut().chunks_mut(SMALL_PAGE_BYTES) {
            page[0] = 0;
            std::hint::black_box(page);
        }
    }

    /// The first byte.
    pub const fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// All bytes.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: so many bytes follow `start` in the mapping, which is zeros at first and borrowed
        // through `self` alone.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        // SAFETY: mapped in `map` at this length, and not unmapped before; no borrow outlives
        // `self`.
        let _ = unsafe { munmap(self.mapping, self.len + HUGE_PAGE_BYTES) };
    }
}
