//! A replica as the catalog of its datacenter, for those who do not know where that is.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;
use tribune_core::acl::{Access, Resource};
use tribune_core::state::TokenReference;
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, Command, CommandOutcome, FeatureLevel, FoldedName, Index,
    ReadConsistency, Registration, State, Timestamp, Topic,
};

use super::Replica;
use super::propose::revoked_error;
use crate::error::Error;

/// It holds the whole state, whatever the topic. Who may see what of it is decided where it is looked at.
#[async_trait]
impl Catalog for Replica {
    fn at_hand(&self, _: &Topic, authority: &Authority) -> Option<Arc<State>> {
        self.stale_state().filter(|_| is_known(authority).is_ok())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        self.stale_state().is_some() && self.leader_status().known_leader
    }

    async fn read(
        &self,
        _: &Topic,
        consistency: ReadConsistency,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError> {
        is_known(authority)?;
        Ok(self.read(consistency).await?)
    }

    async fn wait_for_change(
        &self,
        topic: &Topic,
        after: Index,
        wait: Duration,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError> {
        is_known(authority)?;
        Ok(self.changed(topic, after, Instant::now() + wait).await)
    }

    async fn wait_for_current(
        &self,
        topic: &Topic,
        after: Index,
        wait: Duration,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError> {
        is_known(authority)?;
        let until = Instant::now() + wait;
        Ok(self.read_after_wait(ReadConsistency::Default, until, self.changed(topic, after, until)).await?)
    }

    async fn propose(&self, command: AgentCommand, authority: &Authority) -> Result<CommandOutcome, CallError> {
        let failing = match &command {
            AgentCommand::Register(registration) if registration.has_only_failing_checks() => {
                Some(registration.clone())
            }
            _ => None,
        };
        match (self.propose(authority, command.into()).await, failing) {
            (Err(Error::Denied(_)), Some(failing)) if may_degrade(&self.state(), authority, &failing) => {
                Ok(self.degrade(authority, failing).await?)
            }
            (outcome, _) => Ok(outcome?),
        }
    }

    fn note_requests(&self, service: &FoldedName, client: (IpAddr, &str), count: u32, now: Timestamp) {
        if let Some(asked) = self.asked_service(service, now) {
            asked.note_requests(client, count, now);
        }
    }
}

impl Replica {
    /// Proposes a degradation. While some servers are too old for that command, an ordinary registration takes its place,
    /// which is not checked again when it is applied.
    async fn degrade(&self, agent: &Authority, failing: Box<Registration>) -> Result<CommandOutcome, Error> {
        let degradation = Command::Degrade(failing.clone());
        match self.propose(agent, degradation.clone()).await {
            // A leader that cannot decode the command is reported as no leader.
            Err(Error::NotUnderstood { .. } | Error::NoLeader(_))
                if self.state().feature_level() < FeatureLevel::DEGRADATIONS
                    && may_degrade(&self.state(), agent, &failing) =>
            {
                if let Some(caller) = TokenReference::of(agent) {
                    self.state().permit_again(&caller, &degradation).map_err(revoked_error)?;
                }
                self.propose(&Authority::Unrestricted, Command::Register(failing)).await
            }
            outcome => outcome,
        }
    }
}

/// Whether an agent may write these checks without a token for their services: it may write their node, and they only get
/// worse.
fn may_degrade(state: &State, agent: &Authority, failing: &Registration) -> bool {
    state.view(&Authority::Unrestricted).node(failing.node.name.as_str()).is_some_and(|node| {
        failing.checks.iter().all(|check| node.is_degraded_by(check))
            && agent.allows(Resource::Node, node.name().as_str(), Access::Write)
    })
}

/// Whoever has the whole state must know what the caller may see of it.
fn is_known(authority: &Authority) -> Result<(), CallError> {
    match authority {
        Authority::Bearer(_) => Err(CallError::Refused("the caller's token was not looked up".to_owned())),
        Authority::Unrestricted | Authority::Anonymous | Authority::Token(_) => Ok(()),
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        match error {
            // Another server may have a leader, or have caught up with it. The words are those that clients look for.
            Error::NoLeader(_) | Error::Lags(_) => Self::NotSent("No cluster leader".to_owned()),
            Error::Unknown(reason) => Self::Unknown(reason),
            other => Self::Refused(other.to_string()),
        }
    }
}
