//! The entry point, which runs the command line and returns its exit code.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// Request threads constantly free each other's allocations, which takes locks in the system allocator.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    tribune::cli::run(std::env::args_os())
}
