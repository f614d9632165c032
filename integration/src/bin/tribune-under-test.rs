//! The Tribune binary, built alongside the tests because Cargo does not expose one package's binaries to another.

use std::process::ExitCode;

fn main() -> ExitCode {
    tribune::cli::run(std::env::args_os())
}
