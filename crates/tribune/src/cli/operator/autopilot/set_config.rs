//! `tribune operator autopilot set-config`: changes Autopilot's configuration.

use std::process::ExitCode;

use tribune_api::GoDuration;
use tribune_client::operator::{self, AutopilotConfiguration};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, print, succeed_with};

/// Updates Autopilot's configuration. Omitted settings are unchanged.
#[derive(Debug, Default, clap::Args)]
struct AutopilotChanges {
    /// Whether to remove failed servers from the Raft peers when enough others remain.
    #[arg(long, value_name = "BOOL")]
    cleanup_dead_servers: Option<bool>,
    /// Maximum time since leader contact for a server to count as healthy, such as 200ms.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    last_contact_threshold: Option<String>,
    /// Maximum number of log entries by which a healthy server may lag.
    #[arg(long, value_name = "COUNT")]
    max_trailing_logs: Option<u64>,
    /// Minimum number of voters to keep when removing failed servers.
    #[arg(long, value_name = "COUNT")]
    min_quorum: Option<u64>,
    /// Time for which a new server must be healthy before it becomes a voter, such as 10s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    server_stabilization_time: Option<String>,
    /// Stored for compatibility. Has no effect.
    #[arg(long, value_name = "TAG")]
    redundancy_zone_tag: Option<String>,
    /// Stored for compatibility. Has no effect.
    #[arg(long, value_name = "BOOL")]
    disable_upgrade_migration: Option<bool>,
    /// Stored for compatibility. Has no effect.
    #[arg(long, value_name = "TAG")]
    upgrade_version_tag: Option<String>,
}

/// Updates Autopilot's configuration. Omitted settings are unchanged.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AutopilotSetConfigArguments {
    #[command(flatten)]
    changes: AutopilotChanges,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &AutopilotSetConfigArguments) -> CommandResult {
    let scope = &arguments.scope;
    let mut config = scope.query("Error querying Autopilot configuration", operator::autopilot_configuration())?;
    arguments.changes.apply_to(&mut config);
    let updated = scope.connection.send("Error setting Autopilot configuration", async |client| {
        client.set_autopilot(&config, scope.datacenter()).await
    })?;
    if updated {
        return succeed_with("Configuration updated!\n");
    }
    print("Configuration could not be atomically updated, please try again\n")?;
    Ok(ExitCode::FAILURE)
}

impl AutopilotChanges {
    fn apply_to(&self, config: &mut AutopilotConfiguration) {
        set_if_given(&mut config.cleanup_dead_servers, &self.cleanup_dead_servers);
        set_if_given(&mut config.last_contact_threshold, &self.last_contact_threshold);
        set_if_given(&mut config.max_trailing_logs, &self.max_trailing_logs);
        set_if_given(&mut config.min_quorum, &self.min_quorum);
        set_if_given(&mut config.server_stabilization_time, &self.server_stabilization_time);
        set_if_given(&mut config.redundancy_zone_tag, &self.redundancy_zone_tag);
        set_if_given(&mut config.disable_upgrade_migration, &self.disable_upgrade_migration);
        set_if_given(&mut config.upgrade_version_tag, &self.upgrade_version_tag);
    }
}

fn set_if_given<T: Clone>(field: &mut T, given: &Option<T>) {
    if let Some(given) = given {
        field.clone_from(given);
    }
}

fn parse_duration(text: &str) -> Result<String, String> {
    let span: Result<GoDuration, _> = text.parse();
    span.map(|span| span.to_string()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_specified_flags_change_the_configuration() {
        let mut config = AutopilotConfiguration { max_trailing_logs: 250, min_quorum: 3, ..Default::default() };
        let changes = AutopilotChanges {
            cleanup_dead_servers: Some(true),
            max_trailing_logs: Some(9),
            last_contact_threshold: parse_duration("1500ms").ok(),
            ..AutopilotChanges::default()
        };
        changes.apply_to(&mut config);
        assert!(config.cleanup_dead_servers);
        assert_eq!((config.max_trailing_logs, config.min_quorum), (9, 3));
        assert_eq!(config.last_contact_threshold, "1.5s");
        assert!(parse_duration("x").is_err());
    }
}
