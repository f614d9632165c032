//! `tribune keygen`: generates a gossip encryption key.

use super::output::{CommandResult, succeed_with};

pub(super) fn run() -> CommandResult {
    succeed_with(format!("{}\n", tribune_gossip::generate_key()))
}
