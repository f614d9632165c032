//! The gRPC API of Nacos 2 and 3. A client opens one stream, on which it receives pushes, and makes unary calls on the
//! same TCP connection. Errors are reported in the response's JSON, not in the gRPC status.

mod calls;
mod fields;
mod payload;
mod pushes;
mod receipts;
mod stream;

use std::sync::Arc;

use http::{Request, Response, Version};
use http_body_util::Full;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tower::service_fn;
use tribune_net::{RequestBody, SoleStream, collect_body};

use crate::agent_api::NacosCaller;
use crate::http_api::client_address;
use crate::server::{BODY_BYTES_MAX, BODY_TIMEOUT, NacosServer};
use payload::{Payload, PayloadCodec};

pub(crate) use stream::OpenStreams;

/// Maximum size of a message from the client on its stream, which carries only its labels and acknowledgements.
const STREAM_MESSAGE_BYTES_MAX: usize = 32 * 1024;

pub(crate) async fn handle(server: &Arc<NacosServer>, request: Request<RequestBody>) -> Response<Body> {
    let address = client_address(&request);
    let connection = request.body().connection();
    // Browsers use HTTP/2 only with TLS, so this also keeps web pages out.
    let path = if request.version() == Version::HTTP_2 { request.uri().path() } else { "" };
    match path {
        "/Request/request" => {
            let (head, body) = request.into_parts();
            let mut body = body.with_token_inside();
            let message = match collect_body(&mut body, BODY_BYTES_MAX, BODY_TIMEOUT).await {
                Ok(message) => Full::new(message),
                Err(error) => return Status::resource_exhausted(error.to_string()).into_http(),
            };
            let call = service_fn(async |request: tonic::Request<Payload>| {
                let payload = request.into_inner();
                // A stranger's large call must show its token before any more of it is decoded.
                if body.require_token().is_err() {
                    let token = server.api.parse_token(payload.token()).unwrap_or_default();
                    server.api.recognize(&NacosCaller { token, address, connection: connection.clone() }).await;
                }
                if let Err(error) = body.require_token() {
                    return Err(Status::resource_exhausted(error.to_string()));
                }
                Ok(tonic::Response::new(calls::handle(server, address, &connection, payload).await))
            });
            let mut grpc = Grpc::new(PayloadCodec).max_decoding_message_size(BODY_BYTES_MAX);
            grpc.unary(call, Request::from_parts(head, message)).await
        }
        "/BiRequestStream/requestBiStream" => {
            let open = service_fn(|request: tonic::Request<Streaming<Payload>>| {
                std::future::ready(
                    stream::open(server, connection.id(), request.into_inner()).map(tonic::Response::new),
                )
            });
            let mut grpc = Grpc::new(PayloadCodec).max_decoding_message_size(STREAM_MESSAGE_BYTES_MAX);
            let mut response = grpc.streaming(open, request.map(RequestBody::into_stream)).await;
            // A client opens this stream before it sends its token, so many of them must not use up an address's requests.
            response.extensions_mut().insert(SoleStream);
            response
        }
        _ => Status::unimplemented("this port serves only the gRPC API of Nacos").into_http(),
    }
}
