//! Authorization for the agent's own endpoints. Accepts the datacenter's tokens and the agent's recovery token, which
//! needs no server. Servers do not know the recovery token, so it grants no other access. The host's operator is
//! also recognized without a server, so that it can diagnose an agent that is cut off.

use std::future::pending;
use std::sync::Arc;

use futures::future::BoxFuture;
use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret, agent_operator_rules};
use tribune_core::{Authority, AuthorizeError, Authorizer, CallError, NodeName, TokenAuthority, TokenSource};

use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::AgentTokenPurpose;
use crate::identity::certificates::renewal::CertificateRenewal;
use crate::identity::credential_client::NOT_ENROLLED;

pub(crate) struct AgentAuthorizer {
    datacenter: Arc<dyn Authorizer>,
    tokens: Arc<AgentTokenStore>,
    /// Permissions of the recovery token.
    recovery: Arc<Rights>,
    /// Permissions of the host's operator, unless this is a server that finds its own record.
    operator: Arc<Rights>,
    is_server: bool,
    /// With `auto_encrypt`, an agent needs its token before it can resolve tokens in the usual way.
    renewal: Option<CertificateRenewal>,
}

impl AgentAuthorizer {
    /// Creates the authorizer for the agent on `node`.
    pub(crate) fn new(
        datacenter: Arc<dyn Authorizer>,
        tokens: Arc<AgentTokenStore>,
        node: &NodeName,
        is_server: bool,
    ) -> Self {
        let rules = [
            Rule::exact(Resource::Agent, node.as_str(), AccessLevel::Write),
            Rule::prefix(Resource::Node, "", AccessLevel::Read),
        ];
        let recovery = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
        let operator = Arc::new(Rights::new(DefaultPolicy::Deny, &agent_operator_rules(node)));
        Self { datacenter, tokens, recovery, operator, is_server, renewal: None }
    }

    /// Lets tokens with `agent:write` manage this agent while it waits for its first certificate.
    pub(crate) fn with_renewal(self, renewal: Option<CertificateRenewal>) -> Self {
        Self { renewal, ..self }
    }

    async fn authorize_without_certificate(&self, secret: &TokenSecret) -> Option<Authority> {
        // If the default is to allow, every caller has `agent:write`, and this would take its other permissions away.
        if self.datacenter.default_policy()? == DefaultPolicy::Allow {
            return None;
        }
        let renewal = self.renewal.as_ref()?;
        renewal.confirms_agent_write(secret).await.then(|| {
            let rules = [Rule::exact(Resource::Agent, renewal.node.as_str(), AccessLevel::Write)];
            bearer_of(secret, Arc::new(Rights::new(DefaultPolicy::Deny, &rules)))
        })
    }

    /// A host that has lost its name can resolve no token, which must not look like a missing permission.
    fn check_enrollment(&self, authority: Authority) -> Result<Authority, AuthorizeError> {
        let has_lost_name = self.renewal.as_ref().is_some_and(|renewal| *renewal.client.has_lost_name.borrow());
        if has_lost_name
            && let Authority::Token(token) = &authority
            && token.source == TokenSource::DownPolicy
            && token.secret != TokenSecret::ANONYMOUS
        {
            return Err(CallError::Refused(NOT_ENROLLED.to_owned()).into());
        }
        Ok(authority)
    }

    /// Recognizes the tokens for which this agent needs no datacenter.
    fn authorize_locally(&self, secret: &TokenSecret) -> Option<Authority> {
        if !self.is_server
            && let Some(authority) = self.authorize_operator(secret)
        {
            return Some(authority);
        }
        self.authorize_recovery(secret)
    }

    fn authorize_operator(&self, secret: &TokenSecret) -> Option<Authority> {
        secret.operated_host()?;
        self.datacenter.default_policy()?;
        let is_own = self.tokens.operator_secret()?.is_same(secret);
        is_own.then(|| bearer_of(secret, Arc::clone(&self.operator)))
    }

    fn authorize_recovery(&self, secret: &TokenSecret) -> Option<Authority> {
        self.datacenter.default_policy()?;
        let tokens = self.tokens.load();
        let recovery = tokens.get(AgentTokenPurpose::AgentRecovery)?;
        recovery.is_same(secret).then(|| bearer_of(secret, Arc::clone(&self.recovery)))
    }
}

fn bearer_of(secret: &TokenSecret, rights: Arc<Rights>) -> Authority {
    let secret = secret.clone();
    Authority::Token(Arc::new(TokenAuthority::configured(secret, rights)))
}

impl Authorizer for AgentAuthorizer {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        self.datacenter.default_policy()
    }

    fn cached(&self, secret: &TokenSecret) -> Option<Authority> {
        self.authorize_locally(secret).or_else(|| self.datacenter.cached(secret))
    }

    fn last_known(&self, secret: &TokenSecret) -> Option<Authority> {
        self.authorize_locally(secret).or_else(|| self.datacenter.last_known(secret))
    }

    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            if let Some(authority) = self.authorize_recovery(secret) {
                return Ok(authority);
            }
            if let Some(limited) = self.authorize_operator(secret) {
                if !self.is_server {
                    return Ok(limited);
                }
                return Ok(self.datacenter.authorize(secret).await.unwrap_or(limited));
            }
            match Box::pin(self.authorize_without_certificate(secret)).await {
                Some(authority) => Ok(authority),
                None => self.check_enrollment(self.datacenter.authorize(secret).await?),
            }
        })
    }

    fn wait_for_change<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut tokens = self.tokens.subscribe();
            let Authority::Token(token) = authority else { return pending().await };
            if authority.is_agent_operator() {
                return pending().await;
            }
            if !Arc::ptr_eq(&token.rights, &self.recovery) {
                return self.datacenter.wait_for_change(authority).await;
            }
            // `self` owns the sender, so the channel cannot close.
            while self.authorize_recovery(&token.secret).is_some() && tokens.changed().await.is_ok() {}
        })
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::Access;

    use super::*;
    use crate::config::settings::AgentTokenSet;

    /// Servers that recognize no token.
    struct RejectingAuthorizer;

    impl Authorizer for RejectingAuthorizer {
        fn default_policy(&self) -> Option<DefaultPolicy> {
            Some(DefaultPolicy::Allow)
        }

        fn cached(&self, _: &TokenSecret) -> Option<Authority> {
            None
        }

        fn authorize<'a>(&'a self, _: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
            Box::pin(async move { Err(AuthorizeError::UnknownToken) })
        }

        fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
            Box::pin(async move { pending().await })
        }
    }

    #[test]
    fn recovery_token_grants_access_only_to_this_agent() {
        let mut tokens = AgentTokenSet::default();
        tokens.set(AgentTokenPurpose::AgentRecovery, Some(TokenSecret::new("r")));
        let store = Arc::new(AgentTokenStore::open(tokens, None).unwrap());
        let authorizer =
            AgentAuthorizer::new(Arc::new(RejectingAuthorizer), store, &NodeName::new("n1").unwrap(), false);
        let bearer = authorizer.cached(&TokenSecret::new("r")).unwrap();
        for (resource, name, access, expected) in [
            (Resource::Agent, "n1", Access::Write, true),
            (Resource::Agent, "n2", Access::Read, false),
            (Resource::Node, "n2", Access::Read, true),
            (Resource::Node, "n1", Access::Write, false),
            (Resource::Service, "web", Access::Read, false),
        ] {
            assert_eq!(bearer.allows(resource, name, access), expected, "{resource} {name}");
        }
        assert!(authorizer.cached(&TokenSecret::new("x")).is_none());
    }
}
