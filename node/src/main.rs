//! The `narad` program.

/// A single-record call makes about twenty small allocations, for which the system allocator took
/// an eighth of a shard's time.
#[global_allocator]
static ALLOCATOR: narad_storage::memory::Allocator = narad_storage::memory::Allocator;

// Defines the hooks to which `build.rs` has the linker redirect calls.
narad_wire::runtime_hooks!();
narad_wire::runtime::counting_hooks!();
narad_wire::runtime::small_pages_hook!();

fn main() -> std::process::ExitCode {
    narad_storage::memory::keep_freed();
    narad_program::cli::run()
}
