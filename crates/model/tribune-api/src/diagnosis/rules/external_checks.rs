//! The rule about checks in the catalog whose status nobody keeps current.

use tribune_core::check::UncheckedReason;

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;

impl Diagnosis<'_> {
    /// Reports `count` checks, the first of which is on `node`. The name is empty if it is not safe to show.
    pub(super) fn check_unchecked(&mut self, leader: &str, reason: UncheckedReason, count: usize, node: &str) {
        let checks = match (count, node) {
            (1, "") => "1 check".to_owned(),
            (1, _) => format!("1 check (on {node})"),
            (_, "") => format!("{count} checks"),
            _ => format!("{count} checks (the first on {node})"),
        };
        let nobody_runs =
            |why: &str| format!("Nobody runs {checks} in the catalog, so the status never changes: {why}.");
        let (what, next) = match reason {
            UncheckedReason::Disabled => (
                nobody_runs(&format!("external checks are off on the leader, {leader}")),
                "On every server, set external_checks { networks = [\"10.20.0.0/16\"] } to the networks of the targets, \
                 and run `tribune reload`.",
            ),
            UncheckedReason::NotExternal => (
                nobody_runs("the node is not marked as external"),
                "If the node has no agent, register it again with the node metadata external-node = \"true\". Otherwise \
                 register the check with its agent.",
            ),
            UncheckedReason::Unsupported => (
                nobody_runs("the servers run only HTTP, TCP, UDP, gRPC and H2PING checks of a network address"),
                "Register a check of one of these kinds instead, or run an agent on that host.",
            ),
            UncheckedReason::Forbidden => (
                nobody_runs(&format!("the target is not in external_checks.networks of the leader, {leader}")),
                "Correct the target, or add its network on every server and run `tribune reload`. A loopback or \
                 link-local address needs a range of its own, such as \"127.0.0.1/32\".",
            ),
            UncheckedReason::ConsulEsm => (
                format!("External checks are on, but the leader leaves {checks} to the running consul-esm."),
                "Stop every consul-esm to let the servers take over, or remove external_checks from their configuration.",
            ),
            UncheckedReason::Unanswered => (
                format!(
                    "The leader, {leader}, gets no answer for {checks}, nor from any other external target. It may have \
                     lost its route, so it keeps the last instances of each service in service."
                ),
                "Repair that server's route, firewall or resolver, or run `tribune operator raft transfer-leader`. If the \
                 targets are gone for good, deregister them.",
            ),
            UncheckedReason::Blocked => (
                format!(
                    "The leader, {leader}, cannot reach the target of {checks}, although another server can. If that \
                     server stops, the instance leaves service."
                ),
                "Let every server through the target's firewall or list of allowed clients, or repair the leader's route \
                 or resolver.",
            ),
            UncheckedReason::Ping => (
                format!(
                    "Nobody notices the failure of {}: the servers do not ping nodes as consul-esm does for \
                     external-probe.",
                    describe_nodes(count, node)
                ),
                "Give each service on the node a check, with `tribune catalog register`, and deregister the check \
                 externalNodeHealth if the node has it. To do without a check, remove the node metadata external-probe.",
            ),
            UncheckedReason::Unknown => (
                nobody_runs("this version does not know the reason"),
                "For the details and the remedy, run `tribune status` on the leader.",
            ),
        };
        let is_unanswered = matches!(reason, UncheckedReason::Unanswered | UncheckedReason::Blocked);
        let kind = if is_unanswered { Kind::ChecksUnanswered } else { Kind::ChecksNotRun };
        self.warn(kind, if node.is_empty() { leader } else { node }, &what, next);
    }
}

fn describe_nodes(count: usize, first: &str) -> String {
    match (count, first) {
        (1, "") => "1 external node".to_owned(),
        (1, _) => format!("the external node {first}"),
        (_, "") => format!("{count} external nodes"),
        _ => format!("{count} external nodes (the first is {first})"),
    }
}
