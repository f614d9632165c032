//! Builds the libraries that inject faults into an agent through `LD_PRELOAD`.

use std::fs::{self, File};
use std::io::Read;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::program::Program;

/// Compiles C code to `library.so` in a new directory. Fails if it would have no effect on the program under test.
pub(crate) fn compile_library(source: &str) -> Result<TempDir> {
    ensure!(is_dynamically_linked(&Program::under_test())?, "this test needs a dynamically linked binary");
    let dir = TempDir::with_prefix("tribune-preload-")?;
    fs::write(dir.path().join("library.c"), source)?;
    let arguments = ["-shared", "-fPIC", "-o", "library.so", "library.c"];
    let output = Command::new("cc").args(arguments).current_dir(dir.path()).output().context("failed to run cc")?;
    ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
    Ok(dir)
}

/// Looks for the path of the dynamic loader, which follows the ELF headers.
fn is_dynamically_linked(program: &Program) -> Result<bool> {
    let mut headers = [0; 4096];
    File::open(program.path()?)?.read_exact(&mut headers)?;
    Ok(String::from_utf8_lossy(&headers).contains("/ld-"))
}
