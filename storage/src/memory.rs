//! The programs' global allocator: its purge delay and its use of huge pages.
//!
//! Invariants: the memory of per-request buffers stays with the process during short pauses,
//! because clearing and mapping its pages again costs more than the disk write. No call waits for a
//! huge page to be cleared: only long-lived copy buffers get huge pages.

use crate::limits::{FREED_MEMORY_KEPT_MS, HUGE_PAGES_FROM_BYTES};
use mimalloc::MiMalloc;
use nix::sys::mman::{MmapAdvise, madvise};
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_long, c_void};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicI64, Ordering};

/// mimalloc, with huge pages only from [`HUGE_PAGES_FROM_BYTES`] on, the size of an executor's
/// registered copy buffers. Elsewhere a client's call would be the first to touch a huge page, and
/// clearing one took 2 to 4 ms on a virtual machine whose host maps memory lazily.
pub struct Allocator;

// SAFETY: all memory is that of `MiMalloc`, which keeps the contract; advice on pages changes no
// content.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(1, layout.size() as i64);
        if layout.size() >= HUGE_PAGES_FROM_BYTES {
            return on_huge_pages(layout);
        }
        if layout.align() <= size_of::<usize>() {
            // SAFETY: every block of mimalloc is aligned to a word. Asking for an alignment takes a
            // longer way.
            return unsafe { libmimalloc_sys::mi_malloc(layout.size()) }.cast();
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count_live(-1, -(layout.size() as i64));
        // SAFETY: as above; every block came from `MiMalloc`.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(1, layout.size() as i64);
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(0, size as i64 - layout.size() as i64);
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

static LIVE_BLOCKS: AtomicI64 = AtomicI64::new(0);
static LIVE_BYTES: AtomicI64 = AtomicI64::new(0);

/// A release build does not count, because all threads would contend for the counters.
#[inline(always)]
fn count_live(blocks: i64, bytes: i64) {
    if cfg!(debug_assertions) {
        LIVE_BLOCKS.fetch_add(blocks, Ordering::Relaxed);
        LIVE_BYTES.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The blocks that a debug build has allocated and not freed, and their bytes.
pub fn live_blocks_and_bytes() -> (i64, i64) {
    (
        LIVE_BLOCKS.load(Ordering::Relaxed),
        LIVE_BYTES.load(Ordering::Relaxed),
    )
}

/// Allocates whole huge pages; falls back to small pages if the system refuses.
#[cold]
fn on_huge_pages(layout: Layout) -> *mut u8 {
    let Ok(whole) = layout.align_to(HUGE_PAGE_BYTES) else {
        return std::ptr::null_mut();
    };
    let whole = whole.pad_to_align();
    // SAFETY: the size is not zero. `MiMalloc` takes the block back under any layout.
    let block = unsafe { MiMalloc.alloc(whole) };
    if let Some(at) = NonNull::new(block) {
        // SAFETY: the block was just made, of that size; advice on its pages changes no content.
        let _ = unsafe { madvise(at.cast::<c_void>(), whole.size(), MmapAdvise::MADV_HUGEPAGE) };
    }
    block
}

/// Size and alignment of a huge page, where there is one.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The index of mimalloc's option `purge_delay`, which the bindings do not name. The index has
/// never changed.
const PURGE_DELAY: i32 = 15;

/// Makes mimalloc keep freed memory for [`FREED_MEMORY_KEPT_MS`], unless `MIMALLOC_PURGE_DELAY` is
/// set. Call it first in `main`, while there is only one thread.
pub fn keep_freed() {
    // SAFETY: sets a number in the allocator's table of options, which has one with this index; no
    // other thread reads it meanwhile.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, FREED_MEMORY_KEPT_MS as c_long) };
}

/// Returns freed memory to the system: `all`, or what has been kept long enough. An idle allocator
/// returns nothing by itself.
pub fn return_freed(all: bool) {
    // SAFETY: it may be called on any thread at any time, and touches no block that is in use.
    unsafe { libmimalloc_sys::mi_collect(all) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_is_that_of_purge_delay() {
        let read = || {
            // SAFETY: reads a number in the allocator's table of options.
            unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) }
        };
        // No other option has a default of 1000.
        assert_eq!(read(), 1_000);
        keep_freed();
        assert_eq!(read(), FREED_MEMORY_KEPT_MS as c_long);
    }

    #[test]
    fn a_large_block_begins_with_a_huge_page_and_is_given_back_as_it_was_asked_for() {
        for (len, large) in [
            (HUGE_PAGES_FROM_BYTES - 1, false),
            (HUGE_PAGES_FROM_BYTES + 1, true),
        ] {
            let layout = Layout::from_size_align(len, 4096).unwrap();
            // SAFETY: the size is not zero; the block is written inside its size, and freed once,
            // as it was made.
            unsafe {
                let block = Allocator.alloc(layout);
                assert!(!block.is_null());
                assert!(!large || block.addr().is_multiple_of(HUGE_PAGE_BYTES));
                block.add(len - 1).write(1);
                let larger = Allocator.realloc(block, layout, len + 4096);
                assert_eq!(larger.add(len - 1).read(), 1);
                Allocator.dealloc(larger, Layout::from_size_align(len + 4096, 4096).unwrap());
            }
        }
    }
}
