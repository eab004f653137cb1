//! Link-time fixes for glommio 0.9, which has no settings for them.
//!
//! The linker wraps eight C functions. Each wrapper calls the real function, or answers as that
//! function may.
//!
//! - [`rings`] wraps `io_uring_queue_init_params`, so that completions interrupt no thread.
//! - [`parking`] wraps `rust_io_uring_prep_timeout` and `io_uring_wait_cqes`, so that an executor
//!   never sleeps while a task can run.
//! - [`chores`] wraps `io_uring_submit`, `rust_io_uring_peek_cqe` and `rust_io_uring_cqe_seen` (all
//!   or none), so that a sleep sets and cancels no timers.
//! - [`barrier`] wraps `syscall`, so that going to sleep interrupts no other processor.
//! - [`devices`] wraps `realpath`, so that glommio does not look up the wrong disk.
//!
//! A program calls [`runtime_hooks!`] once and passes `-Wl,--wrap=` for each name (see `link.rs`).
//! With those arguments it needs the macro even if it does not use glommio, because the standard
//! library calls `syscall`.
//!
//! [`tasks`], [`slices`], [`wakers`] and [`cold`] are fixes that callers apply themselves, and the
//! crate in `cflags` is one for glommio's build. [`counts`] only measures. [`pages`] chooses
//! between small and huge pages, for which the node also wraps `mmap`.
//!
//! The fork glommio-ng is no replacement. Users' programs on glommio 0.9 could no longer use
//! `narad-wire`, and the fork calls no liburing, on which most of these fixes depend. As of 0.12,
//! it also scans all timers at every turn.

pub mod barrier;
pub mod chores;
pub mod cold;
pub mod counts;
pub mod devices;
pub mod liburing;
pub mod pages;
pub mod parking;
pub mod rings;
pub mod slices;
pub mod tasks;
pub mod wakers;

