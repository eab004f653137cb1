//! The memory that a source lends to its sockets.
//!
//! When `splice` reads an O_DIRECT file, the kernel puts each chunk into 256 scattered pages, and
//! the disk pays for each. So a stream reads a chunk into a *slot*, which is half of a huge page,
//! and lends the slot to its socket. The processor still copies nothing.
//!
//! The socket refers to the slot until the target has read those bytes. TCP's acknowledgement does
//! not show that, since on one machine the target's socket refers to the very same page. Only a
//! [receipt](super::inbox) does.
//!
//! Invariants: a page goes back to the pool only when receipts cover all that was lent from it; a
//! stream that ends before then unmaps the page, so a dying socket never sends another stream's
//! bytes; the pool is bounded, and no stream waits for it.

use crate::limits::{BULK_CHUNK_BYTES, BULK_POOL_BYTES, BULK_STREAM_POOL_BYTES};
use narad_hooks::pages::{HUGE_PAGE_BYTES, HugePages};
use std::sync::{Mutex, MutexGuard};

const SLOTS_PER_PAGE: usize = HUGE_PAGE_BYTES / BULK_CHUNK_BYTES;
const POOL_PAGES: usize = BULK_POOL_BYTES / HUGE_PAGE_BYTES;
const STREAM_PAGES: usize = BULK_STREAM_POOL_BYTES / HUGE_PAGE_BYTES;

const _: () = assert!(SLOTS_PER_PAGE * BULK_CHUNK_BYTES == HUGE_PAGE_BYTES);

/// The pages of all streams of a node.
#[derive(Debug, Default)]
pub(super) struct PagePool(Mutex<PoolState>);

#[derive(Debug, Default)]
struct PoolState {
    idle: Vec<HugePages>,
    /// The number of pages that streams hold.
    held: usize,
}

impl PagePool {
    /// An idle page or a new one; `None` if streams hold all pages, or the system has no memory.
    fn take(&self) -> Option<HugePages> {
        let mut state = self.lock();
        if state.held == POOL_PAGES {
            return None;
        }
        state.held += 1;
        if let Some(page) = state.idle.pop() {
            return Some(page);
        }
        drop(state);

        let Ok(mut page) = HugePages::map(1) else {
            self.forget(1);
            return None;
        };
        // If the first read cleared the page, the throttle would count that as the disk's time.
        page.touch();
        Some(page)
    }

    /// Takes back a page to which no socket refers.
    fn put(&self, page: HugePages) {
        let mut state = self.lock();
        state.held -= 1;
        state.idle.push(page);
        assert!(state.held + state.idle.len() <= POOL_PAGES);
    }

    /// Makes room for new pages in place of `count` that will not come back.
    fn forget(&self, count: usize) {
        self.lock().held -= count;
    }

    /// Returns the idle pages to the system.
    pub(super) fn release_idle(&self) {
        let idle = std::mem::take(&mut self.lock().idle);
        drop(idle);
    }

    /// The memory of the idle and the held pages.
    pub(super) fn bytes(&self) -> u64 {
        let state = self.lock();
        ((state.held + state.idle.len()) * HUGE_PAGE_BYTES) as u64
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.0.lock().expect("no holder of this lock can panic")
    }
}

struct HeldPage {
    memory: HugePages,
    /// So many slots at the page's start have been lent.
    lent_slots: usize,
    /// The position in the connection after the last byte that was lent from this page.
    lent_until_bytes: u64,
}

/// The pages that one stream holds, in the order in which it fills them.
pub(super) struct StreamSlots<'a> {
    pool: &'a PagePool,
    pages: Vec<HeldPage>,
}

impl<'a> StreamSlots<'a> {
    pub(super) const fn new(pool: &'a PagePool) -> Self {
        Self {
            pool,
            pages: Vec::new(),
        }
    }

    pub(super) fn holds_pages(&self) -> bool {
        !self.pages.is_empty()
    }

    /// Gets pages for `wanted` free slots, and returns how many of those it has.
    pub(super) fn reserve(&mut self, wanted: usize) -> usize {
        while self.free().count() < wanted
            && self.pages.len() < STREAM_PAGES
            && let Some(memory) = self.pool.take()
        {
            self.pages.push(HeldPage {
                memory,
                lent_slots: 0,
                lent_until_bytes: 0,
            });
        }
        self.free().count().min(wanted)
    }

    /// The slots that may be written.
    pub(super) fn free(&mut self) -> impl Iterator<Item = &mut [u8]> {
        self.pages.iter_mut().flat_map(|page| {
            let slots = page.memory.bytes_mut().chunks_mut(BULK_CHUNK_BYTES);
            slots.skip(page.lent_slots)
        })
    }

    /// Notes that the socket refers to the first `count` free slots, until the target has taken
    /// `until_bytes` out of the connection.
    pub(super) fn mark_lent(&mut self, count: usize, until_bytes: u64) {
        let mut left = count;
        for page in &mut self.pages {
            let slots = left.min(SLOTS_PER_PAGE - page.lent_slots);
            if slots > 0 {
                page.lent_slots += slots;
                page.lent_until_bytes = until_bytes;
                left -= slots;
            }
        }
        assert_eq!(left, 0, "only free slots are lent");
    }

    /// Returns the pages of which nothing is lent beyond the `taken_bytes` that the target has
    /// taken out of the connection.
    pub(super) fn reclaim(&mut self, taken_bytes: u64) {
        let is_covered = |page: &mut HeldPage| page.lent_until_bytes <= taken_bytes;
        for page in self.pages.extract_if(.., is_covered) {
            self.pool.put(page.memory);
        }
    }
}

impl Drop for StreamSlots<'_> {
    /// Unmaps all pages, also those without a mark: a send that failed may have lent them.
    fn drop(&mut self) {
        let count = self.pages.drain(..).count();
        self.pool.forget(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free_addresses(slots: &mut StreamSlots<'_>) -> Vec<usize> {
        slots.free().map(|slot| slot.as_ptr().addr()).collect()
    }

    #[test]
    fn a_page_stays_with_its_stream_until_receipts_cover_both_slots() {
        let pool = PagePool::default();
        let mut slots = StreamSlots::new(&pool);
        slots.reserve(2);
        let addresses = free_addresses(&mut slots);
        slots.mark_lent(1, 100);
        slots.mark_lent(1, 200);

        slots.reclaim(199);
        assert!(slots.holds_pages() && slots.free().next().is_none());

        slots.reclaim(200);
        let mut other = StreamSlots::new(&pool);
        other.reserve(2);
        assert_eq!(free_addresses(&mut other), addresses);
    }

    #[test]
    fn streams_get_no_more_than_their_share_and_the_pool() {
        let pool = PagePool::default();
        let mut streams = [(); 3].map(|()| StreamSlots::new(&pool));
        let got = streams.each_mut().map(|slots| slots.reserve(usize::MAX));

        let share = BULK_STREAM_POOL_BYTES / BULK_CHUNK_BYTES;
        assert_eq!(got, [share, share, 0]);
        assert_eq!(pool.bytes(), BULK_POOL_BYTES as u64);
    }

    #[test]
    fn the_pages_of_a_stream_that_ends_are_not_used_again() {
        let pool = PagePool::default();
        let mut slots = StreamSlots::new(&pool);
        slots.reserve(2);
        slots.free().for_each(|slot| slot.fill(7));
        drop(slots);

        assert_eq!(pool.bytes(), 0);
    }
}
