//! How a catalog is asked and changed by those who do not know where it is: on this server, on the servers of their
//! datacenter, or in another one. Whoever asks says on whose authority.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::acl::{DefaultPolicy, RefusalCount, TokenSecret};
use crate::agent_command::AgentCommand;
use crate::authority::Authority;
use crate::call_error::CallError;
use crate::command::CommandOutcome;
use crate::dns::DnsSubject;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::prepared_query::{PreparedQueryDefinition, QueryOrigin};
use crate::state::{State, Topic};
use crate::time::Timestamp;

/// The catalog of one datacenter.
///
/// A topic says what the caller needs: the state that comes answers questions about it, and may hold nothing else. It is
/// looked at under the same authority ([`State::view`]).
#[async_trait]
pub trait Catalog: Send + Sync + 'static {
    /// The newest state that is here already. Neither waits nor asks, and is cheap enough for each DNS question. `None`
    /// says nothing about what there is.
    fn at_hand(&self, topic: &Topic, authority: &Authority) -> Option<Arc<State>>;

    /// Whether what is at hand is kept up to date, as far as known: there is a leader, or the other side answers.
    fn is_current(&self, topic: &Topic, authority: &Authority) -> bool;

    /// A state as new as `consistency` asks for.
    async fn read(
        &self,
        topic: &Topic,
        consistency: ReadConsistency,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError>;

    /// The state once `topic` has an index above `after`, or whatever there is after `wait`. It may be stale.
    async fn wait_for_change(
        &self,
        topic: &Topic,
        after: Index,
        wait: Duration,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError>;

    /// Like [`Catalog::wait_for_change`], with default consistency: fails instead of returning a stale state.
    async fn wait_for_current(
        &self,
        topic: &Topic,
        after: Index,
        wait: Duration,
        authority: &Authority,
    ) -> Result<Arc<State>, CallError> {
        self.wait_for_change(topic, after, wait, authority).await?;
        self.read(topic, ReadConsistency::Default, authority).await
    }

    /// A state that knows which service has an instance at `address`; it may be stale. No topic covers less than the
    /// whole catalog for this, so a remote catalog overrides it.
    async fn read_address(&self, _address: IpAddr, authority: &Authority) -> Result<Arc<State>, CallError> {
        self.read(&Topic::Catalog, ReadConsistency::Stale, authority).await
    }

    /// Has a command written. An error tells whether that may still happen.
    async fn propose(&self, command: AgentCommand, authority: &Authority) -> Result<CommandOutcome, CallError>;

    /// Notes that a program on a host has asked so many times for a service, for people who want to know who does. Only
    /// servers tell that, so others forget it.
    fn note_requests(&self, _service: &FoldedName, _client: (IpAddr, &str), _count: u32, _now: Timestamp) {}
}

/// Tells what the bearer of a token may do.
#[async_trait]
pub trait Authorizer: Send + Sync + 'static {
    /// What holds where no rule does; `None` where there is no access control.
    fn default_policy(&self) -> Option<DefaultPolicy>;

    /// The authority of a bearer, if that is known here; neither waits nor asks. `None` says nothing about the token.
    /// Whoever shows no token has [`TokenSecret::ANONYMOUS`].
    fn at_hand(&self, secret: &TokenSecret) -> Option<Authority>;

    /// The same, asked of others when it is not known.
    async fn authorize(&self, secret: &TokenSecret) -> Result<Authority, AuthorizeError>;

    /// Returns once the token behind `authority` has other rights, has been deleted or has expired. Never returns for a
    /// caller without a token. Waits use it through [`reauthorize_after`](crate::reauthorize_after).
    async fn wait_for_change(&self, authority: &Authority);

    /// Whether there is any token, as far as known. Whoever shows one before the first was made is told so.
    fn has_tokens(&self) -> bool {
        true
    }

    /// What the bearers of tokens lacked lately, as far as it was decided here.
    fn refusals(&self) -> Vec<RefusalCount> {
        Vec::new()
    }

    /// What somebody may do now who was given an authority earlier. Their token may have been changed or removed since.
    async fn renew(&self, authority: &Authority) -> Result<Authority, AuthorizeError> {
        match authority {
            Authority::Token(token) => match self.at_hand(&token.secret) {
                Some(authority) => Ok(authority),
                None => self.authorize(&token.secret).await,
            },
            other => Ok(other.clone()),
        }
    }
}

/// Why nobody is authorized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorizeError {
    /// There is no such token, or not any more.
    #[error("ACL not found")]
    UnknownToken,
    /// Nobody who would know the token can be asked.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// A call that cannot be made, for nobody is authorized.
impl From<AuthorizeError> for CallError {
    fn from(error: AuthorizeError) -> Self {
        match error {
            AuthorizeError::UnknownToken => Self::Refused(error.to_string()),
            AuthorizeError::Call(error) => error,
        }
    }
}

/// For a datacenter without access control: everybody may do everything.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoAccessControl;

#[async_trait]
impl Authorizer for NoAccessControl {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        None
    }

    fn at_hand(&self, _: &TokenSecret) -> Option<Authority> {
        Some(Authority::Anonymous)
    }

    async fn authorize(&self, _: &TokenSecret) -> Result<Authority, AuthorizeError> {
        Ok(Authority::Anonymous)
    }

    async fn wait_for_change(&self, _: &Authority) {
        std::future::pending().await
    }
}

/// How new the state given to a reader must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReadConsistency {
    /// As new as the leader's, trusting its lease: linearizable as long as clocks differ in speed only a little.
    #[default]
    Default,
    /// As new as the leader's, which asks a majority whether it still leads: always linearizable.
    Consistent,
    /// Whatever the one who is asked has, as soon as it has anything; until then as `Default`.
    Stale,
}

/// What DNS asks beyond the catalog at hand: other datacenters, and what prepared queries find, which may be in yet
/// another one.
#[async_trait]
pub trait RemoteLookup: Send + Sync + 'static {
    /// The result of [`RemoteLookup::fetch`], if it is here already; neither waits nor asks.
    fn at_hand(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Option<FoundRecords>;

    /// What `datacenter` knows of `subject`. `origin` matters for prepared queries only. [`CallError::Refused`] when
    /// there is no such datacenter.
    async fn fetch(
        &self,
        datacenter: &DatacenterName,
        subject: &DnsSubject,
        origin: &QueryOrigin,
        authority: &Authority,
    ) -> Result<FoundRecords, CallError>;
}

/// Records of one datacenter.
#[derive(Debug, Clone)]
pub struct FoundRecords {
    /// The datacenter that they are of.
    pub datacenter: DatacenterName,
    /// The records.
    pub state: Arc<State>,
    /// On whose authority they are to be looked at: a prepared query may have a token of its own, and what comes from
    /// elsewhere was judged there.
    pub authority: Authority,
    /// The prepared query that found them, filled in; none when there is no such query, or another question was asked.
    pub query: Option<Arc<PreparedQueryDefinition>>,
}
