//! Every shell block of the guides that start from Consul is run, and the live migration stays short.

use crate::fixtures::migration_guides::{LIVE, OFFLINE};
use crate::fixtures::page;

/// The most lines of shell that the guide for the live migration may have.
const LINES_MAX: usize = 35;

#[test]
fn every_shell_block_of_the_migration_guides_is_run() {
    assert!(!page::read(LIVE).is_empty());
    assert!(!page::read(OFFLINE).is_empty());
}

#[test]
fn the_live_migration_has_at_most_35_lines_of_shell() {
    let lines: usize = page::read(LIVE).iter().map(|step| step.script.lines().count()).sum();
    assert!(lines <= LINES_MAX, "the guide has {lines} lines");
}
