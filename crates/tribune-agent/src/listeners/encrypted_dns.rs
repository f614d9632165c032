//! DNS over TLS and over HTTPS. Both use the HTTPS certificate and connection limits in front of the DNS server.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use tokio_util::sync::CancellationToken;
use tribune_dns::DnsServer;
use tribune_net::{Acceptor, ClientAddress, RequestBody, SecuredStream, StreamHandler, collect_body};

/// The ALPN identifier of DNS over TLS.
const PROTOCOL: &[u8] = b"dot";
/// Maximum size of a DNS message.
const MESSAGE_BYTES_MAX: usize = 65_535;
/// Timeout for receiving a message, which spans at most a few packets.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves DNS over TLS until `stop`.
pub(crate) async fn serve_dns_over_tls(acceptor: Acceptor, server: DnsServer, stop: CancellationToken) {
    let handler: StreamHandler = Arc::new(move |stream: SecuredStream, client: IpAddr| {
        let server = server.clone();
        Box::pin(async move { server.serve_secured(stream, client).await })
    });
    acceptor.serve_streams(PROTOCOL, handler, stop.cancelled_owned()).await;
}

/// Serves DNS over HTTPS until `stop`.
pub(crate) async fn serve_dns_over_https(acceptor: Acceptor, server: DnsServer, stop: CancellationToken) {
    let service = tower::service_fn(move |request| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(answer_request(request, &server).await.map(Full::new)) }
    });
    acceptor.serve(service, stop.cancelled_owned()).await;
}

async fn answer_request(request: Request<RequestBody>, server: &DnsServer) -> Response<Bytes> {
    let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
    let (head, body) = request.into_parts();
    match collect_body(body, MESSAGE_BYTES_MAX, MESSAGE_TIMEOUT).await {
        Ok(body) => {
            let client = client.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            server.answer_request(Request::from_parts(head, body), client).await
        }
        Err(error) => {
            let mut response = Response::new(Bytes::from(error.to_string()));
            *response.status_mut() = error.status();
            response
        }
    }
}
