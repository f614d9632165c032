//! Endpoints of Consul that are not supported: each answers with an error that says so.

use axum::Router;
use axum::routing::{MethodFilter, on};
use tribune_api::ApiError;

use crate::error::Error;

/// Why an endpoint is not supported, which decides its response.
#[derive(Debug)]
enum UnsupportedReason {
    /// 501 and the name of the missing feature.
    NotImplemented(&'static str),
    /// What Consul says with the service mesh switched off.
    ConnectDisabled,
}

const READ: MethodFilter = MethodFilter::GET;
const WRITE: MethodFilter = MethodFilter::PUT;
const POST: MethodFilter = MethodFilter::POST;
const ALL: MethodFilter = READ.or(WRITE).or(POST).or(MethodFilter::DELETE);

/// Endpoints below `/v1/agent/`.
pub(crate) fn agent_routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    routes(&[
        ("/v1/agent/connect/ca/leaf/{*service}", READ, UnsupportedReason::ConnectDisabled),
        ("/v1/agent/connect/authorize", POST, UnsupportedReason::ConnectDisabled),
    ])
}

/// Endpoints that concern the datacenter.
pub(crate) fn datacenter_routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    use UnsupportedReason::{ConnectDisabled, NotImplemented};
    routes(&[
        ("/v1/operator/{*rest}", ALL, NotImplemented("the operator interface")),
        ("/v1/config", WRITE, NotImplemented("configuration entries")),
        ("/v1/config/{*rest}", MethodFilter::DELETE, NotImplemented("configuration entries")),
        ("/v1/discovery-chain/{*rest}", READ.or(POST), ConnectDisabled),
        ("/v1/peering/{*rest}", ALL, NotImplemented("cluster peering")),
        ("/v1/internal/ui/{*rest}", READ, NotImplemented("the interface of the web console")),
        ("/v1/connect/ca/configuration", READ.or(WRITE), ConnectDisabled),
        ("/v1/connect/intentions", POST, NotImplemented("intentions")),
        ("/v1/connect/intentions/{*rest}", WRITE.or(MethodFilter::DELETE), NotImplemented("intentions")),
    ])
}

fn routes<S: Clone + Send + Sync + 'static>(table: &[(&str, MethodFilter, UnsupportedReason)]) -> Router<S> {
    table.iter().fold(Router::new(), |router, (path, methods, reason)| {
        let error = reason.to_api_error();
        router.route(path, on(*methods, async move || Error::from(error)))
    })
}

impl UnsupportedReason {
    fn to_api_error(&self) -> ApiError {
        match self {
            Self::NotImplemented(what) => {
                ApiError::new(501, format!("{what}: not part of this version of Tribune; do not rely on it here"))
            }
            Self::ConnectDisabled => ApiError::server_error("Connect must be enabled in order to use this endpoint"),
        }
    }
}
