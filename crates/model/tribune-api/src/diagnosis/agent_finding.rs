//! What only one agent can notice, and how a server tells the rest of its datacenter.
//!
//! An agent lists its findings in `/v1/agent/self`. A server also announces them in a gossip tag, so that every host
//! has them without a call or a leader. A client agent does not, because a fault of the whole fleet would make every
//! host send a message to all others.
//!
//! Gossip is self-declared, and whoever may list the members can read it. A finding therefore has only names and
//! addresses, and the reader chooses the words and the remedy (`rules/findings.rs`).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tribune_core::check::UncheckedReason;

use super::{Problem, ProblemKind};
use crate::kv_replication::{KvCopyBody, KvFreezeReason};

/// Maximum size of the tag, which every host stores. It is a quarter of what gossip allows for all tags of a member.
const TAG_BYTES_MAX: usize = 1024;

/// Maximum length of a host's name, which is that of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// Something that an agent has noticed, and that the others cannot see for themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "Kind", rename_all = "kebab-case", rename_all_fields = "PascalCase")]
pub enum AgentFinding {
    /// It has dropped DNS answers to a client outside the trusted networks.
    DnsClientLimited {
        /// The address of the client.
        client: IpAddr,
    },
    /// It has refused recursion to such a client.
    RecursionRefused {
        /// The address of the client.
        client: IpAddr,
    },
    /// It has refused a host of which the datacenter has no record.
    HostRefused {
        /// The name that the host claims.
        node: String,
        /// The address from which it has called.
        address: IpAddr,
    },
    /// It has seen an enrolled host and a copy of it at the same time. Nothing tells which is which.
    HostCloned {
        /// The name of both.
        node: String,
        /// The address of the one that had the name when they first met.
        first: IpAddr,
        /// The address of the other.
        second: IpAddr,
        /// Whether both are running. Otherwise the first has stopped, and the second has taken the name.
        are_both_running: bool,
    },
    /// It has no route to another datacenter.
    DatacenterUnreachable {
        /// The name of that datacenter.
        datacenter: String,
    },
    /// As the leader, it does not keep the status of some check definitions in the catalog current.
    ChecksNotRun {
        /// Why not.
        reason: UncheckedReason,
        /// The number of checks.
        count: usize,
        /// The node of the first, or empty if its name is not plain.
        node: String,
    },
    /// As the leader, it runs external checks. This is no problem.
    ExternalChecksRun {
        /// The number of checks.
        count: usize,
    },
    /// As the leader, it cannot update keys that its datacenter copies. Their prefixes are not for every member to read.
    KvCopyFrozen {
        /// The datacenter that writes them.
        source: String,
        /// Why not.
        reason: KvFreezeReason,
    },
    /// As the leader, it gets the changes of keys that its datacenter copies too slowly.
    KvCopyBehind {
        /// The datacenter that writes them.
        source: String,
    },
    /// It cannot save its record of callers.
    CallersNotSaved,
    /// It has recently started with a damaged record of callers.
    CallersDamaged,
    /// A limit has recently kept a caller out of its record.
    CallersDropped,
    /// It has a problem whose details are only for its own callers.
    LocalProblem {
        /// The kind of that problem.
        problem: ProblemKind,
    },
    /// A finding that a later version has added.
    #[serde(other)]
    Unknown,
}

impl AgentFinding {
    /// The gossip tag of a server that has findings. The value is their list in JSON.
    pub const TAG: &'static str = "findings";

    /// Creates the finding for checks that are not run. Whoever registers a node chooses its name, which must not be able
    /// to hide the finding.
    pub fn checks_not_run(reason: UncheckedReason, count: usize, node: &str) -> Self {
        let node = if is_plain_name(node) { node.to_owned() } else { String::new() };
        Self::ChecksNotRun { reason, count, node }
    }

    /// Returns the finding for a copy of another datacenter's keys, if it is frozen or behind.
    pub fn of_kv_copy(copy: &KvCopyBody) -> Option<Self> {
        if copy.is_behind {
            return Some(Self::KvCopyBehind { source: copy.from.clone() });
        }
        Some(Self::KvCopyFrozen { source: copy.from.clone(), reason: copy.failure.clone()? })
    }

