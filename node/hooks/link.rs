//! What the build scripts of this project tell the linker; see `src/lib.rs`.

/// Asks for these functions, which glommio calls, to be replaced in what `instruction` of Cargo
/// speaks of.
pub(crate) fn replace_functions(instruction: &str) {
    for name in [
        "io_uring_queue_init_params",
        "rust_io_uring_prep_timeout",
        "io_uring_wait_cqes",
        "io_uring_submit",
        "rust_io_uring_peek_cqe",
        "rust_io_uring_cqe_seen",
        "syscall",
        "realpath",
    ] {
        println!("cargo:{instruction}=-Wl,--wrap={name}");
    }
}

/// The same for the functions of the C library that `src/pages.rs` and `src/counts.rs` wrap, in the
/// package's programs.
pub(crate) fn wrap_in_programs() {
    for name in [
        "mmap",
        "clock_gettime",
        "recv",
        "send",
        "sendmsg",
        "read",
        "write",
        "poll",
        "getppid",
    ] {
        println!("cargo:rustc-link-arg-bins=-Wl,--wrap={name}");
    }
}
