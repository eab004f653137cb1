//! Each executor's bounded area of huge pages, for the buffers of its large disk requests.
//!
//! The runtime takes those buffers from the global allocator and cannot be given others. So the
//! allocator recognises them by their layout, and tries the area before the heap.
//!
//! Invariants: a page is touched before any buffer lies on it, so no call waits for one to be
//! cleared; only its executor allocates from an area, while any thread may free; a full area costs
//! only speed.

use crate::limits::{
    HUGE_AREA_MAX_BYTES, HUGE_AREA_MIN_BYTES, HUGE_AREA_SPARE_BYTES, HUGE_AREAS_MAX,
    HUGE_BUFFER_MIN_BYTES, PAGE_BYTES,
};
use narad_hooks::pages::{self, HUGE_PAGE_BYTES, HugePages};
use std::alloc::Layout;
use std::cell::Cell;
use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

const AREA_PAGES: usize = HUGE_AREA_MAX_BYTES / HUGE_PAGE_BYTES;
/// Buffers consist of whole units, and each unit of a page is one bit of a word.
const UNIT_BYTES: usize = HUGE_PAGE_BYTES / u64::BITS as usize;

/// The areas last as long as the process, because their buffers may outlive an executor.
static AREAS: [OnceLock<Area>; HUGE_AREAS_MAX] = [const { OnceLock::new() }; _];
static AREA_COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN_AREA: Cell<Option<&'static Area>> = const { Cell::new(None) };
}

struct Area {
    pages: HugePages,
    /// The units in use. They lie apart from `pages`, which all threads read.
    used: Box<[AtomicU64; AREA_PAGES]>,
    /// So many pages at the start have been touched, and may be used.
    ready_pages: AtomicUsize,
    /// A thread is touching the next page.
    is_growing: AtomicBool,
}

/// Gives this thread an area, if the system has huge pages of a usable size.
///
/// Call it after the executor has registered its own buffers. In the area they would each count as
/// a whole huge page of locked memory.
pub fn use_huge_pages_for_disk_buffers() {
    if !pages::has_usable_size() || OWN_AREA.get().is_some() {
        return;
    }
    let Some(place) = AREAS.get(AREA_COUNT.fetch_add(1, Ordering::AcqRel)) else {
        return;
    };
    match Area::new() {
        Ok(area) => OWN_AREA.set(Some(place.get_or_init(|| area))),
        Err(error) => tracing::warn!(
            %error,
            "failed to map memory for disk buffers; large reads and writes are slower"
        ),
    }
}

/// Whether this is the layout of a large buffer for O_DIRECT.
#[inline(always)]
pub(super) fn suits(layout: Layout) -> bool {
    layout.align() == PAGE_BYTES as usize
        && (HUGE_BUFFER_MIN_BYTES..=HUGE_PAGE_BYTES).contains(&layout.size())
}

/// A block from this thread's area, if that has room for the [suitable](suits) size.
pub(super) fn allocate(size: usize) -> Option<NonNull<u8>> {
    OWN_AREA.get()?.allocate(size)
}

/// Frees a block of this size. Returns false if it lies in no area.
pub(super) fn free(block: *const u8, size: usize) -> bool {
    area_of(block).map(|area| area.free(block, size)).is_some()
}

pub(super) fn contains(block: *const u8) -> bool {
    area_of(block).is_some()
}

/// Whether this block lies in an area that is short of room. A cache should then keep a copy in the
/// heap instead, so that disk requests find room.
pub(crate) fn is_needed_back(block: *const u8) -> bool {
    area_of(block).is_some_and(Area::is_short)
}

/// Has another thread add a page to this thread's area, if that is short of room and may grow.
pub fn grow_if_short() {
    let Some(area) = OWN_AREA.get() else {
        return;
    };
    let may_grow = area.ready_pages.load(Ordering::Acquire) < AREA_PAGES;
    if !may_grow || !area.is_short() || area.is_growing.swap(true, Ordering::AcqRel) {
        return;
    }

    let grow = move || {
        crate::affinity::unpin_thread();
        area.add_page();
        area.is_growing.store(false, Ordering::Release);
    };
    if let Err(error) = std::thread::Builder::new()
        .name("huge-page".into())
        .spawn(grow)
    {
        tracing::debug!(%error, "the area for disk buffers keeps its size");
    }
}

fn area_of(block: *const u8) -> Option<&'static Area> {
    let places = AREAS.iter().take(AREA_COUNT.load(Ordering::Acquire));
    let mut areas = OWN_AREA
        .get()
        .into_iter()
        .chain(places.filter_map(OnceLock::get));
    areas.find(|area| area.offset_of(block) < HUGE_AREA_MAX_BYTES)
}

/// The bits of a block of this size that begins at the unit `first` of a page: those in that page,
/// and those in the next one.
fn units_of(size: usize, first: usize) -> [u64; 2] {
    let count = size.div_ceil(UNIT_BYTES);
    let units = ((1_u128 << count) - 1) << first;
    [units as u64, (units >> u64::BITS) as u64]
}

impl Area {
    fn new() -> std::io::Result<Self> {
        let area = Self {
            pages: HugePages::map(AREA_PAGES)?,
            used: Box::default(),
            ready_pages: AtomicUsize::new(0),
            is_growing: AtomicBool::new(false),
        };
        for _ in 0..HUGE_AREA_MIN_BYTES / HUGE_PAGE_BYTES {
            area.add_page();
        }
        Ok(area)
    }

