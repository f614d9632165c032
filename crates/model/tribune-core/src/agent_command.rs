//! The commands that an agent may propose for its own node. Servers accept no others from client agents, so an agent
//! cannot propose commands reserved for the leader or the API.
//!
//! The token, not the certificate, decides which node an agent may write to, so it can do no more to another node than
//! any caller of `/v1/catalog/register`. Each catalog change has the same wire format as the corresponding [`Command`].

use serde::{Deserialize, Serialize};

use crate::acl::HostChange;
use crate::command::{Command, Deregistration, DeregistrationTarget, Registration};
use crate::coordinate::NodeCoordinate;
use crate::ids::{CheckId, InstanceId, NodeName};

/// A catalog change for one node, proposed by its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentCommand {
    /// Registers the node, at most one of its instances and any number of its checks.
    Register(Box<Registration>),
    /// Deregisters an instance or check from the node.
    Deregister {
        /// The node.
        node: NodeName,
        /// The instance or check to remove.
        target: AgentDeregistrationTarget,
    },
    /// Writes the node's network coordinate.
    PutCoordinates([NodeCoordinate; 1]),
    /// Frees the name of an enrolled host. Needs the token of that host, or `operator:write`.
    Leave(NodeName),
}

/// The part of its node that an agent may deregister. It cannot remove the node itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentDeregistrationTarget {
    /// One instance with its checks.
    Instance(InstanceId),
    /// One check.
    Check(CheckId),
}

impl From<AgentCommand> for Command {
    fn from(command: AgentCommand) -> Self {
        match command {
            AgentCommand::Register(registration) => Self::Register(registration),
            AgentCommand::Deregister { node, target } => {
                let target = match target {
                    AgentDeregistrationTarget::Instance(id) => DeregistrationTarget::Instance(id),
                    AgentDeregistrationTarget::Check(id) => DeregistrationTarget::Check(id),
                };
                Self::Deregister(Deregistration { node, target })
            }
            AgentCommand::PutCoordinates(placed) => Self::PutCoordinates(placed.into()),
            AgentCommand::Leave(node) => HostChange::Leave(node).into(),
        }
    }
}
