//! Counts the work of a thread. Unlike times, counts hold still on a busy machine.
//!
//! A program calls [`counting_hooks!`](crate::counting_hooks) once and is linked as `link.rs` says.
//! System calls are counted where they pass the C functions for sockets, descriptors and io_uring.
//! Those for directories and memory are not.

use std::cell::Cell;

/// The work of one thread since it began.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs)]
pub struct Counts {
    pub allocations: u64,
    pub system_calls: u64,
    pub clock_reads: u64,
}

thread_local! {
    static COUNTS: Cell<Counts> = const {
        Cell::new(Counts { allocations: 0, system_calls: 0, clock_reads: 0 })
    };
}

/// The counts of the calling thread.
pub fn of_thread() -> Counts {
    COUNTS.get()
}

/// Adds one to a count of the calling thread.
#[inline]
pub fn add(count: impl FnOnce(&mut Counts) -> &mut u64) {
    COUNTS.with(|cell| {
        let mut counts = cell.get();
        *count(&mut counts) += 1;
        cell.set(counts);
    });
}

/// Defines the wrappers that count the calls of C functions.
#[macro_export]
macro_rules! counting_hooks {
    () => {
        $crate::counting_hooks!(clock_reads: "clock_gettime");
        $crate::counting_hooks!(system_calls: "recv", "send", "sendmsg", "read", "write", "poll", "getppid");
    };
    ($count:ident: $($name:literal),*) => {$(
        const _: () = {
            // SAFETY: the linker's name for the C library's function. Each takes at most four
            // integers or pointers, which lie in registers, and ignores the rest.
            unsafe extern "C" {
                #[link_name = concat!("__real_", $name)]
                fn real(a: usize, b: usize, c: usize, d: usize) -> usize;
            }

            // SAFETY: nothing else has this name; it is called as the C library's function would
            // be.
            #[unsafe(export_name = concat!("__wrap_", $name))]
            unsafe extern "C" fn counted(a: usize, b: usize, c: usize, d: usize) -> usize {
                $crate::counts::add(|counts| &mut counts.$count);
                // SAFETY: the caller's call, with its arguments.
                unsafe { real(a, b, c, d) }
            }
        };
    )*};
}