    /// Touches the next page, if there is one. Only one thread at a time may call it.
    fn add_page(&self) {
        let page = self.ready_pages.load(Ordering::Acquire);
        if page < AREA_PAGES {
            // SAFETY: the page lies inside the mapping, and holds no buffer before it is ready.
            unsafe {
                self.pages
                    .start()
                    .add(page * HUGE_PAGE_BYTES)
                    .write_volatile(0)
            };
            self.ready_pages.store(page + 1, Ordering::Release);
        }
    }

    fn ready_words(&self) -> &[AtomicU64] {
        &self.used[..self.ready_pages.load(Ordering::Acquire)]
    }

    /// Takes the first units that fit, since those are most likely in the processor's cache.
    ///
    /// A block may reach into the next page. A batch of 1 MiB and its header would otherwise have a
    /// page to itself, and the unusable halves would keep the area from seeming short.
    fn allocate(&self, size: usize) -> Option<NonNull<u8>> {
        let words = self.ready_words();
        let used_in = |page: usize| match words.get(page) {
            Some(word) => word.load(Ordering::Acquire),
            None => u64::MAX,
        };

        for page in 0..words.len() {
            let used = [used_in(page), used_in(page + 1)];
            let is_free = |[here, next]: [u64; 2]| used[0] & here == 0 && used[1] & next == 0;
            let mut firsts = used[0].trailing_ones() as usize..u64::BITS as usize;
            let Some(first) = firsts.find(|first| is_free(units_of(size, *first))) else {
                continue;
            };

            // Other threads only clear bits, so these are still free.
            for (word, units) in words[page..].iter().zip(units_of(size, first)) {
                word.fetch_or(units, Ordering::AcqRel);
            }
            let offset = page * HUGE_PAGE_BYTES + first * UNIT_BYTES;
            // SAFETY: the offset lies inside the area's mapping.
            return Some(unsafe { self.pages.start().add(offset) });
        }
        None
    }

    fn free(&self, block: *const u8, size: usize) {
        let offset = self.offset_of(block);
        let words = &self.used[offset / HUGE_PAGE_BYTES..];
        let first = offset % HUGE_PAGE_BYTES / UNIT_BYTES;

        for (word, units) in words.iter().zip(units_of(size, first)) {
            let used = word.fetch_and(!units, Ordering::AcqRel);
            debug_assert_eq!(used & units, units, "a block is freed once");
        }
    }

    /// Beyond the area's size for any block outside it.
    fn offset_of(&self, block: *const u8) -> usize {
        block.addr().wrapping_sub(self.pages.start().addr().get())
    }

    fn is_short(&self) -> bool {
        let words = self.ready_words().iter();
        let free_units: u32 = words
            .map(|word| word.load(Ordering::Relaxed).count_zeros())
            .sum();
        (free_units as usize) * UNIT_BYTES < HUGE_AREA_SPARE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_area_grows_while_it_is_short_and_only_to_its_bound() {
        use_huge_pages_for_disk_buffers();
        let Some(area) = OWN_AREA.get() else {
            assert!(!pages::has_usable_size());
            return;
        };
        let grow = || {
            grow_if_short();
            while area.is_growing.load(Ordering::Acquire) {
                std::thread::yield_now();
            }
        };

        grow();
        assert_eq!(
            area.ready_words().len() * HUGE_PAGE_BYTES,
            HUGE_AREA_MIN_BYTES
        );

        let mut blocks = Vec::new();
        while let Some(block) = allocate(HUGE_PAGE_BYTES) {
            blocks.push(block);
            grow();
        }
        assert_eq!(blocks.len(), AREA_PAGES);
        assert!(is_needed_back(blocks[0].as_ptr()));
    }

    #[test]
    fn blocks_of_a_little_over_half_a_page_leave_no_gaps() {
        let area = Area::new().unwrap();
        let size = HUGE_PAGE_BYTES / 2 + UNIT_BYTES;

        let blocks = std::iter::from_fn(|| area.allocate(size));

        assert_eq!(blocks.count(), HUGE_AREA_MIN_BYTES / size);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn blocks_never_overlap_and_all_room_comes_back(
            steps in proptest::collection::vec(
                (HUGE_BUFFER_MIN_BYTES..=HUGE_PAGE_BYTES, any::<Option<proptest::sample::Index>>()),
                0..60,
            ),
        ) {
            let area = Area::new().unwrap();
            let mut blocks: Vec<(*const u8, usize)> = Vec::new();

            for (size, freed) in steps {
                if let Some(block) = area.allocate(size) {
                    let block = block.as_ptr().cast_const();
                    prop_assert!(area.offset_of(block) + size <= HUGE_AREA_MIN_BYTES);
                    for (other, len) in &blocks {
                        let is_before = block.addr() + size <= other.addr();
                        prop_assert!(is_before || other.addr() + len <= block.addr());
                    }
                    blocks.push((block, size));
                }
                if let Some(freed) = freed.filter(|_| !blocks.is_empty()) {
                    let (block, size) = blocks.swap_remove(freed.index(blocks.len()));
                    area.free(block, size);
                }
            }

            blocks.into_iter().for_each(|(block, size)| area.free(block, size));
            let whole_pages = std::iter::from_fn(|| area.allocate(HUGE_PAGE_BYTES));
            prop_assert_eq!(whole_pages.count() * HUGE_PAGE_BYTES, HUGE_AREA_MIN_BYTES);
        }
    }
}
