//! The `tribune reset` command that errors advise. Without its directories, it would erase the packaged agent instead.

use std::path::Path;

use tribune_api::manual::manual_section;

use crate::config::settings::Settings;
use crate::data_dir::ENROLLED_CONFIG_FILE;

/// The configuration directory of the packaged agent.
pub const CONFIG_DIR: &str = "/etc/tribune.d";

/// Returns the command for a host. `data_dir` is needed unless the configuration is known to name it.
pub(crate) fn reset_command(config_dir: &Path, data_dir: Option<&Path>) -> String {
    let mut command = "sudo tribune reset".to_owned();
    if config_dir != Path::new(CONFIG_DIR) {
        command.push_str(&format!(" -config-dir={}", config_dir.display()));
    }
    if let Some(dir) = data_dir {
        command.push_str(&format!(" -data-dir={}", dir.display()));
    }
    command
}

/// Returns the command for an agent. A setup writes its configuration next to its `ca_file`.
pub(crate) fn reset_command_of(settings: &Settings) -> String {
    let ca_dir = settings.tls.files.as_ref().and_then(|files| files.ca_file.as_deref()?.parent());
    let config_dir = ca_dir.filter(|dir| dir.join(ENROLLED_CONFIG_FILE).exists());
    reset_command(config_dir.unwrap_or(Path::new("DIRECTORY")), settings.data_dir.as_deref())
}

/// Returns the remedy for a data directory that lacks a key. The key may only be out of reach, and the directory of a
/// server may have the only copy of the data.
pub(crate) fn lost_key_advice(settings: &Settings) -> String {
    let check = "First check that the right disk is mounted there, and that the agent's user can read it.";
    let rejoin = format!(
        "run `{} -force`, and then `tribune join` with an invitation that has -replace={}",
        reset_command_of(settings),
        settings.identity.name
    );
    if !settings.cluster.is_server() {
        return format!("{check} If the file is lost, {rejoin}");
    }
    format!(
        "{check} If the file is lost and the other servers have a leader, {rejoin}. Otherwise keep a copy of the \
         directory, and see {}",
        manual_section("Disaster recovery")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_packaged_agent_is_reset_without_directories() {
        assert_eq!(reset_command(Path::new(CONFIG_DIR), None), "sudo tribune reset");
        let other = reset_command(Path::new("/srv/config"), Some(Path::new("/srv/data")));
        assert_eq!(other, "sudo tribune reset -config-dir=/srv/config -data-dir=/srv/data");
    }
}
