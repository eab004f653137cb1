//! The parts of liburing's and the kernel's structures that the hooks use. Their layout is part of
//! liburing's ABI.

use std::ffi::{c_int, c_uint};
use std::sync::atomic::{AtomicU32, Ordering};

/// `IORING_OP_POLL_ADD` of `linux/io_uring.h`.
pub(crate) const POLL_ADD: u8 = 6;
/// `IORING_OP_TIMEOUT`.
pub(crate) const TIMEOUT: u8 = 11;
/// `IOSQE_IO_LINK`: the next entry waits for this one.
pub(crate) const IO_LINK: u8 = 1 << 2;
/// `IORING_SQ_TASKRUN`: completions wait for the thread's next system call.
const TASKRUN: u32 = 1 << 2;

/// `struct io_uring_sqe`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Entry {
    pub(crate) opcode: u8,
    pub(crate) flags: u8,
    pub(crate) priority: u16,
    pub(crate) fd: c_int,
    /// For a timer, the number of completions that end it.
    pub(crate) offset: u64,
    /// For a timer, the address of its time.
    pub(crate) address: u64,
    pub(crate) len: u32,
    pub(crate) op_flags: u32,
    pub(crate) user_data: u64,
    pub(crate) rest: [u64; 3],
}

/// `struct io_uring_cqe`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Completion {
    pub(crate) user_data: u64,
    pub(crate) result: i32,
    pub(crate) flags: u32,
}

/// The beginning of `struct io_uring`. Only liburing makes one.
#[derive(Debug)]
#[repr(C)]
pub struct Ring {
    kernel_head: *const AtomicU32,
    kernel_tail: *const AtomicU32,
    mask: *const u32,
    capacity: *const u32,
    kernel_flags: *const AtomicU32,
    dropped: *const u32,
    indexes: *const u32,
    entries: *mut Entry,
    /// The entries from here to `tail` are filled in, and the kernel has not been told of them.
    pub(crate) head: c_uint,
    pub(crate) tail: c_uint,
    submission_mapping: [usize; 2],
    submission_padding: [c_uint; 4],
    completion_queue: [usize; 9],
    completion_padding: [c_uint; 4],
    flags: c_uint,
    pub(crate) fd: c_int,
}

const _: () = assert!(size_of::<Entry>() == 64 && size_of::<Completion>() == 16);

impl Ring {
    /// The entry at a position from `head` to `tail`.
    pub(crate) fn entry(&mut self, position: c_uint) -> &mut Entry {
        // SAFETY: both point into the ring's mappings, and the mask keeps the index inside. The
        // kernel reads entries only during a system call of this thread.
        unsafe { &mut *self.entries.add((position & *self.mask) as usize) }
    }

    /// The number of entries that the kernel has not taken yet.
    pub(crate) fn unsent(&self) -> c_uint {
        // SAFETY: it points into the ring's mapping.
        let taken = unsafe { &*self.kernel_head }.load(Ordering::Acquire);
        self.tail.wrapping_sub(taken)
    }

    /// Whether the kernel holds completions back until this thread's next system call.
    pub(crate) fn has_unposted(&self) -> bool {
        // SAFETY: it points into the ring's mapping.
        unsafe { &*self.kernel_flags }.load(Ordering::Relaxed) & TASKRUN != 0
    }
}
