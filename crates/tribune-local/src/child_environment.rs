//! The environment of child processes. It is filtered for each child, because a process cannot safely change its own.

use std::process::Command;

use tribune_core::contains_invitation;

/// The variable from which an agent takes its gossip key.
pub const GOSSIP_KEY_VARIABLE: &str = "TRIBUNE_GOSSIP_KEY";

/// Keeps a command from inheriting the gossip key, and the variables that contain an invitation, whatever their names.
pub fn withhold_secrets(command: &mut Command) {
    for (name, value) in std::env::vars_os() {
        if name == GOSSIP_KEY_VARIABLE || contains_invitation(value.as_encoded_bytes()) {
            command.env_remove(name);
        }
    }
}
