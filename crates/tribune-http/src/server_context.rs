//! What the handlers of a server share: its datacenter, and its way to the other servers. Writes go through here, with
//! the caller's authority.

use std::sync::Arc;

use tribune_api::{ApiError, Layout, json};
use tribune_core::acl::ANONYMOUS_TOKEN;
use tribune_core::{Authority, Command, CommandOutcome, FeatureLevel, State};

use crate::error::Error;
use crate::extract::Authorized;
use crate::read::blocking::DatacenterContext;
use crate::response::JsonBody;
use crate::routes::operator::ServerOperations;

/// The state of all routes that concern the datacenter.
pub(crate) struct ServerContext {
    pub(crate) dc: Arc<DatacenterContext>,
    pub(crate) server: Arc<dyn ServerOperations>,
}

impl Authorized<ServerContext> {
    /// Whether the caller may see secrets that are valid in other datacenters too. In a secondary datacenter only a global
    /// token may: a local one would otherwise open all the others. A token that is no longer found may not.
    pub(crate) fn may_see_shared_secrets(&self) -> bool {
        let config = &self.dc.config;
        match &self.authority {
            Authority::Token(token) if config.name != config.primary_datacenter => {
                let accessor = token.accessor.clone().unwrap_or(ANONYMOUS_TOKEN);
                self.dc.replica.state().acl().token(&accessor).is_some_and(|token| !token.is_local)
            }
            _ => true,
        }
    }

    /// Proposes a command and waits until it is applied or refused.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandOutcome, Error> {
        Ok(self.dc.replica.propose(&self.authority, command).await?)
    }

    /// Returns the state from which to render a write that is committed. This cannot fail, because a client agent would send
    /// the write again after an error that says there is no leader.
    pub(crate) async fn state_after_write(&self) -> Arc<State> {
        self.dc.replica.confirmed_state().await.unwrap_or_else(|_| self.dc.replica.state())
    }

    /// Proposes a command, and returns an error if it is refused.
    pub(crate) async fn apply(&self, command: Command) -> Result<(), Error> {
        match self.propose(command).await? {
            CommandOutcome::Applied | CommandOutcome::Unchanged | CommandOutcome::Transacted { .. } => Ok(()),
            CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
        }
    }

    /// The same, with the response `true`.
    pub(crate) async fn apply_and_confirm(&self, command: Command, layout: Layout) -> Result<JsonBody, Error> {
        self.apply(command).await?;
        Ok(json::to_vec(&true, layout)?.into())
    }

    /// Has the datacenter follow the newer rule for nodes that register with another id, if a registration depends on
    /// it and all servers know it. Otherwise the registration is refused by the older one.
    pub(crate) async fn allow_new_node_id(&self, command: &Command) {
        let Command::Register(registration) = command else { return };
        let state = self.dc.replica.state();
        if state.feature_level() < FeatureLevel::MESH_ROLES && state.validate_node_name(registration).is_err() {
            // Whether that was done shows when the registration is proposed.
            let raise = Command::RaiseFeatureLevel(FeatureLevel::MESH_ROLES);
            let _ = self.dc.replica.propose(&Authority::Unrestricted, raise).await;
        }
    }
}
