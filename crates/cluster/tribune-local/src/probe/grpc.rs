//! gRPC checks: one call to `grpc.health.v1.Health/Check`.

use http::header::USER_AGENT;
use http::{HeaderValue, Request, StatusCode, Uri};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::Status;
use tonic::body::Body;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tribune_core::CheckDefinition;
use tribune_core::check::PROBE_HEADER;

use super::ProbeResult;
use super::dial::Dialer;
use super::h2ping::connect_stream;
use super::tls::ProbeTls;

/// Maximum response size. The message is two bytes, so anything over this limit is not a health response.
const RESPONSE_BYTES_MAX: usize = 4096;

pub(super) async fn probe(
    definition: &CheckDefinition,
    dialer: &Dialer,
    tls: &ProbeTls,
    quotes_response: bool,
) -> ProbeResult {
    let target = definition.grpc.as_str();
    match request_health(definition, dialer, tls, quotes_response).await.map(ServingStatus::try_from) {
        Ok(Ok(ServingStatus::Serving)) => ProbeResult::passing(format!("gRPC check {target}: success")),
        Ok(status) => {
            let name = status.map_or("unrecognized", |status| status.as_str_name());
            ProbeResult::critical(format!("gRPC {target} serving status: {name}"))
        }
        Err(error) => ProbeResult::critical(format!("gRPC check {target}: {error}")),
    }
}

async fn request_health(
    definition: &CheckDefinition,
    dialer: &Dialer,
    tls: &ProbeTls,
    quotes_response: bool,
) -> Result<i32, String> {
    let (address, service) = split_target(&definition.grpc);
    let origin = request_origin(definition, &address)?;
    let tls = definition.grpc_use_tls.then_some(tls);
    let stream = TokioIo::new(connect_stream(&address, definition, dialer, tls).await?);

    // hyper's tasks end when the client is dropped.
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.map_err(|it| it.to_string())?;
    let transport = tower::service_fn(move |mut request: Request<Body>| {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static("Consul Health Check"));
        request.headers_mut().insert(PROBE_HEADER, HeaderValue::from_static("1"));
        let response = sender.send_request(request);
        async move {
            match response.await.map_err(|error| Status::unavailable(error.to_string()))? {
                response if response.status() == StatusCode::OK => Ok(response),
                response => Err(Status::unknown(format!("the server returned HTTP status {}", response.status()))),
            }
        }
    });

    let mut client = HealthClient::with_origin(transport, origin).max_decoding_message_size(RESPONSE_BYTES_MAX);
    tokio::select! {
        response = client.check(HealthCheckRequest { service: service.to_owned() }) => match response {
            Ok(response) => Ok(response.into_inner().status),
            Err(status) => {
                let message = if quotes_response { status.message() } else { status.code().description() };
                Err(format!("rpc error: code {}: {message}", i32::from(status.code())))
            }
        },
        Err(error) = connection => Err(error.to_string()),
    }
}

/// Returns the address and the service. In gRPC, an empty host is `localhost`, also for the server's certificate.
fn split_target(target: &str) -> (String, &str) {
    let (address, service) = target.split_once('/').unwrap_or((target, ""));
    let address = if address.starts_with(':') { format!("localhost{address}") } else { address.to_owned() };
    (address, service)
}

/// Returns the scheme and the authority. Proxies route by the authority, so it is the TLS server name if possible.
fn request_origin(definition: &CheckDefinition, address: &str) -> Result<Uri, String> {
    if definition.grpc_use_tls
        && !definition.tls_server_name.is_empty()
        && let Ok(origin) = format!("https://{}", definition.tls_server_name).parse::<Uri>()
    {
        return Ok(origin);
    }
    let scheme = if definition.grpc_use_tls { "https" } else { "http" };
    format!("{scheme}://{address}").parse::<Uri>().map_err(|error| format!("invalid address: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_authority_is_the_tls_server_name_or_the_address() {
        for (target, grpc_use_tls, name, expected) in [
            ("10.0.0.1:1/a/b", true, "web.test", "https://web.test/"),
            ("10.0.0.1:1", false, "web.test", "http://10.0.0.1:1/"),
            ("[::1]:1", true, "::1", "https://[::1]:1/"),
            (":1/a", true, "", "https://localhost:1/"),
        ] {
            let definition = CheckDefinition { grpc_use_tls, tls_server_name: name.into(), ..Default::default() };
            assert_eq!(request_origin(&definition, &split_target(target).0).unwrap().to_string(), expected);
        }
    }
}
