//! Resolves the agent's own tokens. A server resolves them locally, and a client agent sends them to its servers.

use std::sync::Arc;

use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, AuthorizeError, Authorizer};
use tribune_local::{SyncAuthorizer, SyncToken};

use super::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, Settings};

/// The authority of this agent's own tokens.
pub(crate) struct TokenAuthorities {
    tokens: Arc<AgentTokenStore>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// Whether this node has the catalog.
    is_server: bool,
}

impl TokenAuthorities {
    /// Creates the resolver for `tokens`.
    pub(crate) fn new(tokens: Arc<AgentTokenStore>, authorizer: Arc<dyn Authorizer>, settings: &Settings) -> Self {
        Self { tokens, authorizer, is_server: settings.cluster.is_server() }
    }

    /// Returns the authority of the agent's token for `kind`.
    pub(crate) async fn of(&self, kind: AgentTokenPurpose) -> Result<Authority, AuthorizeError> {
        let secret = self.tokens.load().for_use(kind);
        self.of_secret(secret).await
    }

    /// Returns the secret with which a registration is written.
    pub(crate) fn secret_of(&self, token: &SyncToken) -> TokenSecret {
        let purpose = match token {
            SyncToken::Client(Some(secret)) => return secret.clone(),
            SyncToken::Client(None) => AgentTokenPurpose::Default,
            SyncToken::File => AgentTokenPurpose::ConfigFileServiceRegistration,
            SyncToken::Agent => AgentTokenPurpose::Agent,
        };
        self.tokens.load().for_use(purpose)
    }

    async fn of_secret(&self, secret: TokenSecret) -> Result<Authority, AuthorizeError> {
        if self.is_server { self.authorizer.authorize(&secret).await } else { Ok(Authority::Bearer(secret)) }
    }
}

impl SyncAuthorizer for TokenAuthorities {
    /// Reads on a server are unrestricted, because it holds the whole catalog anyway.
    fn reader(&self) -> Authority {
        if self.is_server {
            return Authority::Unrestricted;
        }
        Authority::Bearer(self.tokens.load().for_use(AgentTokenPurpose::Agent))
    }

    fn writer<'a>(&'a self, token: &'a SyncToken) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move { self.of_secret(self.secret_of(token)).await })
    }

    /// A server needs no token for its node, which the leader registers without one too.
    fn node_writer(&self) -> BoxFuture<'_, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            if self.is_server && self.tokens.load().get(AgentTokenPurpose::Agent).is_none() {
                return Ok(Authority::Unrestricted);
            }
            self.of(AgentTokenPurpose::Agent).await
        })
    }
}
