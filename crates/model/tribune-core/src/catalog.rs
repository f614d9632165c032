//! Traits for reading and writing a catalog regardless of its location: this server, the local datacenter's servers, or
//! a remote datacenter. Every call carries the caller's authority.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::acl::{AclId, DefaultPolicy, RefusalCount, TokenSecret};
use crate::agent_command::AgentCommand;
use crate::authority::Authority;
use crate::call_error::CallError;
use crate::command::CommandOutcome;
use crate::ids::{DatacenterName, FoldedName, Index};
use crate::prepared_query::PreparedQueryDefinition;
use crate::state::{AccessScope, State, Topic};
use crate::time::Timestamp;

/// The catalog of one datacenter.
///
/// A topic selects the data that the caller needs: the returned state covers that topic and may contain nothing else.
/// Read it under the same authority ([`State::view`]).
pub trait Catalog: Send + Sync + 'static {
    /// Returns the cached state without blocking, or `None` if it is not cached. Cheap enough to call for every DNS
    /// query.
    fn cached(&self, topic: &Topic, authority: &Authority) -> Option<Arc<State>>;

    /// Returns whether the cached state is believed to be up to date: it keeps up with a leader, or the remote side is
    /// responding.
    fn is_current(&self, topic: &Topic, authority: &Authority) -> bool;

    /// Returns how far the cached state may be behind the leader's. Zero while it keeps up.
    fn staleness(&self, topic: &Topic, authority: &Authority) -> Duration {
        if self.is_current(topic, authority) { Duration::ZERO } else { Duration::MAX }
    }

    /// Returns a state that satisfies `consistency`.
    fn read<'a>(
        &'a self,
        topic: &'a Topic,
        consistency: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>>;

    /// Returns the state once the index of `topic` exceeds `after`, or after `wait` has elapsed. The state may be
    /// stale.
    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>>;

    /// Like [`Catalog::wait_for_change`], with default consistency: fails instead of returning a stale state.
    fn wait_for_current<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            self.wait_for_change(topic, after, wait, authority).await?;
            self.read(topic, ReadConsistency::Default, authority).await
        })
    }

    /// Returns a possibly stale state that maps `address` to its service instance. The only topic that covers this is
    /// the whole catalog, so remote catalogs override this method.
    fn read_address<'a>(
        &'a self,
        _address: IpAddr,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { self.read(&Topic::Catalog, ReadConsistency::Stale, authority).await })
    }

    /// Proposes a command. The error indicates whether the command may still be applied.
    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>>;
}

/// A catalog as an agent syncs its node with it: the log's, or the provisional catalog of one server.
pub trait SyncTarget: Send + Sync {
    /// Returns the catalog's current state, which covers at least this node.
    fn read_node<'a>(
        &'a self,
        node: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>>;

    /// Applies a command. The error indicates whether the command may still be applied.
    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>>;
}

impl SyncTarget for Arc<dyn Catalog> {
    fn read_node<'a>(
        &'a self,
        node: &'a FoldedName,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { self.read(&Topic::Node(node.clone()), ReadConsistency::Default, authority).await })
    }

    fn write<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { self.propose(command, authority).await })
    }
}

/// Resolves tokens to their permissions.
pub trait Authorizer: Send + Sync + 'static {
    /// Returns the policy that applies when no rule matches, or `None` if ACLs are disabled.
    fn default_policy(&self) -> Option<DefaultPolicy>;

    /// Returns the cached authority of a token without blocking, or `None` if it is not cached. Callers without a token
    /// use [`TokenSecret::ANONYMOUS`].
    fn cached(&self, secret: &TokenSecret) -> Option<Authority>;

    /// Like [`Authorizer::cached`], but may be outdated. It decides whose share of a limit a caller uses, and never
    /// what the caller may do.
    fn last_known(&self, secret: &TokenSecret) -> Option<Authority> {
        self.cached(secret)
    }

    /// Returns the authority of a token, resolving it remotely on a cache miss.
    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>>;

    /// Returns once the token behind `authority` has other rights, has been deleted or has expired. Never returns for a
    /// caller without a token. Waits use it through [`reauthorize_after`](crate::reauthorize_after).
    fn wait_for_change<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, ()>;

    /// Returns the result of [`State::authorize`] for the scope of another datacenter, cached if possible.
    fn resolve_remote(
        &self,
        state: &State,
        secret: &TokenSecret,
        scope: &AccessScope,
        now: Timestamp,
    ) -> Option<Authority> {
        state.authorize(secret, scope, now).map(|token| Authority::Token(Arc::new(token)))
    }

    /// Returns whether any token is known to exist. A token presented before bootstrap gets a distinct error.
    fn has_tokens(&self) -> bool {
        true
    }

    /// Returns the recent permission denials decided on this node.
    fn refusals(&self) -> Vec<RefusalCount> {
        Vec::new()
    }

    /// Returns the tokens that were used on this server since the last call, with the start of the hour of that use. A
    /// token in steady use is returned at least once per hour, provided that this is called every few seconds.
    fn take_uses(&self) -> Vec<(AclId, Timestamp)> {
        Vec::new()
    }

    /// Re-resolves an earlier authority, because its token may have been changed or deleted since.
    fn renew<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            match authority {
                Authority::Token(token) if !authority.is_delegated() => match self.cached(&token.secret) {
                    Some(authority) => Ok(authority),
                    None => self.authorize(&token.secret).await,
                },
                other => Ok(other.clone()),
            }
        })
    }
}

