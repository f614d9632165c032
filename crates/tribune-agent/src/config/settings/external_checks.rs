//! Settings for the checks that the leader runs for nodes without an agent.

use std::net::IpAddr;

use ipnet::IpNet;
use tribune_core::check::ExternalCheckRules;
use tribune_local::CheckSettings;

use super::ClusterSettings;
use crate::config::Config;

/// Maximum value of a threshold. With more, a dead instance would stay in service for hours.
const THRESHOLD_MAX: i64 = 100;

/// The `external_checks` block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExternalCheckSettings {
    /// The networks to which probes may connect. The feature is off if there are none.
    pub(crate) networks: Vec<IpNet>,
    pub(crate) rules: ExternalCheckRules,
}

pub(super) fn resolve_external_checks(
    config: &mut Config,
    cluster: &ClusterSettings,
    checks: &CheckSettings,
) -> ExternalCheckSettings {
    const KEY: &str = "external_checks.networks";
    let description = "addresses or CIDR blocks in which the leader runs the checks of nodes without an agent";
    let mut networks = Vec::new();
    for text in config.get(KEY, Vec::<String>::new(), description) {
        match text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            // Targets are compared in their IPv4 form, so an IPv4-mapped range would match nothing.
            Ok(network) if network.network().to_canonical() == network.network() => networks.push(network),
            _ => config.refuse(KEY, &format!("must contain networks such as \"10.20.0.0/16\", not {text:?}")),
        }
    }
    if !networks.is_empty() && !cluster.is_server() {
        config.warn(KEY, "has no effect on a client agent: set it on the servers");
    }

    let mut rules = ExternalCheckRules {
        is_enabled: !networks.is_empty(),
        failures_before_critical: 1,
        success_before_passing: 1,
        discard_output: checks.discard_output,
    };
    for (key, threshold, description) in [
        (
            "external_checks.failures_before_critical",
            &mut rules.failures_before_critical,
            "consecutive failures after which an external check is critical",
        ),
        (
            "external_checks.success_before_passing",
            &mut rules.success_before_passing,
            "consecutive successes after which an external check is passing",
        ),
    ] {
        config.read_within(key, 1..=THRESHOLD_MAX, threshold, description);
        if config.is_written(key) && networks.is_empty() {
            config.warn(key, "has no effect without external_checks.networks");
        }
    }
    ExternalCheckSettings { networks, rules }
}
