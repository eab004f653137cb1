//! The programs' global allocator: its purge delay and its use of huge pages.
//!
//! Invariants: the memory of per-request buffers stays with the process during short pauses,
//! because clearing and mapping its pages again costs more than the disk write. No call waits for a
//! huge page to be cleared: only large disk buffers get huge pages.

pub(crate) mod area;

pub use area::{grow_if_short, use_huge_pages_for_disk_buffers};

use crate::limits::FREED_MEMORY_KEPT_MS;
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_long;
use std::sync::atomic::{AtomicI64, Ordering};

/// mimalloc, but for large disk buffers. Those come from the thread's
/// [area](use_huge_pages_for_disk_buffers) if it has one.
pub struct Allocator;

// SAFETY: a block is either `MiMalloc`'s, which keeps the contract, or lies in an area, which gives
// each unit out once and aligns it beyond the layouts that suit it. Its address tells which.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(1, layout.size() as i64);
        if layout.align() <= size_of::<usize>() {
            // SAFETY: every block of mimalloc is aligned to a word. Asking for an alignment takes a
            // longer way.
            return unsafe { libmimalloc_sys::mi_malloc(layout.size()) }.cast();
        }
        if area::suits(layout)
            && let Some(block) = area::allocate(layout.size())
        {
            return block.as_ptr();
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count_live(-1, -(layout.size() as i64));
        if area::suits(layout) && area::free(block, layout.size()) {
            return;
        }
        // SAFETY: as above; every other block came from `MiMalloc`.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(1, layout.size() as i64);
        if layout.align() <= size_of::<usize>() {
            // SAFETY: as in `alloc`.
            return unsafe { libmimalloc_sys::mi_zalloc(layout.size()) }.cast();
        }
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if area::suits(layout) && area::contains(block) {
            // SAFETY: the caller's promises about the block and the size.
            return unsafe { move_block(block, layout, size) };
        }
        narad_hooks::counts::add(|counts| &mut counts.allocations);
        count_live(0, size as i64 - layout.size() as i64);
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

/// Resizes a block by copying it into a new one.
///
/// # Safety
/// As [`GlobalAlloc::realloc`].
#[cold]
unsafe fn move_block(block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    // SAFETY: the new size makes a valid layout; the blocks are distinct, and both hold the bytes
    // that are copied.
    unsafe {
        let moved = Allocator.alloc(Layout::from_size_align_unchecked(size, layout.align()));
        if !moved.is_null() {
            moved.copy_from_nonoverlapping(block, size.min(layout.size()));
            Allocator.dealloc(block, layout);
        }
        moved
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
    use narad_hooks::pages;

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
    fn a_disk_buffer_lies_in_the_area_until_another_thread_resizes_it() {
        use_huge_pages_for_disk_buffers();
        let layout = Layout::from_size_align(100 << 10, 4096).unwrap();
        // SAFETY: the sizes are not zero; each block is used inside its size, and freed once.
        unsafe {
            let block = Allocator.alloc(layout);
            assert_eq!(area::contains(block), pages::has_usable_size());
            block.add(layout.size() - 1).write(7);

            let sent = std::sync::atomic::AtomicPtr::new(block);
            let resize = move || {
                let larger = Allocator.realloc(sent.into_inner(), layout, 200 << 10);
                assert!(!area::contains(larger));
                assert_eq!(larger.add(layout.size() - 1).read(), 7);
                Allocator.dealloc(larger, Layout::from_size_align(200 << 10, 4096).unwrap());
            };
            std::thread::spawn(resize).join().unwrap();

            let again = Allocator.alloc(layout);
            assert!(again == block || !pages::has_usable_size());
            Allocator.dealloc(again, layout);
        }
    }
}
