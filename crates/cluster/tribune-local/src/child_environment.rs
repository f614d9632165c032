//! The environment of child processes. It is filtered for each child, because a process cannot safely change its own.

use std::process::Command;

use tribune_core::contains_invitation;

/// The variable from which an agent takes its gossip key.
pub const GOSSIP_KEY_VARIABLE: &str = "TRIBUNE_GOSSIP_KEY";

/// The variable from which an agent takes a whole configuration, which may have tokens and keys.
pub const LOCAL_CONFIG_VARIABLE: &str = "CONSUL_LOCAL_CONFIG";

/// Keeps a command from inheriting these two variables, and those that contain an invitation, whatever their names.
pub fn withhold_secrets(command: &mut Command) {
    for (name, value) in std::env::vars_os() {
        if name == GOSSIP_KEY_VARIABLE || name == LOCAL_CONFIG_VARIABLE || contains_invitation(value.as_encoded_bytes())
        {
            command.env_remove(name);
        }
    }
}