/// Defines the wrappers that the linker puts in place of the eight functions.
#[macro_export]
macro_rules! runtime_hooks {
    () => {
        // SAFETY: the linker's names for liburing's own functions.
        unsafe extern "C" {
            fn __real_io_uring_queue_init_params(
                entries: ::std::ffi::c_uint,
                ring: *mut ::std::ffi::c_void,
                params: *mut $crate::rings::Params,
            ) -> ::std::ffi::c_int;
            fn __real_rust_io_uring_prep_timeout(
                entry: *mut ::std::ffi::c_void,
                time: *mut ::std::ffi::c_void,
                events: ::std::ffi::c_uint,
                flags: ::std::ffi::c_uint,
            );
            fn __real_io_uring_wait_cqes(
                ring: *mut ::std::ffi::c_void,
                completion: *mut *mut ::std::ffi::c_void,
                count: ::std::ffi::c_uint,
                time: *const ::std::ffi::c_void,
                signals: *const ::std::ffi::c_void,
            ) -> ::std::ffi::c_int;
            fn __real_io_uring_submit(ring: *mut $crate::liburing::Ring) -> ::std::ffi::c_int;
            fn __real_rust_io_uring_peek_cqe(
                ring: *mut $crate::liburing::Ring,
                found: *mut *mut $crate::liburing::Completion,
            ) -> ::std::ffi::c_int;
            fn __real_rust_io_uring_cqe_seen(
                ring: *mut $crate::liburing::Ring,
                completion: *mut $crate::liburing::Completion,
            );
            fn __real_realpath(
                path: *const ::std::ffi::c_char,
                resolved: *mut ::std::ffi::c_char,
            ) -> *mut ::std::ffi::c_char;
            fn __real_syscall(
                number: ::std::ffi::c_long,
                first: ::std::ffi::c_long,
                second: ::std::ffi::c_long,
                third: ::std::ffi::c_long,
                fourth: ::std::ffi::c_long,
                fifth: ::std::ffi::c_long,
                sixth: ::std::ffi::c_long,
            ) -> ::std::ffi::c_long;
        }

        // SAFETY: nothing else has this name; it is called as liburing's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_io_uring_queue_init_params(
            entries: ::std::ffi::c_uint,
            ring: *mut ::std::ffi::c_void,
            params: *mut $crate::rings::Params,
        ) -> ::std::ffi::c_int {
            let real = __real_io_uring_queue_init_params;
            // SAFETY: glommio's call, with its ring and its parameters.
            let failure = unsafe { $crate::rings::init(real, entries, ring, params) };
            if failure == 0 {
                // SAFETY: liburing has made the ring.
                $crate::chores::ring_is_made(unsafe { &*ring.cast() });
            }
            failure
        }

        // SAFETY: nothing else has this name; it is called as liburing's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_io_uring_submit(
            ring: *mut $crate::liburing::Ring,
        ) -> ::std::ffi::c_int {
            // SAFETY: glommio's call, with its ring.
            unsafe { $crate::chores::submit(__real_io_uring_submit, ring) }
        }

        // SAFETY: nothing else has this name; it is called as glommio's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_rust_io_uring_peek_cqe(
            ring: *mut $crate::liburing::Ring,
            found: *mut *mut $crate::liburing::Completion,
        ) -> ::std::ffi::c_int {
            let real = __real_rust_io_uring_peek_cqe;
            let seen = __real_rust_io_uring_cqe_seen;
            // SAFETY: glommio's call, with its ring and a place for the result.
            unsafe { $crate::chores::peek(real, seen, ring, found) }
        }

        // SAFETY: nothing else has this name; it is called as glommio's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_rust_io_uring_cqe_seen(
            ring: *mut $crate::liburing::Ring,
            completion: *mut $crate::liburing::Completion,
        ) {
            // SAFETY: glommio's call, with its ring and the completion that it has read.
            unsafe { $crate::chores::seen(__real_rust_io_uring_cqe_seen, ring, completion) }
        }

        // SAFETY: nothing else has this name; it is called as glommio's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_rust_io_uring_prep_timeout(
            entry: *mut ::std::ffi::c_void,
            time: *mut ::std::ffi::c_void,
            events: ::std::ffi::c_uint,
            flags: ::std::ffi::c_uint,
        ) {
            $crate::parking::timer_is_made(events);
            // SAFETY: glommio's call, with its entry and its time.
            unsafe { __real_rust_io_uring_prep_timeout(entry, time, events, flags) }
        }

        // SAFETY: nothing else has this name; it is called as liburing's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_io_uring_wait_cqes(
            ring: *mut ::std::ffi::c_void,
            completion: *mut *mut ::std::ffi::c_void,
            count: ::std::ffi::c_uint,
            time: *const ::std::ffi::c_void,
            signals: *const ::std::ffi::c_void,
        ) -> ::std::ffi::c_int {
            if let Some(refused) = $crate::chores::refusal().or_else($crate::parking::refusal) {
                return refused;
            }
            // SAFETY: glommio's call, with its ring and what it waits for.
            unsafe { __real_io_uring_wait_cqes(ring, completion, count, time, signals) }
        }

        // SAFETY: nothing else has this name; it is called as the C library's function would be.
        // That one takes any number of arguments, and reads as many as these of whatever its caller
        // has put there.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_syscall(
            number: ::std::ffi::c_long,
            first: ::std::ffi::c_long,
            second: ::std::ffi::c_long,
            third: ::std::ffi::c_long,
            fourth: ::std::ffi::c_long,
            fifth: ::std::ffi::c_long,
            sixth: ::std::ffi::c_long,
        ) -> ::std::ffi::c_long {
            if $crate::barrier::instead_of(number, first) {
                return 0;
            }
            $crate::counts::add(|counts| &mut counts.system_calls);
            // SAFETY: the caller's call, with its arguments.
            unsafe { __real_syscall(number, first, second, third, fourth, fifth, sixth) }
        }

        // SAFETY: nothing else has this name; it is called as the C library's function would be.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn __wrap_realpath(
            path: *const ::std::ffi::c_char,
            resolved: *mut ::std::ffi::c_char,
        ) -> *mut ::std::ffi::c_char {
            // SAFETY: the caller's call; its path is null or a C string.
            unsafe {
                if !path.is_null() && $crate::devices::hides(::std::ffi::CStr::from_ptr(path)) {
                    return ::std::ptr::null_mut();
                }
                __real_realpath(path, resolved)
            }
        }
    };
}

#[cfg(test)]
runtime_hooks!();
