//! gRPC checks: one call to `grpc.health.v1.Health/Check`.

use http::header::USER_AGENT;
use http::{HeaderValue, Request, StatusCode};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::Status;
use tonic::body::Body;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tribune_core::check::PROBE_HEADER;
use tribune_core::{CheckDefinition, fill_empty_host};

use super::ProbeResult;
use super::h2ping::connect_stream;
use super::tls::ProbeTls;

/// Maximum response size. The message is two bytes, so anything over this limit is not a health response.
const RESPONSE_BYTES_MAX: usize = 4096;

pub(super) async fn probe(definition: &CheckDefinition, tls: &ProbeTls) -> ProbeResult {
    let target = definition.grpc.as_str();
    match request_health(definition, tls).await.map(ServingStatus::try_from) {
        Ok(Ok(ServingStatus::Serving)) => ProbeResult::passing(format!("gRPC check {target}: success")),
        Ok(status) => {
            let name = status.map_or("unrecognized", |status| status.as_str_name());
            ProbeResult::critical(format!("gRPC {target} serving status: {name}"))
        }
        Err(error) => ProbeResult::critical(format!("gRPC check {target}: {error}")),
    }
}

async fn request_health(definition: &CheckDefinition, tls: &ProbeTls) -> Result<i32, String> {
    let target = fill_empty_host(&definition.grpc);
    let (address, service) = target.split_once('/').unwrap_or((&target, ""));
    let scheme = if definition.grpc_use_tls { "https" } else { "http" };
    let origin = format!("{scheme}://{address}").parse().map_err(|error| format!("invalid address: {error}"))?;
    let stream = TokioIo::new(connect_stream(address, definition, definition.grpc_use_tls.then_some(tls)).await?);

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
            Err(status) => Err(format!("rpc error: code {}: {}", i32::from(status.code()), status.message())),
        },
        Err(error) = connection => Err(error.to_string()),
    }
}
