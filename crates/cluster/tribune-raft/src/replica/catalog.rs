//! Implements the `Catalog` trait for a replica, for callers that do not depend on where the catalog is stored.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::acl::{Access, Resource};
use tribune_core::check::is_maintenance_check;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, ChangeAuthor, Check, Command, CommandOutcome, Index, ReadConsistency,
    Registration, State, Topic,
};

use super::Replica;
use crate::error::Error;

/// Returns the entire state regardless of the topic. ACL filtering happens when the state is viewed.
impl Catalog for Replica {
    fn cached(&self, _: &Topic, authority: &Authority) -> Option<Arc<State>> {
        if is_known(authority).is_ok() { self.stale_state() } else { None }
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        self.0.gate.discovery.initialized() && self.leader_status().is_current()
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        consistency: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            is_known(authority)?;
            Ok(self.read(consistency).await?)
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            is_known(authority)?;
            Ok(self.changed(topic, after, Instant::now() + wait).await)
        })
    }

    fn wait_for_current<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            is_known(authority)?;
            let until = Instant::now() + wait;
            Ok(self.read_after_wait(ReadConsistency::Default, until, self.changed(topic, after, until)).await?)
        })
    }

    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            let with_checks = match &command {
                AgentCommand::Register(registration) if !registration.checks.is_empty() => Some(registration.clone()),
                _ => None,
            };
            let author = command_author(&command, authority);
            let outcome = self.propose_by(author, authority, command.into()).await;
            let Some(registration) = with_checks else { return Ok(outcome?) };
            // An agent that may not write a service may still report that it fails, so that it leaves DNS.
            if let Err(Error::Denied(_)) = &outcome
                && registration.has_only_failing_checks()
                && may_degrade(&self.state(), authority, &registration)
            {
                return Ok(self.propose(authority, Command::Degrade(registration)).await?);
            }
            // An agent sends the results of checks along with a changed service for as long as that is refused.
            if let Err(Error::OverQuota(_)) = &outcome
                && let Some(updates) = self.state().check_updates_of(&registration)
            {
                let updated = self.propose(authority, updates.into()).await;
                debug!(?updated, "wrote only the checks of a registration because the state has reached its quota");
            }
            Ok(outcome?)
        })
    }
}

/// Returns the author of a leave, or of an agent's registration of a service or of maintenance mode: its token. A check
/// result has no author, and the token of a removal is not that of the client that requested it.
fn command_author(command: &AgentCommand, authority: &Authority) -> Option<ChangeAuthor> {
    let Authority::Token(token) = authority else { return None };
    let is_requested = match command {
        AgentCommand::Register(registration) => {
            let is_maintenance = |check: &Check| is_maintenance_check(check.id.as_str());
            let only_maintenance = !registration.checks.is_empty() && registration.checks.iter().all(is_maintenance);
            registration.service.is_some() || only_maintenance
        }
        AgentCommand::Leave(_) => true,
        AgentCommand::Deregister { .. } | AgentCommand::PutCoordinates(_) => false,
    };
    if !is_requested {
        return None;
    }
    let accessor = token.accessor.clone()?;
    Some(ChangeAuthor { accessor: Some(accessor), ..ChangeAuthor::default() })
}

/// Returns whether an agent may write these checks without a token for their services: it needs write access to their
/// node, and every check must only get worse.
pub(super) fn may_degrade(state: &State, agent: &Authority, failing: &Registration) -> bool {
    state.view(&Authority::Unrestricted).node(failing.node.name.as_str()).is_some_and(|node| {
        failing.checks.iter().all(|check| node.is_degraded_by(check))
            && agent.allows(Resource::Node, node.name().as_str(), Access::Write)
    })
}

/// Rejects an unresolved token, because a caller that receives the entire state needs its permissions to filter it.
pub(super) fn is_known(authority: &Authority) -> Result<(), CallError> {
    match authority {
        Authority::Bearer(_) => Err(CallError::Refused("the caller's token was not resolved".to_owned())),
        Authority::Unrestricted | Authority::Anonymous | Authority::Token(_) => Ok(()),
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        match error {
            // Another server may succeed. Clients match on this text.
            Error::NoLeader(_) | Error::Lags(_) | Error::Deposed(_) | Error::Stopped(_) => {
                Self::NotSent("No cluster leader".to_owned())
            }
            Error::Unknown(reason) => Self::Unknown(reason),
            Error::Denied(_) | Error::TokenDeleted => Self::Denied(error.to_string()),
            Error::Busy
            | Error::TooLong(_)
            | Error::NotUnderstood { .. }
            | Error::DiskFull { .. }
            | Error::OverQuota(_) => Self::Refused(error.to_string()),
        }
    }
}
