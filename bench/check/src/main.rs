//! The `narad-check` program: `narad-bench check` without the benchmarks, which take long to build.

use clap::Parser;
use narad_check::program::{CheckCommand, execute};
use narad_check::stop::Stop;
use std::process::ExitCode;

/// The node's, because every record of the load takes several small allocations.
#[global_allocator]
static ALLOCATOR: narad_storage::memory::Allocator = narad_storage::memory::Allocator;

// As the build script asks the linker to.
narad_wire::runtime_hooks!();

/// Puts load on a running Narad cluster, and proves by content that nothing is lost.
#[derive(Debug, Parser)]
#[command(version, max_term_width = 100, arg_required_else_help = true)]
struct Cli {
    /// Machine-readable output: one JSON document
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    check: CheckCommand,
}

fn main() -> ExitCode {
    narad_storage::memory::keep_freed();
    let cli = Cli::parse();
    let stop = Stop::install();

    execute("narad-check", cli.check.run(cli.json, &stop))
}
