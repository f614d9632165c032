//! The entry point, which runs the command line and returns its exit code.

use std::process::ExitCode;

/// Request threads constantly free each other's allocations, which takes locks in the system allocator.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    tribune::cli::run(std::env::args_os())
}
