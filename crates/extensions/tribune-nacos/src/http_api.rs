//! The HTTP APIs `/v1` and `/v2`, and the login that all versions use.

mod configs;
mod envelope;
mod listener;
mod naming;
mod parameters;

use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use serde::Serialize;
use serde_json::json;
use tribune_api::QueryParameters;
use tribune_net::{ClientAddress, RequestBody, collect_body};

use crate::agent_api::NacosCaller;
use crate::error::{Error, count_request};
use crate::server::{BODY_BYTES_MAX, BODY_TIMEOUT, NacosServer};
use envelope::{v2_error_response, v2_response};
use parameters::RequestParameters;

/// Seconds after which clients log in again, as in Nacos. The token itself does not expire then.
const LOGIN_TTL_SECONDS: u32 = 18_000;

const LOGIN_PATHS: [&str; 3] = ["/nacos/v3/auth/user/login", "/nacos/v1/auth/users/login", "/nacos/v1/auth/login"];

/// The path of the long poll for changed configurations.
pub const LISTENER_PATH: &str = "/nacos/v1/cs/configs/listener";

const ACCESS_TOKEN: &str = "accessToken";

type HttpResponse = Response<Full<Bytes>>;

/// Returns the token in the URL or the headers of a request. It can also be in the body.
pub fn find_access_token<'a>(query: &'a QueryParameters, headers: &'a HeaderMap) -> Option<&'a str> {
    query.get_non_empty(ACCESS_TOKEN).or_else(|| headers.get(ACCESS_TOKEN)?.to_str().ok())
}

pub(crate) async fn handle(server: &NacosServer, request: Request<RequestBody>) -> HttpResponse {
    let is_v2 = request.uri().path().starts_with("/nacos/v2/");
    let result = server.unless_stopped(route(server, request)).await;
    count_request("http", result.as_ref().err());
    result.unwrap_or_else(|error| {
        let enveloped = if is_v2 { v2_error_response(&error).ok() } else { None };
        let mut response = enveloped.unwrap_or_else(|| text_response(error.to_string()));
        *response.status_mut() = match error {
            Error::Invalid(_) => StatusCode::BAD_REQUEST,
            Error::Denied(_) => StatusCode::FORBIDDEN,
            Error::NotFound(_) | Error::Unsupported(_) => StatusCode::NOT_FOUND,
            Error::Conflict(_) | Error::NoStream | Error::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        response
    })
}

async fn route(server: &NacosServer, request: Request<RequestBody>) -> Result<HttpResponse, Error> {
    let address = client_address(&request);
    let connection = request.body().connection();
    let (head, body) = request.into_parts();
    let mut body = body.with_token_inside();
    let collected = collect_body(&mut body, BODY_BYTES_MAX, BODY_TIMEOUT).await;
    let form = collected.map_err(|error| Error::Invalid(error.to_string()))?;
    let parameters = &RequestParameters::new(&head, &form)?;
    drop(form);

    let method = head.method.as_str();
    let path = head.uri.path();
    let is_login = method == "POST" && LOGIN_PATHS.contains(&path);
    let token = if is_login { parameters.text("password") } else { parameters.text_or_header(ACCESS_TOKEN) };
    let caller = &NacosCaller { token: server.api.parse_token(token)?, address, connection };
    server.api.recognize(caller).await;
    body.require_token().map_err(|error| Error::Denied(error.to_string()))?;
    drop(body);
    if is_login {
        return log_in(server, caller, parameters).await;
    }

    let response = Box::pin(dispatch(server, caller, method, path, parameters));
    // Writes are charged by the API, and listeners by their watches. Probes must work on a full agent.
    if method == "GET" && !path.contains("/console/health/") {
        return server.api.read_within_share(caller, response).await;
    }
    response.await
}

async fn dispatch(
    server: &NacosServer,
    caller: &NacosCaller,
    method: &str,
    path: &str,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    if let Some((version, resource)) = naming::split_path(path) {
        let request = naming::NamingRequest { server, caller, parameters, version };
        return request.handle(method, resource).await;
    }
    match (method, path.strip_prefix("/nacos/").unwrap_or_default()) {
        ("GET", "v1/console/health/liveness") => Ok(text_response("OK".to_owned())),
        ("GET", "v2/console/health/liveness") => v2_response(&"ok"),
        ("GET", "v1/console/health/readiness") => check_ready(server).await.map(|()| text_response("OK".to_owned())),
        ("GET", "v2/console/health/readiness") => check_ready(server).await.and_then(|()| v2_response(&"ok")),
        (_, path @ ("v1/cs/configs" | "v2/cs/config" | "v2/cs/config/searchDetail")) => {
            configs::handle(server, caller, method, path, parameters).await
        }
        ("POST", _) if path == LISTENER_PATH => listener::listen(server, caller, parameters).await.map(text_response),
        _ => Err(Error::Unsupported(format!("{method} {path}"))),
    }
}

/// The password is the secret of a token, and also serves as the access token.
async fn log_in(
    server: &NacosServer,
    caller: &NacosCaller,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    if server.api.has_access_control() {
        let missing = || Error::Denied("the password must be the secret of an ACL token".to_owned());
        server.api.authorize(Some(caller.token.as_ref().ok_or_else(missing)?)).await?;
    }
    // Also without ACLs, because clients keep the token for hours and ACLs may be enabled meanwhile.
    let token = parameters.get("password").unwrap_or("anonymous");
    let username = parameters.text("username");
    json_response(
        &json!({"accessToken": token, "tokenTtl": LOGIN_TTL_SECONDS, "globalAdmin": false, "username": username}),
    )
}

/// Fails with the reason unless the agent reports itself as ready.
async fn check_ready(server: &NacosServer) -> Result<(), Error> {
    server.api.get("/v1/tribune/ready", None).await.map(drop)
}

pub(crate) fn client_address<B>(request: &Request<B>) -> IpAddr {
    request.extensions().get::<ClientAddress>().map_or(Ipv4Addr::UNSPECIFIED.into(), |client| client.0)
}

fn text_response(text: String) -> HttpResponse {
    typed_response("text/plain;charset=UTF-8", text)
}

fn json_response(value: &impl Serialize) -> Result<HttpResponse, Error> {
    let text = serde_json::to_string(value).map_err(|error| Error::Failed(error.to_string()))?;
    Ok(typed_response("application/json;charset=UTF-8", text))
}

fn typed_response(content_type: &'static str, body: String) -> HttpResponse {
    let mut response = Response::new(Full::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
