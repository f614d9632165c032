//! Who may use the Unix sockets on which HTTP is served.

use crate::config::Config;

/// Rights of the files of Unix sockets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnixSocketSettings {
    /// Rights as `chmod` takes them; `None` leaves them to the system.
    pub mode: Option<u32>,
    /// Name or id of the owner; `None` for the user of the agent.
    pub user: Option<String>,
    /// Name or id of the group; `None` for that of the agent.
    pub group: Option<String>,
}

pub(super) fn resolve_unix_sockets(config: &mut Config) -> UnixSocketSettings {
    const MODE: &str = "unix_sockets.mode";
    let written = config.get(MODE, None::<String>, "rights of Unix sockets in octal digits, such as \"0660\"");
    let mode = written.and_then(|text| {
        let mode = u32::from_str_radix(&text, 8).ok().filter(|mode| *mode <= 0o777);
        if mode.is_none() {
            config.refuse(MODE, &format!("must be up to three octal digits such as \"0660\", not {text:?}"));
        }
        mode
    });
    UnixSocketSettings {
        mode,
        user: config.get("unix_sockets.user", None, "owner of Unix sockets, by name or id; else the agent's user"),
        group: config.get("unix_sockets.group", None, "group of Unix sockets, by name or id; else the agent's group"),
    }
}
