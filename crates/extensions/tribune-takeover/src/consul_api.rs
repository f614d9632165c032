//! The HTTP client for a Consul agent.
//!
//! It uses hyper directly, because a proxy must send paths as they are. reqwest resolves `..`, with which a key could
//! reach another endpoint.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use flate2::read::GzDecoder;
use futures::future::BoxFuture;
use http::header::{CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Method, StatusCode, Uri, Version};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls_pki_types::ServerName;
use tribune_api::headers;
use tribune_api::request_token::{token_header_value, token_or_anonymous};
use tribune_client::{AgentHost, ClientTls};
use tribune_core::acl::TokenSecret;
use tribune_net::collect_body;

/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval of TCP keepalive probes, which end a blocking query to a host that has vanished.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum number of idle connections. Consul counts them against `http_max_conns_per_client`.
const IDLE_CONNECTIONS_MAX: usize = 32;

/// Timeout of Tribune's own calls. The longest restores a snapshot.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum size of a response to such a call, in bytes: that of the largest state that Raft can restore.
const RESPONSE_BYTES_MAX: usize = u32::MAX as usize;

/// Maximum number of requests for one snapshot.
const SNAPSHOT_ATTEMPTS: usize = 3;

/// The address of a Consul agent's HTTP API, and the certificates for it.
#[derive(Debug, Clone)]
pub struct ConsulEndpoint {
    /// The scheme, host and port.
    pub url: Uri,
    /// The certificates for an `https` URL.
    pub tls: ClientTls,
}

/// A client for one Consul agent. Clones share their connections.
#[derive(Clone)]
pub struct ConsulApi {
    url: Uri,
    client: Client<HttpsConnector<HttpConnector<ConsulHost>>, Body>,
}

/// Resolves the agent's host. Most calls have a shorter timeout than a lookup takes while a name server is dead.
#[derive(Clone)]
struct ConsulHost(AgentHost);

/// A failed request.
#[derive(Debug)]
pub(crate) struct ConsulFailure {
    /// The status of the response, if there was one.
    pub(crate) status: Option<StatusCode>,
    /// Whether the request is known not to have been sent.
    pub(crate) is_unsent: bool,
    pub(crate) text: String,
}

impl From<ConsulFailure> for String {
    fn from(failure: ConsulFailure) -> Self {
        failure.text
    }
}

impl tower::Service<Name> for ConsulHost {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        let host = self.0.clone();
        Box::pin(async move { Ok(host.addresses().await?.into_iter()) })
    }
}

impl ConsulApi {
    /// Creates a client. Fails if the certificates are unusable.
    pub fn new(endpoint: &ConsulEndpoint) -> Result<Self, String> {
        let host = AgentHost::new(endpoint.url.host().unwrap_or_default());
        let mut tcp = HttpConnector::new_with_resolver(ConsulHost(host));
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));

        let tls = endpoint.tls.to_rustls().map_err(|error| error.to_string())?;
        let mut connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        if let Some(name) = &endpoint.tls.server_name {
            let name = ServerName::try_from(name.clone()).map_err(|error| format!("server name: {error}"))?;
            connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
        }

        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .http1_title_case_headers(true)
            .build(connector.enable_http1().wrap_connector(tcp));
        Ok(Self { url: endpoint.url.clone(), client })
    }

    /// Returns the host of the agent's URL.
    pub(crate) fn host(&self) -> &str {
        self.url.host().unwrap_or_default()
    }

    /// Returns the port of the agent's URL, if it has one.
    pub(crate) fn port(&self) -> Option<u16> {
        self.url.port_u16()
    }

    /// Passes a request to Consul and returns its response, with a streaming body.
    pub(crate) async fn forward(&self, request: Request) -> Result<Response, ConsulFailure> {
        let (mut head, body) = request.into_parts();
        let mut target = self.url.clone().into_parts();
        target.path_and_query = head.uri.path_and_query().cloned();
        head.uri = Uri::from_parts(target).map_err(|error| self.failure(&error, true))?;
        head.version = Version::HTTP_11;
        head.extensions.clear();
        remove_connection_headers(&mut head.headers);
        let response = self.client.request(Request::from_parts(head, body)).await;
        let mut response = response.map_err(|error| self.failure(&error, error.is_connect()))?.map(Body::new);
        *response.version_mut() = Version::default();
        response.extensions_mut().clear();
        remove_connection_headers(response.headers_mut());
        Ok(response)
    }

    /// Returns a snapshot archive. Consul's leader sometimes resets the connection over which it sends one to the agent.
    /// An agent that has begun its response by then ends it early, with the status 200.
    pub(crate) async fn snapshot(&self, token: &TokenSecret) -> Result<Bytes, ConsulFailure> {
        let mut attempt = 1;
        loop {
            match self.get("/v1/snapshot", token).await {
                Err(failure) if attempt < SNAPSHOT_ATTEMPTS && failure.text.contains("connection reset") => {
                    tracing::debug!(attempt, "requesting the snapshot again because a connection was reset");
                }
                Ok(response) if attempt < SNAPSHOT_ATTEMPTS && !is_whole_gzip(response.body().clone()).await => {
                    tracing::debug!(attempt, "requesting the snapshot again because it is incomplete");
                }
                response => return Ok(response?.into_body()),
            }
            attempt += 1;
        }
    }

    /// Sends a request and returns the response, if its status is 200. Without a token, Consul uses its default one.
    pub(crate) async fn call(
        &self,
        method: Method,
        target: &str,
        token: Option<&TokenSecret>,
        body: impl Into<Bytes>,
    ) -> Result<http::Response<Bytes>, ConsulFailure> {
        let request = Request::builder().method(&method).uri(target).body(Body::from(body.into()));
        let mut request = request.map_err(|error| self.failure(&error, true))?;
        token.into_iter().for_each(|token| set_token(request.headers_mut(), token));
        let sent = tokio::time::timeout(CALL_TIMEOUT, self.forward(request)).await;
        let (head, body) = sent.map_err(|error| self.failure(&error, false))??.into_parts();
        let body = collect_body(body, RESPONSE_BYTES_MAX, CALL_TIMEOUT).await;
        let body = body.map_err(|error| self.failure(&error, false))?;
        if head.status == StatusCode::OK {
            return Ok(http::Response::from_parts(head, body));
        }

        let path = target.split('?').next().unwrap_or(target);
        let message = String::from_utf8_lossy(&body);
        let text =
            format!("Consul responded to {method} {path} with {}: {:.300}", head.status.as_u16(), message.trim());
        Err(ConsulFailure { status: Some(head.status), is_unsent: false, text })
    }

    /// Sends a `GET` without a body. See [`Self::call`].
    pub(crate) async fn get(&self, target: &str, token: &TokenSecret) -> Result<http::Response<Bytes>, ConsulFailure> {
        self.call(Method::GET, target, Some(token), Bytes::new()).await
    }

    /// Returns `false` if Consul says that its ACLs are disabled.
    pub(crate) async fn has_acls(&self) -> bool {
        let response = self.get("/v1/acl/token/self", &TokenSecret::ANONYMOUS).await;
        !response.is_err_and(|failure| failure.status == Some(StatusCode::UNAUTHORIZED))
    }

    /// Returns the `X-Consul-Index` of a read, which may find nothing.
    pub(crate) async fn index_of(&self, target: &str, token: &TokenSecret) -> Result<u64, String> {
        let mut request = Request::get(target).body(Body::empty()).map_err(|error| error.to_string())?;
        set_token(request.headers_mut(), token);
        let response = tokio::time::timeout(CALL_TIMEOUT, self.forward(request)).await;
        let response = response.map_err(|error| self.failure(&error, false))??;
        let index = response.headers().get(headers::INDEX).and_then(|value| value.to_str().ok()?.parse().ok());
        let is_read = [StatusCode::OK, StatusCode::NOT_FOUND].contains(&response.status());
        match index {
            Some(index) if is_read => Ok(index),
            _ => Err(format!("Consul responded to GET {target} with {}", response.status())),
        }
    }

    fn failure(&self, error: &dyn std::error::Error, is_unsent: bool) -> ConsulFailure {
        let cause = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
        let address = self.url.authority().map_or("", |authority| authority.as_str());
        ConsulFailure { status: None, is_unsent, text: format!("no response from Consul at {address}: {cause}") }
    }
}

