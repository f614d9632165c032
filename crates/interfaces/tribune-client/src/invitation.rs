//! Invitations for new hosts and datacenters: `/v1/tribune/invitations`. Consul does not have these endpoints.

use http::Method;
pub use tribune_api::invitation::{EnrolledHostBody, ExpulsionBody, InvitationBody, InvitationRequestBody};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the invitations, oldest first, without their secrets. Cannot be watched.
pub fn list() -> ApiQuery<Vec<InvitationBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "invitations"]))
}

/// Lists the enrolled hosts by name. Cannot be watched.
pub fn hosts() -> ApiQuery<Vec<EnrolledHostBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "hosts"]))
}

impl Client {
    /// Creates an invitation in the agent's datacenter. Only this response contains its code.
    pub async fn create_invitation(&self, invitation: &InvitationRequestBody) -> Result<InvitationBody, Error> {
        let request = ApiRequest::new(Method::POST, &["tribune", "invitations"]).with_json(invitation)?;
        self.send_change_and_decode(&request).await
    }

    /// Expels an enrolled host, and revokes its invitation unless `keep_invitation` is set. Can be repeated.
    pub async fn expel_host(&self, node: &str, keep_invitation: bool) -> Result<ExpulsionBody, Error> {
        let request = ApiRequest::new(Method::DELETE, &["tribune", "hosts", node]);
        let request = request.with_optional("keep-invitation", keep_invitation.then_some("1"));
        self.send_change_and_decode(&request).await
    }

    /// Revokes an invitation. This does not affect the hosts that have redeemed it.
    pub async fn revoke_invitation(&self, id: &str) -> Result<(), Error> {
        self.revoke_invitation_in(id, None).await
    }

    /// Like [`Self::revoke_invitation`], in any datacenter.
    pub async fn revoke_invitation_in(&self, id: &str, datacenter: Option<&str>) -> Result<(), Error> {
        self.send_change(&ApiRequest::new(Method::DELETE, &["tribune", "invitations", id]).in_datacenter(datacenter))
            .await
    }
}
