//! Tribune's own servers and agents while Consul is in charge. Only root on an enrolled host can read them.

use serde::Serialize;

use super::responses::is_alive;
use super::{Problem, ProblemKind, list_names};
use crate::agent::MemberBody;
use crate::operator::AutopilotState;

/// The value of [`MemberBody::status`] for a member that has failed.
const MEMBER_FAILED: u8 = 4;

/// The cluster that waits for the switch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IdleTribuneStatus {
    /// Why the leader has not reported its servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_error: Option<String>,
    /// The names of the servers that vote.
    pub voters: Vec<String>,
    /// The names of the other servers.
    pub non_voters: Vec<String>,
    /// Number of live agents, including the servers.
    pub live_agents: usize,
    /// The names of the agents that have failed.
    pub failed_agents: Vec<String>,
}

impl IdleTribuneStatus {
    /// Combines the members of the gossip pool with the leader's report, or the reason why there is none.
    pub fn of(members: &[MemberBody], autopilot: Result<AutopilotState, String>) -> Self {
        let failed = members.iter().filter(|member| member.status == MEMBER_FAILED);
        let mut status = Self {
            live_agents: members.iter().filter(|member| is_alive(member)).count(),
            failed_agents: failed.map(|member| member.name.clone()).collect(),
            ..Self::default()
        };
        match autopilot {
            Err(reason) => status.leader_error = Some(reason),
            Ok(report) if report.servers.is_empty() => {
                status.leader_error = Some("the new leader has not checked them yet".to_owned());
            }
            Ok(report) => {
                for server in report.servers.into_values() {
                    let names = if server.status.is_voter() { &mut status.voters } else { &mut status.non_voters };
                    names.push(server.name);
                }
            }
        }
        for names in [&mut status.voters, &mut status.non_voters, &mut status.failed_agents] {
            names.sort();
        }
        status
    }

    /// Returns what stands against a switch.
    pub(super) fn problems(&self, subject: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(reason) = &self.leader_error {
            let what = format!("Consul is in charge, but no leader of Tribune's servers responds ({reason}).");
            let next = "No host can join, and no switch can start: restore the quorum of Tribune's servers.";
            problems.push(Problem::critical(ProblemKind::NoLeader, subject, &what, next));
        }
        if !self.failed_agents.is_empty() {
            let names = list_names(self.failed_agents.clone());
            let what = format!("Consul is in charge, but Tribune's agent has failed on {names}.");
            let next = "Start it. If such a host is gone for good, run `sudo tribune expel NAME` on a server.";
            problems.push(Problem::critical(ProblemKind::HostsMissing, subject, &what, next));
        }
        problems
    }
}
