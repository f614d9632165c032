//! Authorization of the agent's catalog writes. Each registration is written with the token that registered it.

use async_trait::async_trait;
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
#[async_trait]
pub trait SyncAuthorizer: Send + Sync + 'static {
    /// Returns the authority for the agent's catalog reads.
    fn reader(&self) -> Authority;

    /// Resolves a token to its authority.
    async fn writer(&self, token: &SyncToken) -> Result<Authority, AuthorizeError>;

    /// Returns the authority for the node's own record and coordinate, but not for anything registered on it.
    async fn node_writer(&self) -> Result<Authority, AuthorizeError> {
        self.writer(&SyncToken::Agent).await
    }
}

/// An authorizer for datacenters without ACLs. All access is unrestricted.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnAuthority;

#[async_trait]
impl SyncAuthorizer for OwnAuthority {
    fn reader(&self) -> Authority {
        Authority::Unrestricted
    }

    async fn writer(&self, _: &SyncToken) -> Result<Authority, AuthorizeError> {
        Ok(Authority::Unrestricted)
    }
}
