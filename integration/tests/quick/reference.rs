//! Checks the pages in `docs/reference` against the binary and the sources. `UPDATE=1` rewrites them instead.
//!
//! The permissions in `routes.md` are checked by a unit test next to the route table.

mod budgets;
mod cli;
mod configuration;
mod definitions;
mod limits;
mod links;
mod markdown;
mod metrics;
mod page;
mod routes;
mod troubleshooting;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Returns the standard output of the binary, independent of the caller's environment and without line wrapping.
fn tribune(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
    command.args(arguments).env_clear().env("COLUMNS", "10000");
    let output = command.output().unwrap();
    assert!(output.status.success(), "tribune {arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the source files of all crates, without their unit tests and comment lines.
fn product_sources() -> Vec<String> {
    let entries = |directory: PathBuf| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut pending: Vec<_> = crate::crate_directories().iter().map(|directory| directory.join("src")).collect();
    let mut sources = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(entries(path));
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            let text = fs::read_to_string(path).unwrap();
            let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            sources.push(product.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect());
        }
    }
    sources
}

/// Returns the string literals in `source` that start with `prefix`.
fn literals<'a>(source: &'a str, prefix: &str) -> Vec<&'a str> {
    let starts = source.match_indices('"').map(|(quote, _)| &source[quote + 1..]);
    starts.filter(|rest| rest.starts_with(prefix)).filter_map(|rest| rest.split('"').next()).collect()
}
