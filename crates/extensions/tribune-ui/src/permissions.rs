//! The user's permissions in the page's datacenter, so that a page offers only the actions that would succeed.

mod hidden_entries;

use std::time::Duration;

use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::json;

pub(crate) use self::hidden_entries::HiddenEntries;
use crate::api::{ApiFailure, ApiSession, ApiTarget};

/// Maximum number of checks that the API accepts in one request.
const CHECKS_MAX: usize = 64;
/// A remote datacenter that takes longer than this could hardly carry out an action either.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AccessDecision {
    allow: bool,
}

impl ApiSession {
    /// Returns whether the user may write a resource, such as `("key", "config/web")`.
    pub(crate) async fn may_write(&self, resource: &str, name: &str) -> bool {
        self.may_write_each(resource, &[name]).await.contains(&name)
    }

    /// Fails unless the user may write a resource, for pages that consist of a form.
    pub(crate) async fn require_write(&self, resource: &str, name: &str) -> Result<(), ApiFailure> {
        if self.decide(resource, &[name], "write").await?.iter().any(|decision| decision.allow) {
            return Ok(());
        }
        Err(ApiFailure::new(StatusCode::FORBIDDEN, format!("this requires {resource}:write {name}").trim_end()))
    }

    /// Returns those of `names` that the user may write. Returns none if the datacenter does not say.
    pub(crate) async fn may_write_each<'a>(&self, resource: &str, names: &[&'a str]) -> Vec<&'a str> {
        let mut allowed = Vec::new();
        for names in names.chunks(CHECKS_MAX) {
            let decisions = self.decide(resource, names, "write").await.unwrap_or_default();
            allowed.extend(names.iter().zip(decisions).filter(|(_, it)| it.allow).map(|(name, _)| *name));
        }
        allowed
    }

    /// Returns whether the user may read tokens, policies and the authors of changes.
    pub(crate) async fn may_read_acls(&self) -> bool {
        self.decide("acl", &[""], "read").await.is_ok_and(|all| all.iter().any(|decision| decision.allow))
    }

    /// Returns whether the datacenter says that the user may not read a resource.
    pub(crate) async fn is_denied_reading(&self, resource: &str, name: &str) -> bool {
        self.decide(resource, &[name], "read").await.is_ok_and(|all| all.iter().any(|decision| !decision.allow))
    }

    async fn decide(&self, resource: &str, names: &[&str], access: &str) -> Result<Vec<AccessDecision>, ApiFailure> {
        let checks =
            names.iter().map(|name| json!({"Resource": resource, "Segment": name, "Access": access})).collect();
        let request = self.send_json(Method::POST, ApiTarget::new("/v1/internal/acl/authorize"), &checks);
        match if self.is_remote { self.within(WAIT_MAX, request).await } else { request.await } {
            // The API's response when ACLs are disabled.
            Err(failure) if failure.status == StatusCode::UNAUTHORIZED => {
                Ok(names.iter().map(|_| AccessDecision { allow: true }).collect())
            }
            decisions => decisions,
        }
    }
}
