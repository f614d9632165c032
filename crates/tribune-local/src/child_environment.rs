//! The environment of child processes. It is filtered for each child, because a process cannot safely change its own.

use std::process::Command;

use tribune_core::contains_invitation;

/// Keeps a command from inheriting the variables that contain an invitation, whatever their names.
pub fn withhold_invitations(command: &mut Command) {
    for (name, value) in std::env::vars_os() {
        if contains_invitation(value.as_encoded_bytes()) {
            command.env_remove(name);
        }
    }
}
