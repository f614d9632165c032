//! Decides what another datacenter may read on its own behalf: the ACL objects and the summary of services.
//!
//! A certificate only proves a datacenter's name. Permission comes from the primary, which admits a datacenter by that
//! name or because it presents a replication token.

use std::sync::Arc;

use async_trait::async_trait;
use http::StatusCode;
use tribune_core::acl::{Access, AclChange, DatacenterAdmission, Resource, Rule};
use tribune_core::state::AclTable;
use tribune_core::{Authority, AuthorizeError, CallError, DatacenterName, Topic};

use super::RpcService;
use crate::forward::error::ForwardError;
use crate::forward::request::ForwardedRequest;

/// Writes admissions to the log of the primary datacenter.
#[async_trait]
pub trait AdmissionWriter: Send + Sync {
    /// Proposes an [`AclChange::Admit`] and waits for its outcome.
    async fn write_admission(&self, change: AclChange) -> Result<(), CallError>;
}

impl RpcService {
    /// Records the admission of datacenters that present a replication token, so that the other datacenters trust them
    /// too.
    #[must_use]
    pub fn with_admission_writer(self, writer: Arc<dyn AdmissionWriter>) -> Self {
        Self { admission_writer: Some(writer), ..self }
    }

    /// Returns the admission under which `from` may replicate ACLs. The outer error is a rejection; the inner one is
    /// transient.
    pub(super) async fn authorize_replication(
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
                    return Ok(Ok(DatacenterAdmission { datacenter: from.clone(), token: token.accessor.clone() }));
                }
                "its replication token lacks permission 'acl:read'"
            }
            Ok(_) => "has no replication token",
            Err(AuthorizeError::UnknownToken) => "its replication token is unknown",
            Err(AuthorizeError::Call(error)) => return Ok(Err(error)),
        };
        let own = &self.own;
        let text = format!(
            "datacenter {from} is not admitted and {reason}: run `tribune acl datacenter admit {from}` in {own}, or set \
             acl.tokens.replication on the servers of {from} to a token with 'acl:read'"
        );
        Err(forbidden(text))
    }

    /// Writes an admission unless the state has it. Replication does not depend on the outcome, and the next call tries
    /// again.
    pub(super) async fn record_admission(&self, admission: DatacenterAdmission, acl: &AclTable) {
        // After a promotion this datacenter is not admitted by name yet.
        let is_own_recorded = acl.admission(&self.own).is_some_and(|own| own.token.is_none());
        let is_recorded = is_own_recorded && acl.admission(&admission.datacenter) == Some(&admission);
        if let Some(writer) = self.admission_writer.as_ref().filter(|_| !is_recorded)
            && let Err(error) = writer.write_admission(AclChange::Admit { primary: self.own.clone(), admission }).await
        {
            tracing::debug!(error = error.reason(), "failed to record the admission of a datacenter");
        }
    }

    /// Returns the authority with which a summary is read. An admitted datacenter that enforces ACLs itself gets all
    /// services. Any other caller needs a token that may read them all, because a partial summary would report services
    /// as absent.
    pub(super) async fn authorize_summary(
        &self,
        is_guarded: bool,
        forwarded: &ForwardedRequest,
        via: &[String],
    ) -> Result<Authority, ForwardError> {
        if is_guarded && via.iter().all(|name| self.is_admitted(name)) {
            return Ok(Authority::unrestricted());
        }
        let caller = self.authorizer.authorize(&forwarded.token()).await;
        let caller = caller.map_err(|error| forbidden(error.to_string()))?;
        let is_hiding = |rule: Rule| rule.resource == Resource::Service && !rule.level.includes(Access::Read);
        let hides_some = matches!(&caller, Authority::Token(token) if token.rights.rules().any(is_hiding));
        match !hides_some && caller.allows(Resource::Service, "", Access::Read) {
            true => Ok(caller),
            false => Err(forbidden(
                "the token lacks permission 'service:read' on some services: grant it on all services, or run \
                 `tribune acl datacenter admit` for the calling datacenter in the primary"
                    .to_owned(),
            )),
        }
    }

    fn is_admitted(&self, name: &str) -> bool {
        let Ok(datacenter) = DatacenterName::new(name) else { return false };
        let state = self.catalog.cached(&Topic::Acl, &Authority::Unrestricted);
        self.primary.as_ref() == Some(&datacenter)
            || state.is_some_and(|state| state.acl().admission(&datacenter).is_some())
    }
}

pub(super) fn forbidden(text: String) -> ForwardError {
    ForwardError::refused(StatusCode::FORBIDDEN, text)
}
