//! Aligned memory that O_DIRECT can write without a copy.
//!
//! Invariants: the memory comes from the global allocator, not from an executor, so any thread may
//! drop it. The memory cannot change while a write is in flight.

use glommio::io::DmaBuffer;
use std::rc::Rc;

/// An aligned buffer that may cross threads.
#[derive(Debug)]
pub(crate) struct AlignedBuf(DmaBuffer);

// SAFETY: the buffer holds only a pointer into the global allocator and a layout (`AlignedBuf::new`
// is the only constructor). It refers to no executor, and shared references only read.
unsafe impl Send for AlignedBuf {}
// SAFETY: as above.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// Allocates `len` uninitialised bytes; `len` is at least one.
    pub(crate) fn new(len: usize) -> Self {
        crate::memory::area::grow_if_short();
        Self(glommio::allocate_dma_buffer_global(len))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        self.0.as_bytes_mut()
    }

    /// Shortens the buffer to `len` bytes.
    pub(crate) fn trim(&mut self, len: usize) {
        self.0.trim_to_size(len);
    }

    /// Makes the buffer read-only for a write, until [`SharedBuf::reclaim`].
    pub(crate) fn share(self) -> SharedBuf {
        SharedBuf(Rc::new(self.0))
    }
}

/// An [`AlignedBuf`] that is being written.
pub(crate) struct SharedBuf(Rc<DmaBuffer>);

impl SharedBuf {
    pub(crate) fn buffer(&self) -> Rc<DmaBuffer> {
        self.0.clone()
    }

    /// Returns the memory; `None` in the rare case that the runtime still holds a reference.
    pub(crate) fn reclaim(self) -> Option<AlignedBuf> {
        Rc::try_unwrap(self.0).ok().map(AlignedBuf)
    }
}