    /// Returns the value of the tag for a server with these findings and this diagnosis of itself. What does not fit is
    /// omitted, beginning with the last of `findings`.
    pub fn to_tag(findings: &[Self], problems: &[Problem]) -> Option<String> {
        let mut announced = Vec::new();
        let mut tag = None;
        for finding in problems.iter().filter_map(Self::of_problem).chain(findings.iter().cloned()) {
            if announced.contains(&finding) {
                continue;
            }
            announced.push(finding);
            let text = serde_json::to_string(&announced).ok()?;
            if text.len() > TAG_BYTES_MAX {
                announced.pop();
            } else {
                tag = Some(text);
            }
        }
        tag
    }

    pub(super) fn from_tag(tag: &str) -> Vec<Self> {
        serde_json::from_str(tag).unwrap_or_else(|_| vec![Self::Unknown])
    }

    /// Returns whether the name in this finding, if it has one, could be that of an enrolled host. Any other may be a
    /// command that an attacker wants to appear in a remedy.
    pub fn has_plain_name(&self) -> bool {
        match self {
            Self::HostRefused { node, .. } | Self::HostCloned { node, .. } | Self::ChecksNotRun { node, .. } => {
                is_plain_name(node)
            }
            _ => true,
        }
    }

    fn of_problem(problem: &Problem) -> Option<Self> {
        if problem.kind == ProblemKind::DatacenterUnreachable {
            return Some(Self::DatacenterUnreachable { datacenter: problem.subject.clone() });
        }
        summarize_local_problem(problem.kind).map(|_| Self::LocalProblem { problem: problem.kind })
    }
}

pub(super) fn is_plain_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// Says what a server with a problem of this kind does. Returns `None` if other hosts find such problems by themselves.
pub(super) fn summarize_local_problem(kind: ProblemKind) -> Option<&'static str> {
    match kind {
        ProblemKind::NameConflict => Some("has seen two datacenters with the same name"),
        ProblemKind::WanJoinFailed => Some("cannot join another datacenter"),
        ProblemKind::DatacenterCache => Some("has a problem with the cached services of another datacenter"),
        ProblemKind::BackupFailed => Some("has failed to save a backup"),
        ProblemKind::BackupOutdated => Some("has no current backup"),
        ProblemKind::BackupsPruned => Some("has too little disk space for its backups"),
        ProblemKind::WebhookFailing => Some("has failed to post to alerts.webhook"),
        ProblemKind::WebhookMissing => Some("has no alerts.webhook, so no alert is posted while it leads"),
        ProblemKind::RegistrationBlocked => Some("cannot register its node, or some of its services or checks"),
        ProblemKind::ConfigIgnored => Some("ignores a part of its configuration"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_is_bounded_and_has_no_text_of_a_problem() {
        let refused =
            |number| AgentFinding::HostRefused { node: format!("web{number}"), address: [10, 0, 0, 1].into() };
        let findings: Vec<AgentFinding> = (0..100).map(refused).collect();
        let kinds = [ProblemKind::NoLeader, ProblemKind::ConfigIgnored, ProblemKind::ConfigIgnored];
        let problems = kinds.map(|kind| Problem::critical(kind, "s1", "secret", "secret"));

        let tag = AgentFinding::to_tag(&findings, &problems).unwrap();
        assert!(tag.len() <= TAG_BYTES_MAX && !tag.contains("secret"), "{tag}");
        let local = AgentFinding::LocalProblem { problem: ProblemKind::ConfigIgnored };
        assert_eq!(AgentFinding::from_tag(&tag)[..2], [local, refused(0)]);
        assert_eq!(AgentFinding::to_tag(&[], &problems[..1]), None);
    }

    #[test]
    fn a_finding_of_a_later_version_hides_no_other() {
        let tag = r#"[{"Kind": "new", "Field": 1}, {"Kind": "recursion-refused", "Client": "192.0.2.1"}]"#;
        let known = AgentFinding::RecursionRefused { client: [192, 0, 2, 1].into() };
        assert_eq!(AgentFinding::from_tag(tag), [AgentFinding::Unknown, known]);
    }
}
