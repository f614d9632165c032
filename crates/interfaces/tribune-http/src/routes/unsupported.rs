//! Unsupported Consul endpoints, each of which responds with an explanatory error.

use axum::Router;
use axum::routing::MethodFilter;
use tribune_api::ApiError;

use crate::error::Error;
use crate::routing::on;

/// The reason an endpoint is unsupported, which determines its response.
#[derive(Debug)]
enum UnsupportedReason {
    /// 501 and the name of the missing feature.
    NotImplemented(&'static str),
    /// Consul's error for a disabled service mesh.
    ConnectDisabled,
    /// 404. An agent that migrates from Consul serves the endpoint before the request gets here.
    NoTakeover,
}

const READ: MethodFilter = MethodFilter::GET;
const WRITE: MethodFilter = MethodFilter::PUT;
const POST: MethodFilter = MethodFilter::POST;
const ALL: MethodFilter = READ.or(WRITE).or(POST).or(MethodFilter::DELETE);

/// Returns the unsupported routes under `/v1/agent/`.
pub(crate) fn agent_routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    routes(&[
        ("/v1/agent/connect/ca/leaf/{*service}", READ, UnsupportedReason::ConnectDisabled),
        ("/v1/agent/connect/authorize", POST, UnsupportedReason::ConnectDisabled),
    ])
}

/// Returns the unsupported datacenter routes.
pub(crate) fn datacenter_routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    use UnsupportedReason::{ConnectDisabled, NoTakeover, NotImplemented};
    routes(&[
        ("/v1/operator/{*rest}", ALL, NotImplemented("this operator endpoint")),
        ("/v1/discovery-chain/{*rest}", READ.or(POST), ConnectDisabled),
        ("/v1/internal/ui/{*rest}", READ, NotImplemented("Consul's internal web UI API")),
        ("/v1/connect/ca/configuration", READ.or(WRITE), ConnectDisabled),
        ("/v1/connect/intentions", POST, NotImplemented("intentions")),
        ("/v1/connect/intentions/{*rest}", WRITE.or(MethodFilter::DELETE), NotImplemented("intentions")),
        ("/v1/tribune/takeover", READ, NoTakeover),
        ("/v1/tribune/takeover/site", READ, NoTakeover),
        ("/v1/tribune/takeover/consul-reload", WRITE, NoTakeover),
        ("/v1/tribune/takeover/{action}", WRITE, NoTakeover),
        ("/v1/tribune/takeover/jobs/{id}", READ.or(WRITE).or(MethodFilter::DELETE), NoTakeover),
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
            Self::NotImplemented(feature) => {
                ApiError::new(501, format!("{feature}: not supported by this version of Tribune"))
            }
            Self::NoTakeover => ApiError::new(404, "this agent has no takeover.http in its configuration"),
            Self::ConnectDisabled => ApiError::server_error("Connect must be enabled in order to use this endpoint"),
        }
    }
}
