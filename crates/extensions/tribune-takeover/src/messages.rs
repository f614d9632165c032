//! The calls from agents to the leader.
//!
//! They carry no agent token, because Tribune has no ACLs before the first copy. The RPC port admits only the nodes of
//! this datacenter, and the coordinator checks the names that they use. The random ID of a job authorizes reading and
//! canceling it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tribune_api::takeover::{TakeoverAction, TakeoverJob, TakeoverRisk};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::TakeoverState;
use tribune_core::{CheckId, InstanceId, ServiceInstance};
use tribune_rpc::NodeCall;

use crate::registrations::NodeRegistrations;

/// A call to the leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TakeoverRequest(pub(crate) LeaderCall);

impl TakeoverRequest {
    /// Returns the call that carries this request.
    pub fn node_call(&self) -> NodeCall {
        match self.0 {
            LeaderCall::Start { .. } | LeaderCall::CancelJob { .. } => NodeCall::TakeoverCommand,
            LeaderCall::Poll { .. } | LeaderCall::ReadJob { .. } | LeaderCall::FindOutdated { .. } => {
                NodeCall::Takeover
            }
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum LeaderCall {
    /// Reports on the last instruction, and waits for another.
    Poll {
        node: String,
        followed: Option<AgentInstruction>,
        report: Option<AgentReport>,
    },
    Start {
        action: TakeoverAction,
        accepted: Vec<TakeoverRisk>,
        token: TokenSecret,
    },
    CancelJob {
        id: String,
    },
    ReadJob {
        id: String,
    },
    /// Asks which of these registrations of a node the catalog lacks, or has in another form.
    FindOutdated {
        node: String,
        instances: Vec<ServiceInstance>,
        checks: Vec<CheckId>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LeaderReply {
    Instruction(AgentInstruction),
    Job(TakeoverJob),
    Outdated(Vec<InstanceId>, Vec<CheckId>),
    /// The HTTP status and message for the operator.
    Refused(u16, String),
    NotLeader,
}

/// What the leader wants of all agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentInstruction {
    /// A state that a quorum has confirmed since the poll arrived.
    pub(crate) state: TakeoverState,
    /// The random ID of a survey, for which agents copy their registrations and report without holding requests.
    pub(crate) survey: Option<u64>,
}

/// A risk on one agent, and its description.
pub(crate) type AgentWarning = (TakeoverRisk, String);

/// An agent's response to a survey or a pause.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AgentReport {
    /// Why the agent cannot switch.
    pub(crate) error: Option<String>,
    /// What would not work after a switch.
    pub(crate) warnings: Vec<AgentWarning>,
    /// Whether Tribune knows the agent's DNS token.
    pub(crate) serves_dns: bool,
    pub(crate) node_id: String,
    /// What the agent would keep in the catalog.
    pub(crate) registrations: NodeRegistrations,
}

/// A member of Tribune's gossip pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeoverMember {
    /// The node name.
    pub name: String,
    /// The address that it advertises.
    pub address: IpAddr,
    /// Whether it is a server.
    pub is_server: bool,
    /// Whether it responds.
    pub is_alive: bool,
    /// Whether it has a `takeover` block with a Consul agent.
    pub is_proxy: bool,
    /// Whether it has announced that clients on its host reach Consul directly.
    pub is_bypassed: bool,
}
