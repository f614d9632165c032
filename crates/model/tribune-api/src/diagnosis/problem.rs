//! A problem, with the fields for programs (kind, severity, subject) and those for people (what, next).

use std::fmt;

use serde::{Deserialize, Serialize};

/// Something that an operator should know, and what to do about it. No program may decide by `what` or `next`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// How much it matters.
    pub severity: ProblemSeverity,
    /// The name of the server, node, service or datacenter concerned. Of several, it is the first.
    pub subject: String,
    /// The description.
    pub what: String,
    /// The remedy.
    pub next: String,
}

/// How much a problem matters, in rising order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemSeverity {
    /// An operator's decision that must not be forgotten.
    Planned,
    /// It needs attention, although the registry works.
    Warning,
    /// A fault of the registry, which decides the exit code of `tribune status`. A severity that a later version has
    /// added counts as this one.
    #[serde(other)]
    Critical,
}

/// The kinds of problems. Those of one severity are listed in this order. Alerts select them by their serialized names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// The datacenter is a copy from `init -restore -rehearse`. This comes before all other problems.
    Rehearsal,
    /// The datacenter has no leader.
    NoLeader,
    /// During a migration, an agent does not know which registry is in charge.
    RequestsHeld,
    /// A server responds from a provisional catalog.
    ProvisionalCatalog,
    /// The mass-failure guard keeps failed nodes in service.
    MassFailure,
    /// Another datacenter responds at the address of a server.
    ForeignServer,
    /// A server is down.
    ServerFailed,
    /// The state of a server differs from that of the others.
    StateDiverged,
    /// The disk of a server completes no writes.
    DiskHung,
    /// The disk of a server is nearly full.
    DiskFull,
    /// The state approaches its quota, or has reached it.
    StateQuota,
    /// A server has lost its Raft log.
    ServerRecovering,
    /// A running server lags, or is not a voter yet.
    ServerUnhealthy,
    /// The datacenter has fewer servers than expected.
    ServersMissing,
    /// The servers are in several zones, but would have no quorum without one of them.
    ZoneHoldsQuorum,
    /// Enrolled hosts have not reached the servers, as after a restore at a new address.
    HostsMissing,
    /// Members have the gossip key, but are not enrolled.
    HostsNotEnrolled,
    /// The servers refuse hosts of which they have no record, as after the restore of an older backup.
    HostsRefused,
    /// A host and a copy of its disk have run at the same time.
    HostCloned,
    /// A server that has left or was removed can still fetch the key of the CA.
    ServerDeparted,
    /// The invitation of a group of hosts is used up or has expired, or soon will be.
    InvitationEnding,
    /// Agents cannot deliver their check results.
    AgentsStalled,
    /// Agents postpone their checks, because they lack file descriptors, memory, ports or processes.
    AgentsExhausted,
    /// Gossip would not notice the failure of some agents.
    AgentsUnmonitored,
    /// A server's fsync is slow.
    SlowDisk,
    /// A server's link to the leader is slow.
    SlowLink,
    /// A server's clock is wrong, or the servers disagree about the time.
    ClockSkew,
    /// Other datacenters are unreachable, or rejected.
    DatacenterUnreachable,
    /// A server reaches another datacenter only through the other servers, or unlike them not at all.
    WanBlocked,
    /// Two datacenters have the same name.
    NameConflict,
    /// `retry_join_wan` has joined no datacenter.
    WanJoinFailed,
    /// The primary has not added a secondary.
    DatacenterNotAdded,
    /// A sameness group names only unknown datacenters.
    DanglingGroup,
    /// The name of a datacenter that does not exist is written somewhere.
    DatacenterUnknown,
    /// Datacenters disagree about the primary.
    PrimaryDisagreement,
    /// The copy of another datacenter's services is outdated, incomplete or not saved.
    DatacenterCache,
    /// A datacenter is drained.
    DatacenterDrained,
    /// ACL replication fails, or has not succeeded yet.
    AclReplication,
    /// Keys that are copied from another datacenter no longer follow it.
    KvCopyFrozen,
    /// Keys that are copied from another datacenter follow it too slowly.
    KvCopyBehind,
    /// A server's certificate, or a CA that was imported from Consul, is near its end.
    CertificateExpiring,
    /// During a migration, the idle Consul is not kept current.
    ConsulOutdated,
    /// During a migration, writes have reached the idle Consul.
    WritesLost,
    /// A migration is finished, but hosts still depend on its rules and on Consul's files.
    CleanUpPending,
    /// An old key of the CA is still trusted.
    CaRotation,
    /// An expelled host's gossip key still works.
    GossipKeyRotation,
    /// A server's last attempt to save a backup failed.
    BackupFailed,
    /// A server's last backup is overdue, or has a CA that was replaced.
    BackupOutdated,
    /// A server keeps fewer backups than it should, because their disk has no room for more.
    BackupsPruned,
    /// An agent cannot save its record of callers, has found it damaged, or has reached its limit.
    CallerRecord,
    /// An agent's last request to `alerts.webhook` has failed.
    WebhookFailing,
    /// A server has no `alerts.webhook`, although another agent has one.
    WebhookMissing,
    /// The lease of a node is overdue.
    LeaseOverdue,
    /// ACLs keep an agent's node, services or checks out of the catalog.
    RegistrationBlocked,
    /// The token of an instance was deleted or has expired, so its host cannot update it.
    InstanceTokenGone,
    /// An agent ignores a part of its configuration.
    ConfigIgnored,
    /// An agent could not load its configuration, so it would not start again.
    ReloadFailed,
    /// An agent drops DNS answers to a client outside the trusted networks.
    DnsClientLimited,
    /// An agent refuses recursion to a client outside the trusted networks.
    RecursionRefused,
    /// Services have instances, but none that is healthy.
    ServicesDown,
    /// A traffic rule gives a share to a tag that has no healthy instance.
    TrafficShareUnserved,
    /// There are traffic rules, and agents of version 0.1, which ignore them.
    TrafficRulesIgnored,
    /// The catalog has check definitions that nobody runs.
    ChecksNotRun,
    /// The leader does not reach the targets of external checks, whose instances stay in service.
    ChecksUnanswered,
    /// Checks of services or nodes are critical.
    ChecksCritical,
    /// The agents or machines of some nodes are down.
    NodesUnreachable,
    /// A request for facts failed, so there may be further problems.
    QueryFailed,
    /// The token may not read some facts, so there may be further problems.
    QueryDenied,
    /// A kind that a later version has added. The other fields still apply.
    #[serde(other)]
    Unknown,
}

impl Problem {
    /// Creates a fault of the registry. Replaces control characters, because the texts quote other hosts.
    pub fn critical(kind: ProblemKind, subject: &str, what: &str, next: &str) -> Self {
        let [subject, what, next] = [subject, what, next].map(|text| text.replace(char::is_control, " "));
        Self { kind, severity: ProblemSeverity::Critical, subject, what, next }
    }

    /// Returns whether this is a fault of the registry.
    pub fn is_critical(&self) -> bool {
        self.severity == ProblemSeverity::Critical
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.what, self.next)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unknown_kind_keeps_its_text_and_an_unknown_severity_is_critical() {
        let later = json!({"Kind": "new", "Severity": "new", "Subject": "s1", "What": "It broke.", "Next": "Fix it."});
        let problem: Problem = serde_json::from_value(later).unwrap();
        assert_eq!(problem, Problem::critical(ProblemKind::Unknown, "s1", "It broke.", "Fix it."));
    }
}
