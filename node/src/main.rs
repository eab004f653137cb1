//! The `narad` program.

/// A call that carries one record makes and drops some twenty small pieces of memory; the system's own
/// allocator took an eighth of a shard's time for them.
#[global_allocator]
static ALLOCATOR: narad_storage::memory::Allocator = narad_storage::memory::Allocator;

// As `build.rs` asks the linker to.
narad_wire::runtime_hooks!();
narad_wire::runtime::counting_hooks!();

fn main() -> std::process::ExitCode {
    narad_storage::memory::keep_freed();
    narad::cli::run()
}
