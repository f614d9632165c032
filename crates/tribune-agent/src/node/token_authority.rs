//! What the tokens of this agent are worth: a server looks that up itself, a client agent shows them to its servers.

use std::sync::Arc;

use async_trait::async_trait;
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, AuthorizeError, Authorizer};
use tribune_local::{SyncAuthorizer, SyncToken};

use super::role::RunningRole;
use crate::agent_tokens::{AgentTokenPurpose, AgentTokenStore};
use crate::settings::Settings;

/// The authority of this agent's own tokens.
pub(crate) struct TokenAuthorities {
    tokens: Arc<AgentTokenStore>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// Whether this node has the catalog.
    is_server: bool,
}

impl TokenAuthorities {
    /// The authority of these tokens on a node of this role.
    pub(crate) fn new(tokens: Arc<AgentTokenStore>, role: &RunningRole, settings: &Settings) -> Self {
        Self { tokens, authorizer: role.authorizer(), is_server: settings.cluster.is_server() }
    }

    /// The authority of the token that the agent has for this.
    pub(crate) async fn of(&self, kind: AgentTokenPurpose) -> Result<Authority, AuthorizeError> {
        let secret = self.tokens.load().for_use(kind);
        self.of_secret(secret).await
    }

    async fn of_secret(&self, secret: TokenSecret) -> Result<Authority, AuthorizeError> {
        if self.is_server { self.authorizer.authorize(&secret).await } else { Ok(Authority::Bearer(secret)) }
    }
}

#[async_trait]
impl SyncAuthorizer for TokenAuthorities {
    /// A server has its whole catalog before it anyway.
    fn reader(&self) -> Authority {
        if self.is_server {
            return Authority::Unrestricted;
        }
        Authority::Bearer(self.tokens.load().for_use(AgentTokenPurpose::Agent))
    }

    async fn writer(&self, token: &SyncToken) -> Result<Authority, AuthorizeError> {
        match token {
            SyncToken::Client(Some(secret)) => self.of_secret(secret.clone()).await,
            SyncToken::Client(None) => self.of(AgentTokenPurpose::Default).await,
            SyncToken::File => self.of(AgentTokenPurpose::ConfigFileServiceRegistration).await,
            SyncToken::Agent => self.of(AgentTokenPurpose::Agent).await,
        }
    }
}