/// Sets the token header. A secret that is invalid in a header becomes one that Consul does not know.
pub(crate) fn set_token(headers: &mut HeaderMap, token: &TokenSecret) {
    // Consul takes a blank header for none, and grants its agent's default token.
    let is_blank = token.expose_secret().trim().is_empty();
    // The secret of a host or its operator means nothing to Consul, which would log or store it.
    let token = if is_blank || token.is_of_host() { TokenSecret::ANONYMOUS } else { token.clone() };
    headers.insert(headers::TOKEN, token_header_value(token.expose_secret()));
}

/// Returns the token of a request, or the anonymous one. Consul would otherwise grant its agent's default token.
pub(crate) fn request_token(request: &Request) -> TokenSecret {
    let query = tribune_api::QueryParameters::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
    token_or_anonymous(&query, request.headers())
}

async fn is_whole_gzip(archive: Bytes) -> bool {
    let unpack = move || io::copy(&mut GzDecoder::new(archive.as_ref()), &mut io::sink());
    matches!(tokio::task::spawn_blocking(unpack).await, Ok(Ok(_)))
}

fn remove_connection_headers(headers: &mut HeaderMap) {
    for name in [CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_token_does_not_become_the_default_token_of_consul() {
        for (secret, expected) in [("", "anonymous"), (" ", "anonymous"), ("\t ", "anonymous"), ("a", "a")] {
            let mut sent = HeaderMap::new();
            set_token(&mut sent, &TokenSecret::new(secret));
            assert_eq!(sent[headers::TOKEN], expected);
        }
    }

    #[test]
    fn the_secret_of_a_host_is_never_sent() {
        let host = TokenSecret::for_host([7; 16]);
        for secret in [host.to_operator(), host] {
            let mut sent = HeaderMap::new();
            set_token(&mut sent, &secret);
            assert_eq!(sent[headers::TOKEN], "anonymous");
        }
    }

    #[tokio::test]
    async fn a_snapshot_is_requested_again_after_a_reset() {
        use std::io::{BufRead as _, BufReader, Write as _};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(b"archive").unwrap();
        let archive = gzip.finish().unwrap();
        let reset = b"read: connection reset by peer".to_vec();
        let responses = [(500, reset), (200, archive[..archive.len() / 2].to_vec()), (200, archive.clone())];
        std::thread::spawn(move || {
            for (status, body) in responses {
                let (mut socket, _) = listener.accept().unwrap();
                BufReader::new(&socket).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                write!(socket, "HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n").unwrap();
                socket.write_all(&body).unwrap();
            }
        });
        let consul = ConsulApi::new(&ConsulEndpoint { url, tls: ClientTls::default() }).unwrap();
        assert_eq!(consul.snapshot(&TokenSecret::ANONYMOUS).await.unwrap(), archive);
    }
}
