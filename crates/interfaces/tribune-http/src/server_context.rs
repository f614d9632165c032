//! State shared by a server's handlers: its datacenter and its access to other servers. All writes go through here with
//! the caller's authority.

use std::sync::Arc;

use tribune_api::{ApiError, Layout, WriterAddress, json};
use tribune_core::acl::ANONYMOUS_TOKEN;
use tribune_core::{Authority, ChangeAuthor, Command, CommandOutcome, DatacenterName, State, nacos_flags};

use crate::error::Error;
use crate::extract::Authorized;
use crate::key_queues::LockQueues;
use crate::read::blocking::DatacenterContext;
use crate::response::JsonBody;
use crate::server_operations::ServerOperations;

/// The state of all datacenter routes.
pub(crate) struct ServerContext {
    pub(crate) dc: Arc<DatacenterContext>,
    pub(crate) server: Arc<dyn ServerOperations>,
    pub(crate) lock_queues: LockQueues,
}

impl ServerContext {
    /// Returns the primary datacenter: the promoted one, or else the configured one.
    pub(crate) fn primary_datacenter(&self) -> DatacenterName {
        self.dc.replica.state().federation().primary(&self.dc.config.primary_datacenter).clone()
    }

    /// Returns whether this is the primary datacenter.
    pub(crate) fn is_primary(&self) -> bool {
        self.primary_datacenter() == self.dc.config.name
    }

    /// Returns whether admissions are written here: in the primary, or while the primary still runs Consul, which has
    /// none. A migrated secondary then keeps its own until replication replaces them.
    pub(crate) fn keeps_admissions(&self) -> bool {
        // The primary stays listed after its own switch. What is copied from Consul, even after an undo, has no index.
        let is_from_link = self.dc.replica.state().federation().acl_version().is_some_and(|it| it.index.0 > 0);
        self.is_primary() || (!is_from_link && self.server.consul_datacenters().contains(&self.primary_datacenter()))
    }
}

impl Authorized<ServerContext> {
    /// Returns whether the caller may see secrets that are also valid in other datacenters. In a secondary datacenter
    /// this requires a global token, because a local token would otherwise gain access to all the others. A token that
    /// no longer exists does not qualify.
    pub(crate) fn may_see_shared_secrets(&self) -> bool {
        match &self.authority {
            Authority::Token(token) if !self.is_primary() => {
                let accessor = token.accessor.clone().unwrap_or(ANONYMOUS_TOKEN);
                self.dc.replica.state().acl().token(&accessor).is_some_and(|token| !token.is_local)
            }
            _ => true,
        }
    }

    /// Proposes a command and waits until it is applied or rejected.
    pub(crate) async fn propose(&self, mut command: Command) -> Result<CommandOutcome, Error> {
        let configurations = nacos_flags::writes_without_flags(&mut command);
        if !configurations.is_empty() {
            let state = self.dc.replica.confirmed_state().await?;
            for put in configurations {
                nacos_flags::inherit_flags(put, &state);
            }
        }
        Ok(self.dc.replica.propose_by(Some(self.author()), &self.authority, command).await?)
    }

    /// Proposes a command that the handler has authorized by other means than the caller's permissions.
    pub(crate) async fn propose_unrestricted(&self, command: Command) -> Result<CommandOutcome, Error> {
        Ok(self.dc.replica.propose_by(Some(self.author()), &Authority::Unrestricted, command).await?)
    }

    /// Returns the caller as the history names it.
    pub(crate) fn author(&self) -> ChangeAuthor {
        let author = ChangeAuthor {
            accessor: if let Authority::Token(token) = &self.authority { token.accessor.clone() } else { None },
            agent: Some((self.origin.node.clone(), self.origin.datacenter.clone())),
            ..ChangeAuthor::default()
        };
        match self.origin.writer {
            None => author,
            Some(WriterAddress::Observed(address)) => ChangeAuthor { address: Some(address), ..author },
            Some(WriterAddress::Reported { peer, client }) => {
                ChangeAuthor { address: peer, is_reported: true, reported_address: client, ..author }
            }
        }
    }

    /// Returns the state from which to render a committed write. Never fails, because a client agent would retry the
    /// write after a no-leader error.
    pub(crate) async fn state_after_write(&self) -> Arc<State> {
        self.dc.replica.confirmed_state().await.unwrap_or_else(|_| self.dc.replica.state())
    }

    /// Proposes a command, and returns an error if it is rejected.
    pub(crate) async fn apply(&self, command: Command) -> Result<(), Error> {
        match self.propose(command).await? {
            CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => Ok(()),
            CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
        }
    }

    /// Applies a command and responds with `true`.
    pub(crate) async fn apply_and_confirm(&self, command: Command, layout: Layout) -> Result<JsonBody, Error> {
        self.apply(command).await?;
        Ok(json::to_vec(&true, layout)?.into())
    }
}
