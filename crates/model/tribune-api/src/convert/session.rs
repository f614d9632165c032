//! Conversion of session request bodies into the core type.

use std::time::Duration;

use tribune_core::state::LIVENESS_CHECK;
use tribune_core::{CheckId, NodeName, Session, SessionBehavior, SessionId, SessionRefusal};

use super::invalid_name;
use crate::duration::GoDuration;
use crate::error::ApiError;
use crate::origin::OriginAgent;
use crate::session::{LABEL_SEPARATOR, REMOTE_LOCK_DELAY, SessionCreateRequest, TTL_MAX};

impl SessionCreateRequest {
    /// Builds a session with this ID, on `node` unless the request names another node.
    pub fn into_session(self, id: SessionId, node: &NodeName, ttl_min: Duration) -> Result<Session, ApiError> {
        let behavior = match self.behavior.as_str() {
            "" | "release" => SessionBehavior::Release,
            "delete" => SessionBehavior::Delete,
            other => return Err(ApiError::server_error(format!("Invalid Behavior setting '{other}'"))),
        };
        let node = match self.node.as_str() {
            "" => node.clone(),
            name => NodeName::new(name).map_err(|reason| invalid_name("node name", name, reason))?,
        };

        let ttl = parse_ttl(&self.ttl, ttl_min)?;
        let (node_checks, service_checks) = select_checks(self.node_checks, self.service_checks, self.checks);
        Ok(Session {
            id,
            name: self.name.into(),
            node,
            lock_delay: self.lock_delay.unwrap_or(Session::LOCK_DELAY_DEFAULT),
            behavior,
            ttl,
            ttl_text: self.ttl.into(),
            node_checks: Some(parse_check_ids(node_checks)?),
            service_checks: service_checks.map(parse_check_ids).transpose()?,
            is_remote: false,
        })
    }

    /// Builds a session for a client in another datacenter that has named no node. With a TTL and no checks, it belongs
    /// to no node. Any other could not end as its client expects, so it needs a node with the name of the agent.
    pub fn into_remote_session(
        self,
        id: SessionId,
        origin: &OriginAgent,
        ttl_min: Duration,
    ) -> Result<Session, ApiError> {
        // The liveness check is only a default, which a session without a node does not get.
        let lists = [&self.node_checks, &self.service_checks, &self.checks];
        let names_checks = lists.into_iter().flatten().any(|ids| !ids.is_empty());
        let lock_delay = self.lock_delay.unwrap_or(REMOTE_LOCK_DELAY);
        let session = self.into_session(id, &origin.node, ttl_min)?;
        if session.ttl.is_none() || names_checks {
            return Ok(session);
        }

        let label = format!("{}{LABEL_SEPARATOR}{}", origin.datacenter, origin.node);
        let node = NodeName::new(label.as_str()).map_err(|reason| invalid_name("node name", &label, reason))?;
        Ok(Session { node, lock_delay, node_checks: Some(Box::default()), is_remote: true, ..session })
    }
}

fn parse_ttl(text: &str, min: Duration) -> Result<Option<Duration>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let span: GoDuration =
        text.parse().map_err(|reason| ApiError::server_error(format!("Session TTL '{text}' invalid: {reason}")))?;
    if span.0 == 0 {
        return Ok(None);
    }
    span.to_positive_duration().filter(|ttl| (min..=TTL_MAX).contains(ttl)).map(Some).ok_or_else(|| {
        let min = GoDuration::from(min);
        let max = GoDuration::from(TTL_MAX);
        ApiError::server_error(format!("Invalid Session TTL '{}', must be between [{min}={max}]", span.0))
    })
}

/// Selects the checks that a session depends on: all that the request names. An explicitly empty `NodeChecks` or legacy
/// `Checks` list only disables the default. Legacy checks are added to the node checks.
fn select_checks(
    node: Option<Vec<String>>,
    service: Option<Vec<String>>,
    older: Option<Vec<String>>,
) -> (Vec<String>, Option<Vec<String>>) {
    let mut bound = match node {
        Some(named) => named,
        None if older.as_ref().is_some_and(Vec::is_empty) => Vec::new(),
        None => vec![LIVENESS_CHECK.to_owned()],
    };
    for id in older.unwrap_or_default() {
        if !bound.contains(&id) {
            bound.push(id);
        }
    }
    (bound, service)
}

fn parse_check_ids(texts: Vec<String>) -> Result<Box<[CheckId]>, ApiError> {
    let id = |text: String| CheckId::new(text.as_str()).map_err(|reason| invalid_name("check ID", &text, reason));
    texts.into_iter().map(id).collect()
}

/// Returns the error text for a rejected session, in Consul's wording.
pub(crate) fn refused_session(refusal: &SessionRefusal) -> String {
    match refusal {
        SessionRefusal::NoNode(_) => "Missing node registration".to_owned(),
        SessionRefusal::NoCheck(id) => format!("Missing check '{id}' registration"),
        SessionRefusal::CriticalCheck(id) => format!("Check '{id}' is in critical state"),
        SessionRefusal::IdTaken(id) => format!("Session id '{id}' is already in use: create the session again"),
        SessionRefusal::Superseded => "session TTLs are now tracked by another leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(body: &str) -> Result<Session, String> {
        let id = SessionId::new("c0477fcc-d9d7-9872-067c-d1cbf7cf237c").unwrap();
        let request = SessionCreateRequest::from_body(body.as_bytes()).unwrap();
        let node = NodeName::new("here").unwrap();
        request.into_session(id, &node, Duration::from_secs(10)).map_err(|error| error.message)
    }

    #[test]
    fn session_is_bound_to_the_requested_checks() {
        let bound = |body: &str| {
            let session = session(body).unwrap();
            session.checks().map(CheckId::as_str).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(bound(""), "serfHealth");
        assert_eq!(bound(r#"{"Checks":[]}"#), "");
        assert_eq!(bound(r#"{"NodeChecks":[],"Checks":["a"]}"#), "a");
        assert_eq!(bound(r#"{"NodeChecks":["serfHealth"],"Checks":[]}"#), "serfHealth");
        assert_eq!(bound(r#"{"Checks":["a","serfHealth"]}"#), "serfHealth a");
        assert_eq!(bound(r#"{"NodeChecks":["n"],"ServiceChecks":[{"ID":"s"}]}"#), "n s");
        assert_eq!(bound(r#"{"NodeChecks":[],"ServiceChecks":[{"ID":"s"}]}"#), "s");
    }

    #[test]
    fn invalid_sessions_return_consul_errors() {
        for (body, message) in [
            (r#"{"TTL":"5s"}"#, "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"86401s"}"#, "Invalid Session TTL '86401000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"-1s"}"#, "Invalid Session TTL '-1000000000', must be between [10s=24h0m0s]"),
            (r#"{"TTL":"x"}"#, "Session TTL 'x' invalid: time: invalid duration \"x\""),
            (r#"{"Behavior":"x"}"#, "Invalid Behavior setting 'x'"),
        ] {
            assert_eq!(session(body).unwrap_err(), message);
        }
        let longest = session(r#"{"TTL":"24h","Node":"N"}"#).unwrap();
        assert_eq!((longest.ttl, longest.node.as_str()), (Some(TTL_MAX), "N"));
        let none = session(r#"{"TTL":"0s"}"#).unwrap();
        assert_eq!((none.ttl, none.ttl_text.as_str()), (None, "0s"));
    }
}
