//! Decides whether another datacenter may replicate the ACL objects.
//!
//! A certificate only proves a datacenter's name. Permission comes from the primary, which admits a datacenter by that
//! name or because it presents a replication token.

use futures::future::BoxFuture;
use http::StatusCode;
use tribune_core::acl::{Access, AclChange, DatacenterAdmission, Resource};
use tribune_core::state::AclTable;
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::request::ForwardedRequest;

use super::AclSource;

/// Writes admissions to the log of the primary datacenter.
pub trait AdmissionWriter: Send + Sync {
    /// Proposes a change to an admission and waits for its outcome.
    fn write_admission(&self, change: AclChange) -> BoxFuture<'_, Result<(), CallError>>;
}

impl AclSource {
    /// Returns the admission under which `from` may replicate ACLs. The outer error is a rejection; the inner one is
    /// transient.
    pub(crate) async fn authorize_replication(
        &self,
        from: &DatacenterName,
        forwarded: &ForwardedRequest,
        acl: &AclTable,
    ) -> Result<Result<DatacenterAdmission, CallError>, ForwardError> {
        if let Some(by_name) = acl.admission(from).filter(|admission| admission.token.is_none()) {
            return Ok(Ok(by_name.clone()));
        }
        let reason = match self.authorizer.authorize(&forwarded.token()).await {
            // The anonymous token has no accessor here, so it cannot admit a datacenter.
            Ok(Authority::Token(token)) if token.accessor.is_some() => {
                if token.rights.allows(Resource::Acl, "", Access::Read) {
                    return Ok(Ok(DatacenterAdmission::new(from.clone(), token.accessor.clone())));
                }
                "its replication token lacks permission 'acl:read'"
            }
            Ok(_) => "has no replication token",
            Err(AuthorizeError::UnknownToken) => "its replication token is unknown",
            Err(AuthorizeError::Call(error)) => return Ok(Err(error)),
        };

        let own = &self.own;
        let text = format!(
            "datacenter {from} has not been added and {reason}: run `tribune federation add {from}` in {own}, or set \
             acl.tokens.replication on the servers of {from} to a token with 'acl:read'"
        );
        Err(forbidden(text))
    }

    /// Writes an admission unless the state has it. Replication does not depend on the outcome, and the next call tries
    /// again.
    pub(crate) async fn record_admission(&self, admission: DatacenterAdmission, acl: &AclTable) {
        // After a promotion this datacenter is not admitted by name yet.
        let is_own_recorded = acl.admission(&self.own).is_some_and(|own| own.token.is_none());
        let recorded = acl.admission(&admission.datacenter);
        let is_recorded = is_own_recorded && recorded.is_some_and(|recorded| recorded.token == admission.token);
        if !is_recorded
            && let Some(writer) = &self.admission_writer
            && let Err(error) = writer.write_admission(AclChange::Admit { primary: self.own.clone(), admission }).await
        {
            tracing::debug!(error = error.reason(), "failed to record that a datacenter may replicate ACLs");
        }
    }
}

pub(crate) fn forbidden(text: String) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, text)
}
