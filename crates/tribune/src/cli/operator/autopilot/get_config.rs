//! `tribune operator autopilot get-config`: Autopilot's configuration.

use tribune_client::operator::{self, AutopilotConfiguration};

use crate::cli::connection::ListingArguments;
use crate::cli::output::CommandResult;

pub(in crate::cli) fn run(ListingArguments { format, scope }: &ListingArguments) -> CommandResult {
    let config = scope.query("Error querying Autopilot configuration", operator::autopilot_configuration())?;
    format.print(&config, format_config)
}

fn format_config(config: &AutopilotConfiguration) -> String {
    format!(
        "CleanupDeadServers = {}\nLastContactThreshold = {}\nMaxTrailingLogs = {}\nMinQuorum = {}\n\
         ServerStabilizationTime = {}\nRedundancyZoneTag = {:?}\nDisableUpgradeMigration = {}\n\
         UpgradeVersionTag = {:?}\n",
        config.cleanup_dead_servers,
        config.last_contact_threshold,
        config.max_trailing_logs,
        config.min_quorum,
        config.server_stabilization_time,
        config.redundancy_zone_tag,
        config.disable_upgrade_migration,
        config.upgrade_version_tag,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_consul() {
        let config = AutopilotConfiguration {
            cleanup_dead_servers: true,
            last_contact_threshold: "200ms".into(),
            max_trailing_logs: 250,
            server_stabilization_time: "10s".into(),
            ..AutopilotConfiguration::default()
        };
        let expected = "\
CleanupDeadServers = true
LastContactThreshold = 200ms
MaxTrailingLogs = 250
MinQuorum = 0
ServerStabilizationTime = 10s
RedundancyZoneTag = \"\"
DisableUpgradeMigration = false
UpgradeVersionTag = \"\"
";
        assert_eq!(format_config(&config), expected);
    }
}
