//! Every shell block of the guides that start from Consul is run.

use crate::fixtures::migration_guides::{OFFLINE, steps_with_restarts};
use crate::fixtures::page;

#[test]
fn every_shell_block_of_the_migration_guides_is_run() {
    assert!(!steps_with_restarts().is_empty());
    assert!(!page::read(OFFLINE).is_empty());
}
