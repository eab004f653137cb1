//! A per-thread pool of reusable buffers for incoming messages.
//!
//! A buffer must be initialized before a socket read. A used buffer already is, so it is not zeroed
//! again.
//!
//! Invariants: a buffer's user exposes only the bytes that it has read, never those of an earlier
//! message; each thread's pool is bounded.

use crate::limits;
use capnp::Word;
use std::cell::RefCell;

/// The number of buffer size classes, which are powers of two.
const SIZES: usize =
    (limits::MESSAGE_KEPT_BYTES / limits::RPC_READ_BUFFER_BYTES).ilog2() as usize + 1;

#[derive(Default)]
struct Kept {
    by_size: [Vec<Vec<Word>>; SIZES],
    bytes: usize,
}

impl Kept {
    /// Evicts buffers from size classes that hold more memory than this one, so that sizes no
    /// longer in use do not crowd out those in demand.
    fn make_room(&mut self, size: usize, len: usize) {
        while self.bytes + len > limits::MESSAGES_KEPT_BYTES {
            let held = |of: usize| self.by_size[of].len() * (limits::RPC_READ_BUFFER_BYTES << of);
            let Some(largest) = (0..SIZES).max_by_key(|of| held(*of)) else {
                return;
            };
            if largest == size || held(largest) <= held(size) {
                return;
            }
            self.by_size[largest].pop();
            self.bytes -= limits::RPC_READ_BUFFER_BYTES << largest;
        }
    }
}

thread_local! {
    static KEPT: RefCell<Kept> = RefCell::default();
}

/// The smallest size class that holds `bytes`; `None` beyond the largest.
fn size_of(bytes: usize) -> Option<usize> {
    let units = bytes.div_ceil(limits::RPC_READ_BUFFER_BYTES).max(1);
    let size = units.next_power_of_two().ilog2() as usize;
    (size < SIZES).then_some(size)
}

/// Takes a buffer of at least `bytes` from the pool, or allocates one. It may hold old data.
pub(super) fn take_or_allocate(bytes: usize) -> Vec<Word> {
    let Some(size) = size_of(bytes) else {
        return Word::allocate_zeroed_vec(bytes.div_ceil(8));
    };
    let len = limits::RPC_READ_BUFFER_BYTES << size;
    let kept = KEPT.try_with(|kept| {
        let mut kept = kept.borrow_mut();
        let words = kept.by_size[size].pop()?;
        kept.bytes -= len;
        Some(words)
    });
    match kept {
        Ok(Some(words)) => words,
        _ => Word::allocate_zeroed_vec(len / 8),
    }
}

/// Returns a buffer to the pool.
#[inline]
pub(super) fn recycle(words: Vec<Word>) {
    let len = words.len() * 8;
    let sizes = limits::RPC_READ_BUFFER_BYTES..=limits::MESSAGE_KEPT_BYTES;
    if sizes.contains(&len) && len.is_power_of_two() {
        keep(words);
    }
}

fn keep(words: Vec<Word>) {
    let len = words.len() * 8;
    let size = (len / limits::RPC_READ_BUFFER_BYTES).ilog2() as usize;
    // If the thread is exiting and its pool is gone, the buffer is just freed.
    let _ = KEPT.try_with(|kept| {
        let mut kept = kept.borrow_mut();
        kept.make_room(size, len);
        if kept.bytes + len <= limits::MESSAGES_KEPT_BYTES {
            kept.bytes += len;
            kept.by_size[size].push(words);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::{recycle, take_or_allocate};
    use crate::limits;

    #[test]
    fn memory_is_used_again_and_no_more_is_kept_than_the_bound() {
        assert_eq!(take_or_allocate(1).len() * 8, limits::RPC_READ_BUFFER_BYTES);
        let words = take_or_allocate(100 << 10);
        assert_eq!(words.len() * 8, 128 << 10);
        let place = words.as_ptr();
        recycle(words);
        let again = take_or_allocate(65 << 10);
        assert_eq!(again.as_ptr(), place);
        // Other sizes are not kept: exactly what was asked for, and gone when it is given back.
        let large = limits::MESSAGE_KEPT_BYTES + 8;
        assert_eq!(take_or_allocate(large).len() * 8, large);
        recycle(take_or_allocate(large));

        let count = limits::MESSAGES_KEPT_BYTES / (128 << 10);
        let all: Vec<_> = (0..count + 3)
            .map(|_| take_or_allocate(128 << 10))
            .collect();
        for words in all {
            recycle(words);
        }
        super::KEPT.with_borrow(|kept| assert_eq!(kept.bytes, limits::MESSAGES_KEPT_BYTES));

        // Other sizes come in again.
        let small = take_or_allocate(1);
        let place = small.as_ptr();
        recycle(small);
        let again = take_or_allocate(1);
        assert_eq!(again.as_ptr(), place);
        super::KEPT.with_borrow(|kept| {
            let held =
                |(size, all): (usize, &Vec<_>)| all.len() * (limits::RPC_READ_BUFFER_BYTES << size);
            let all: usize = kept.by_size.iter().enumerate().map(held).sum();
            assert_eq!(kept.bytes, all);
            assert!(all <= limits::MESSAGES_KEPT_BYTES);
        });
    }
}
