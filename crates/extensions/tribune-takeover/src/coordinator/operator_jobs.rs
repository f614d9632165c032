//! The jobs that root requests through the operator socket of a server. They are anonymous in Consul, so they work only
//! if that has no ACLs.

use http::StatusCode;
use tribune_api::takeover::{TakeoverAction, TakeoverPlan, TakeoverRisk};
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_net::PeerRole;

use super::{CoordinatorConfig, JobRequest};

impl JobRequest {
    /// Creates the request of a node that has `role` in its certificate.
    pub(super) fn new(action: TakeoverAction, accepted: Vec<TakeoverRisk>, token: TokenSecret, role: PeerRole) -> Self {
        let plan = TakeoverPlan::default();
        if !token.is_of_host() {
            return Self { action, accepted, token, operator: None, plan };
        }
        // As in the HTTP API, only a server is believed about such a secret.
        let operator = (role == PeerRole::Server).then_some(token);
        Self { action, accepted, token: TokenSecret::ANONYMOUS, operator, plan }
    }
}

impl CoordinatorConfig {
    /// Admits an operator while Tribune is in charge.
    pub(super) async fn authorize_operator(&self, secret: &TokenSecret) -> Result<(), (StatusCode, String)> {
        let denied = |reason: String| (StatusCode::FORBIDDEN, reason);
        let authority = self.authorizer.authorize(secret).await.map_err(|error| denied(error.to_string()))?;
        authority.require(Resource::Acl, "", Access::Write).map_err(|reason| denied(reason.to_string()))?;
        match self.authorize_in_consul(&TokenSecret::ANONYMOUS).await {
            Err((StatusCode::FORBIDDEN, reason)) => Err(denied(reason)),
            // `finish` is possible without Consul, and `undo` reports the failure itself.
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_speaks_for_an_operator_and_no_job_uses_that_secret() {
        let secret = TokenSecret::for_host([7; 16]).to_operator();
        for (role, is_operator) in [(PeerRole::Server, true), (PeerRole::Client, false)] {
            let request = JobRequest::new(TakeoverAction::Undo, Vec::new(), secret.clone(), role);
            assert_eq!(request.operator.is_some(), is_operator);
            assert_eq!(request.token, TokenSecret::ANONYMOUS);
        }
    }
}
