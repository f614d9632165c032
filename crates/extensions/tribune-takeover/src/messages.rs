//! The calls from agents to the leader, and between the leaders of enrolled datacenters.
//!
//! They carry no agent token, because Tribune has no ACLs before the first copy. The RPC port admits only the nodes of
//! this datacenter, and the coordinator checks the names that they use. The random ID of a job authorizes reading and
//! canceling it.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use tribune_api::takeover::{TakeoverAction, TakeoverBarrier, TakeoverJob, TakeoverPlan, TakeoverRisk, TakeoverSite};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::TakeoverState;
use tribune_core::{CheckId, DatacenterName, InstanceId, ServiceInstance};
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
            LeaderCall::Start { .. }
            | LeaderCall::CancelJob { .. }
            | LeaderCall::ToSite { .. }
            | LeaderCall::FromSite { .. } => NodeCall::TakeoverCommand,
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
    /// An operator's call for a datacenter of an enrolled federation, or for this one.
    ToSite {
        datacenter: Option<DatacenterName>,
        call: OperatorCall,
    },
    /// The call that a server has received from another datacenter, whose certificate it has checked.
    FromSite {
        datacenter: DatacenterName,
        call: SiteCall,
    },
}

/// A call from a server of another datacenter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SiteRequest(pub(crate) SiteCall);

impl SiteRequest {
    /// Returns whether it must not be repeated.
    pub(crate) fn starts_job(&self) -> bool {
        matches!(self.0, SiteCall::Operate { call: OperatorCall::Start { .. }, .. })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum SiteCall {
    /// Tells the primary where the WAN port of a secondary's server is.
    Announce { address: SocketAddr },
    Operate {
        call: OperatorCall,
        /// Whether the sender knows the operator to have a management token, which it may have withheld.
        is_authorized: bool,
    },
}

/// What an operator's command asks of a leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum OperatorCall {
    Describe,
    Start { action: TakeoverAction, accepted: Vec<TakeoverRisk>, token: TokenSecret, plan: TakeoverPlan },
    ReadJob { id: String },
    CancelJob { id: String },
    ReleaseJob { id: String, barrier: TakeoverBarrier },
}

impl OperatorCall {
    /// Addresses the call to the leader of `datacenter`, if possible in a form that the first release understands.
    pub(crate) fn into_leader_call(self, datacenter: Option<DatacenterName>) -> LeaderCall {
        match (datacenter, self) {
            (None, Self::Start { action, accepted, token, plan }) if plan == TakeoverPlan::default() => {
                LeaderCall::Start { action, accepted, token }
            }
            (None, Self::ReadJob { id }) => LeaderCall::ReadJob { id },
            (None, Self::CancelJob { id }) => LeaderCall::CancelJob { id },
            (datacenter, call) => LeaderCall::ToSite { datacenter, call },
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LeaderReply {
    Instruction(AgentInstruction),
    Job(TakeoverJob),
    Outdated(Vec<InstanceId>, Vec<CheckId>),
    /// The HTTP status and message for the operator.
    Refused(u16, String),
    NotLeader,
    Site(TakeoverSite),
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
