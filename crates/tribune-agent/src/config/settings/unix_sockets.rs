//! Ownership and permissions of the Unix sockets that serve HTTP.

use crate::config::Config;

/// Ownership and permissions of Unix socket files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnixSocketSettings {
    /// Permission bits, as for `chmod`. `None` uses the OS default.
    pub mode: Option<u32>,
    /// Name or ID of the owner. `None` means the agent's user.
    pub user: Option<String>,
    /// Name or ID of the group. `None` means the agent's group.
    pub group: Option<String>,
}

pub(super) fn resolve_unix_sockets(config: &mut Config) -> UnixSocketSettings {
    const MODE: &str = "unix_sockets.mode";
    let written = config.get(MODE, None::<String>, "octal permissions of Unix sockets, such as \"0660\"");
    let mode = written.and_then(|text| {
        let mode = u32::from_str_radix(&text, 8).ok().filter(|mode| *mode <= 0o777);
        if mode.is_none() {
            config.refuse(MODE, &format!("must be up to three octal digits such as \"0660\", not {text:?}"));
        }
        mode
    });
    UnixSocketSettings {
        mode,
        user: config.get(
            "unix_sockets.user",
            None,
            "owner of Unix sockets, by name or ID; defaults to the agent's user",
        ),
        group: config.get(
            "unix_sockets.group",
            None,
            "group of Unix sockets, by name or ID; defaults to the agent's group",
        ),
    }
}
