//! Serves `PUT /v1/tribune/takeover/consul-reload`, the last step of a host's enrollment.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::request::Parts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tribune_api::QueryParameters;

use crate::operator::OperatorCredential;
use crate::participant::TakeoverParticipant;

const ONLY_FOR_ROOT: &str = "Permission denied: only root on this host may reload Consul, on the operator socket";

impl TakeoverParticipant {
    pub(super) async fn handle_reload_request(&self, request: Request) -> Response {
        let consul_process = match parse_reload_request(&request.into_parts().0) {
            Ok(pid) => pid,
            Err(refusal) => return refusal.into_response(),
        };
        // This agent runs as Consul's user.
        let signal = || kill(consul_process, Signal::SIGHUP).map_err(|error| format!("cannot signal Consul: {error}"));
        match self.consul_reload.load_token(&self.config.consul, &self.config.host.agent_secret(), signal).await {
            Ok(()) => StatusCode::OK.into_response(),
            Err(reason) => (StatusCode::CONFLICT, reason).into_response(),
        }
    }
}

/// Returns the ID of Consul's process.
fn parse_reload_request(head: &Parts) -> Result<Pid, (StatusCode, &'static str)> {
    if head.extensions.get::<OperatorCredential>().is_none() {
        return Err((StatusCode::FORBIDDEN, ONLY_FOR_ROOT));
    }
    let query = QueryParameters::parse(head.uri.query().unwrap_or_default()).unwrap_or_default();
    match query.get("pid").and_then(|text| text.parse().ok()) {
        // Other numbers stand for groups of processes.
        Some(pid) if pid > 0 => Ok(Pid::from_raw(pid)),
        _ => Err((StatusCode::BAD_REQUEST, "pid must be the ID of Consul's process")),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tribune_core::acl::TokenSecret;

    use super::*;

    #[test]
    fn only_the_operator_may_name_a_single_process() {
        let parse = |target: &str, is_operator: bool| {
            let mut request = Request::put(target).body(Body::empty()).unwrap();
            if is_operator {
                let credential = OperatorCredential::lend(&request, &TokenSecret::for_host([7; 16])).unwrap();
                request.extensions_mut().insert(credential);
            }
            parse_reload_request(&request.into_parts().0).map_err(|(status, _)| status)
        };
        assert_eq!(parse("/?pid=12", true), Ok(Pid::from_raw(12)));
        assert_eq!(parse("/?pid=12", false), Err(StatusCode::FORBIDDEN));
        for target in ["/", "/?pid=0", "/?pid=-1", "/?pid=consul", "/?pid=4294967295"] {
            assert_eq!(parse(target, true), Err(StatusCode::BAD_REQUEST), "{target}");
        }
    }
}