/// An error from resolving a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorizeError {
    /// The token does not exist or no longer exists.
    #[error("ACL not found")]
    UnknownToken,
    /// No server that can resolve the token is reachable.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Converts an authorization failure into a failed call.
impl From<AuthorizeError> for CallError {
    fn from(error: AuthorizeError) -> Self {
        match error {
            AuthorizeError::UnknownToken => Self::Denied(error.to_string()),
            AuthorizeError::Call(error) => error,
        }
    }
}

/// An authorizer that allows everything, used when ACLs are disabled.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoAccessControl;

impl Authorizer for NoAccessControl {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        None
    }

    fn cached(&self, _: &TokenSecret) -> Option<Authority> {
        Some(Authority::Anonymous)
    }

    fn authorize<'a>(&'a self, _: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move { Ok(Authority::Anonymous) })
    }

    fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move { std::future::pending().await })
    }
}

/// The consistency mode of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReadConsistency {
    /// Relies on the leader's lease: linearizable as long as clock drift is bounded.
    #[default]
    Default,
    /// The leader confirms its leadership with a quorum: always linearizable.
    Consistent,
    /// Served from the queried node's state. Behaves like `Default` until that node has any state.
    Stale,
}

/// The catalogs of datacenters outside the federation, such as those that still run Consul.
pub trait ForeignCatalogs: Send + Sync + 'static {
    /// Returns whether `datacenter` is one of them.
    fn contains(&self, datacenter: &DatacenterName) -> bool;

    /// Reads one service or node with the caller's token.
    fn read<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        topic: &'a Topic,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>>;
}

/// Records of one datacenter.
#[derive(Debug, Clone)]
pub struct FoundRecords {
    /// The datacenter that the records came from.
    pub datacenter: DatacenterName,
    /// The records.
    pub state: Arc<State>,
    /// The authority to read the records with. A prepared query may have its own token, and remote records were already
    /// filtered at their source.
    pub authority: Authority,
    /// The rendered prepared query that produced the records. `None` if the query does not exist or the lookup was of
    /// another kind.
    pub query: Option<Arc<PreparedQueryDefinition>>,
    /// The time since the records were last confirmed, if their datacenter is unreachable or has no leader. A response
    /// that uses them must be marked as stale.
    pub age: Option<Duration>,
    /// The contact with the datacenter of records that have an `age`. Only a server sets this.
    pub contact: SourceContact,
    /// In a lookup with fallbacks, the number of datacenters that have a better rank, as this one is drained or
    /// unreachable, for example. `None` if there is no other datacenter, or the server is too old to tell.
    pub outranked_by: Option<usize>,
    /// A cache key for responses: on one node, equal versions of one datacenter and subject have the same records,
    /// of which `authority` decides which are visible. `None` if responses must not be cached.
    pub version: Option<u64>,
}

/// The contact with a datacenter that does not confirm its records, which decides its rank in a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceContact {
    /// For how long it has owed a response. Zero while it responds, with or without a leader.
    pub silence: Duration,
    /// The time since its last response. On an idle link, that can be long before its silence began.
    pub last_response: Duration,
}

impl SourceContact {
    /// Silence after which a datacenter is unreachable. It outlasts the loss of the server that its changes came from,
    /// and the restart of a single one.
    pub const SILENCE_MAX: Duration = Duration::from_secs(10);

    /// The contact with a datacenter that has never responded.
    pub const NEVER: Self = Self { silence: Duration::MAX, last_response: Duration::MAX };

    /// Returns whether the datacenter has been silent for long enough to lose its rank.
    pub fn is_lost(self) -> bool {
        self.silence >= Self::SILENCE_MAX
    }
}

impl FoundRecords {
    /// Creates current records without a prepared query or a version.
    pub fn new(datacenter: DatacenterName, state: Arc<State>, authority: Authority) -> Self {
        Self {
            datacenter,
            state,
            authority,
            query: None,
            age: None,
            contact: SourceContact::NEVER,
            outranked_by: None,
            version: None,
        }
    }
}
