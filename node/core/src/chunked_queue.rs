//! A queue that grows and shrinks in chunks. One buffer for millions of ids would be copied whole
//! at each change of its size, which stalls a shard for tens of milliseconds.

use alloc::collections::VecDeque;

/// A chunk of dedup ids then has 96 KiB, and is copied in microseconds.
const CHUNK_ITEMS: usize = 4_096;

#[derive(Clone, Debug, Hash)]
pub(crate) struct ChunkedQueue<T> {
    /// No chunk is empty.
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> Default for ChunkedQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> ChunkedQueue<T> {
    pub(crate) const fn new() -> Self {
        Self {
            chunks: VecDeque::new(),
            len: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    pub(crate) fn push_back(&mut self, item: T) {
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK_ITEMS => last.push_back(item),
            Some(_) | None => self.chunks.push_back([item].into()),
        }
        self.len += 1;
    }

    pub(crate) fn pop_front(&mut self) -> Option<T> {
        self.pop_front_if(|_| true)
    }

    pub(crate) fn pop_front_if(&mut self, is_wanted: impl FnOnce(&mut T) -> bool) -> Option<T> {
        let first = self.chunks.front_mut()?;
        let item = first.pop_front_if(is_wanted)?;
        self.len -= 1;

        if first.is_empty() {
            self.chunks.pop_front();
        } else if first.capacity() > 4 * first.len() {
            first.shrink_to(2 * first.len());
        }
        Some(item)
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.chunks.back()?.back()
    }

    pub(crate) fn pop_back_if(&mut self, is_wanted: impl FnOnce(&mut T) -> bool) -> Option<T> {
        let last = self.chunks.back_mut()?;
        let item = last.pop_back_if(is_wanted)?;
        self.len -= 1;

        if last.is_empty() {
            self.chunks.pop_back();
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_order_across_chunks() {
        let count = 3 * CHUNK_ITEMS;
        let mut queue = ChunkedQueue::new();
        for number in 0..count {
            queue.push_back(2 * number);
            queue.push_back(2 * number + 1);
            assert_eq!(queue.pop_front(), Some(number));
        }

        assert_eq!(queue.pop_front_if(|first| *first < count), None);
        assert_eq!(queue.len(), count);
        assert!(queue.chunks.iter().all(|chunk| chunk.len() <= CHUNK_ITEMS));
        assert!(core::iter::from_fn(|| queue.pop_front()).eq(count..2 * count));
        assert!(queue.chunks.is_empty());
    }
}
