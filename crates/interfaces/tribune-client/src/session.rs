//! Sessions, which hold the locks on keys: `/v1/session/…`.

use std::time::Duration;

use serde::{Serialize, Serializer};
use tribune_api::GoDuration;
use tribune_api::session::SessionCreateResponse;
pub use tribune_api::session::SessionEntry;
pub use tribune_api::summary::LockSummary;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Settings of a new session. By default, it lasts until it is destroyed or its node fails.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewSession {
    /// Human-readable name.
    pub name: String,
    /// The node that the session belongs to. Empty means the agent's node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// Time within which the session must be renewed. At least 10 s, unless the servers allow less.
    #[serde(rename = "TTL", skip_serializing_if = "Option::is_none", serialize_with = "write_span")]
    pub ttl: Option<Duration>,
    /// How long the session's keys cannot be locked after it ends. `None` means 15 s.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "write_span")]
    pub lock_delay: Option<Duration>,
    /// Whether the session's keys are deleted instead of released when it ends.
    #[serde(rename = "Behavior", serialize_with = "write_behavior")]
    pub deletes_keys: bool,
    /// Node checks that invalidate the session when they become critical. `None` means the node's liveness check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_checks: Option<Vec<String>>,
}

fn write_span<S: Serializer>(span: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    span.map(|span| GoDuration::from(span).to_string()).serialize(serializer)
}

fn write_behavior<S: Serializer>(deletes_keys: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(if *deletes_keys { "delete" } else { "release" })
}

/// Reads a session. The list is empty if it does not exist.
pub fn info(id: &str) -> ApiQuery<Vec<SessionEntry>> {
    ApiQuery::new(ApiRequest::get(&["session", "info", id]))
}

/// Lists the sessions of a node.
pub fn on_node(node: &str) -> ApiQuery<Vec<SessionEntry>> {
    ApiQuery::new(ApiRequest::get(&["session", "node", node]))
}

/// Lists all sessions.
pub fn list() -> ApiQuery<Vec<SessionEntry>> {
    ApiQuery::new(ApiRequest::get(&["session", "list"]))
}

/// Lists the locked keys with their sessions. Consul does not have this endpoint.
pub fn locks() -> ApiQuery<Vec<LockSummary>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "locks"]))
}

impl Client {
    /// Creates a session and returns its id.
    pub async fn create_session(&self, session: &NewSession) -> Result<String, Error> {
        let request = ApiRequest::put(&["session", "create"]).with_json(session)?;
        let created: SessionCreateResponse = self.send_change_and_decode(&request).await?;
        Ok(created.id)
    }

    /// Destroys a session. Succeeds if it does not exist.
    pub async fn destroy_session(&self, id: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["session", "destroy", id])).await
    }

    /// Renews a session's TTL and returns whether the session still exists.
    pub async fn renew_session(&self, id: &str) -> Result<bool, Error> {
        match self.send_change(&ApiRequest::put(&["session", "renew", id])).await {
            Ok(()) => Ok(true),
            Err(Error::Refused { status: 404, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_is_written_as_consul_writes_it() {
        let session = NewSession { ttl: Some(Duration::from_secs(15)), ..NewSession::default() };
        assert_eq!(serde_json::to_value(session).unwrap()["TTL"], "15s");
    }
}
