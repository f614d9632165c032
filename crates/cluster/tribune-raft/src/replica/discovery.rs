//! The catalog that serves discovery: the log's, or the provisional one while there is one.
//!
//! Only this type returns provisional state. [`Replica`] always returns the log's, so code that does not ask for
//! discovery cannot base a key, a lock or a permission on it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use tribune_core::state::ProvisionalCatalog;
use tribune_core::takeover::TRIBUNE_IS_IDLE;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, Command, CommandOutcome, FoldedName, Index, ReadConsistency, State,
    SyncTarget, Topic,
};

use super::Replica;
use super::catalog::{is_known, may_degrade};
use super::propose::encoded_length;
use crate::cluster::LeaderStatus;
use crate::error::Error;
use crate::types::LogProposal;

/// A server's catalog for DNS and discovery reads. Stale reads return the provisional catalog if there is one; other
/// reads and proposals use the log. As a [`SyncTarget`], it is the provisional catalog alone.
#[derive(Debug, Clone)]
pub struct DiscoveryCatalog(Replica);

impl Replica {
    /// Returns the catalog that serves discovery.
    pub fn discovery(&self) -> DiscoveryCatalog {
        DiscoveryCatalog(self.clone())
    }
}

impl DiscoveryCatalog {
    /// Returns the state that stale discovery reads get now.
    pub fn state(&self) -> Arc<State> {
        self.0.provisional_state().unwrap_or_else(|| self.0.state())
    }

    /// Returns whether there is a leader, and how far [`DiscoveryCatalog::state`] may be behind its log.
    pub fn leader_status(&self) -> LeaderStatus {
        self.0.discovery_leader_status()
    }

    /// Returns a state that satisfies `consistency`.
    pub async fn read_state(&self, consistency: ReadConsistency) -> Result<Arc<State>, Error> {
        if consistency != ReadConsistency::Stale {
            return self.0.read(consistency).await;
        }
        self.0.pass_gate(&self.0.0.gate.discovery).await?;
        Ok(self.state())
    }
}

impl Catalog for DiscoveryCatalog {
    fn cached(&self, _: &Topic, authority: &Authority) -> Option<Arc<State>> {
        is_known(authority).ok()?;
        let is_open = self.0.0.gate.discovery.initialized() && !self.0.is_dismissed();
        is_open.then(|| self.state()).filter(|state| !state.takeover().is_idle)
    }

    fn is_current(&self, topic: &Topic, authority: &Authority) -> bool {
        self.0.is_current(topic, authority)
            && (self.0.provisional_state().is_none() || self.leader_status().is_current())
    }

    fn staleness(&self, _: &Topic, _: &Authority) -> Duration {
        let status = self.leader_status();
        if status.is_current() { Duration::ZERO } else { status.staleness() }
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        consistency: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            is_known(authority)?;
            refuse_if_idle(self.read_state(consistency).await?)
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
            let state = self.0.changed_in(|| self.state(), topic, after, Instant::now() + wait).await;
            // An agent's cache keeps following an idle copy, so that it is current at the next switch.
            if after == Index(0) { refuse_if_idle(state) } else { Ok(state) }
        })
    }

    fn wait_for_current<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { self.0.wait_for_current(topic, after, wait, authority).await })
    }

    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { Catalog::propose(&self.0, command, authority).await })
    }
}

fn refuse_if_idle(state: Arc<State>) -> Result<Arc<State>, CallError> {
    if state.takeover().is_idle { Err(CallError::Refused(TRIBUNE_IS_IDLE.to_owned())) } else { Ok(state) }
}

impl SyncTarget for DiscoveryCatalog {
    fn read_node<'a>(
        &'a self,
        _: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            is_known(authority)?;
            self.0.provisional_state().ok_or_else(no_provisional_error)
        })
    }

    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            if matches!(command, AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_)) {
                return Err(CallError::Refused("a provisional catalog accepts only services and checks".to_owned()));
            }
            let command = Arc::new(Command::from(command));
            encoded_length(&LogProposal::Command(command.clone(), None))?;
            let edit = self.0.edit_provisional(|catalog| apply_permitted(catalog, authority, &command)).await;
            edit?.ok_or_else(no_provisional_error)
        })
    }
}

/// Applies a command with the permissions that the log requires.
fn apply_permitted(
    catalog: &mut ProvisionalCatalog,
    authority: &Authority,
    command: &Command,
) -> Result<(CommandOutcome, Vec<Topic>), CallError> {
    match (catalog.state().permit(authority, command), command) {
        (Ok(()), _) => Ok(catalog.apply(command)),
        (Err(_), Command::Register(failing))
            if failing.has_only_failing_checks() && may_degrade(catalog.state(), authority, failing) =>
        {
            Ok(catalog.apply(command))
        }
        (Err(denied), _) => Err(Error::Denied(denied).into()),
    }
}

fn no_provisional_error() -> CallError {
    CallError::Refused("this server has no provisional catalog".to_owned())
}
