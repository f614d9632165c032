//! Authorization of the agent's catalog writes. Each registration is written with the token that registered it.

use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, AuthorizeError};

/// The token used for a catalog write.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncToken {
    /// The agent's own token, for its node and for entries that have no registration token.
    Agent,
    /// The token for registrations from configuration files.
    File,
    /// The token that the client registered with. `None` selects the default token.
    Client(Option<TokenSecret>),
}

/// Resolves this agent's tokens to authorities.
pub trait SyncAuthorizer: Send + Sync + 'static {
    /// Returns the authority for the agent's catalog reads.
    fn reader(&self) -> Authority;

    /// Resolves a token to its authority.
    fn writer<'a>(&'a self, token: &'a SyncToken) -> BoxFuture<'a, Result<Authority, AuthorizeError>>;

    /// Returns the authority for the node's own record and coordinate, but not for anything registered on it.
    fn node_writer(&self) -> BoxFuture<'_, Result<Authority, AuthorizeError>> {
        Box::pin(async move { self.writer(&SyncToken::Agent).await })
    }
}

/// An authorizer for datacenters without ACLs. All access is unrestricted.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnAuthority;

impl SyncAuthorizer for OwnAuthority {
    fn reader(&self) -> Authority {
        Authority::Unrestricted
    }

    fn writer<'a>(&'a self, _: &'a SyncToken) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move { Ok(Authority::Unrestricted) })
    }
}
