//! The per-connection HTTP service: tags each request with its sender and its ID, and tracks it while in flight. A
//! client over its memory budget gets a 429 response.
//!
//! Memory is charged to the caller that the port's `CallerPolicy` names, until the last frame has been written. A task
//! that continues a request must run `in_current_request`, so that its events carry the ID.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum_core::body::Body as ResponseBody;
use axum_core::response::IntoResponse;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use tower::Service;
use tracing::{Span, debug, debug_span};
use tribune_core::acl::HostPublicKey;
use tribune_trace::{RequestId, in_request};

use crate::client_connection::ClientConnection;
use crate::client_write::{ClientWrite, WriteCompletion};
use crate::connection_activity::{ConnectionActivity, OpenStream};
use crate::limits::HTTP2_REQUEST_BYTES;
use crate::memory::MemoryShare;
use crate::outgoing_body::OutgoingBody;
use crate::refusal_log::report_excess;
use crate::request_body::RequestBody;
use crate::request_counter::CountedRequest;
use crate::request_id_header::{RequestIdPolicy, insert_request_id};
use crate::response_charge::ResponseCharge;
use crate::stranger::{SoleStream, StrangerConnection, TokenCheck};
use crate::tls::identity::PeerIdentity;

/// Approximate memory cost of a pending request, excluding its headers.
const REQUEST_BYTES: usize = 2048;
/// Approximate memory cost of a header field, excluding its name and value.
const FIELD_BYTES: usize = 64;
/// The number of fields whose table is included in the cost of a request.
const INCLUDED_FIELDS: usize = 12;
/// What each further field adds. An empty one was measured at 200 bytes, and at 590 in a request that is forwarded.
const TABLE_ENTRY_BYTES: usize = 512;
/// Maximum number of unsent refusals with a text, per connection. Further ones have no body, so they do not wait for a
/// flow-control window and hold nothing.
const EXPLAINED_REFUSALS_MAX: usize = 16;
/// Size up to which the response to a write is sent even if its client is over budget. It is about what the request
/// was charged, and holds any token or session.
const WRITE_RESPONSE_BYTES_MAX: usize = 16 << 10;

const WRITE_RESPONSE_DROPPED: &str = "The write may have been applied, but its response exceeds this server's \
                                      per-client memory limit: read pending responses, or run fewer concurrent requests";

const MEMORY_EXCEEDED: &str = "Your address has exceeded this server's per-client memory limit for requests and \
                               responses: read pending responses, or run fewer concurrent blocking queries";

/// The client's address, attached to every request as an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress(pub IpAddr);

/// Marks requests that arrived in plaintext on a TLS port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClearText;

/// A listener's request handler: any `tower` service that can be cloned per connection.
pub trait RequestHandler:
    Service<
        Request<RequestBody>,
        Response = Response<<Self as RequestHandler>::Body>,
        Error = Infallible,
        Future: Send + 'static,
    > + Clone
    + Send
    + Sync
    + 'static
{
    /// The response body type.
    type Body: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Unpin + Send + 'static;
}

impl<S, B> RequestHandler for S
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Unpin + Send + 'static,
{
    type Body = B;
}

type HandleRequest = dyn Fn(Request<RequestBody>) -> BoxFuture<'static, Response<ResponseBody>> + Send + Sync;

/// A type-erased handler, so that the HTTP code is compiled once rather than per listener.
#[derive(Clone)]
pub(crate) struct SharedHandler(Arc<HandleRequest>);

impl SharedHandler {
    /// Wraps a handler. It must always be ready, as axum's routers are, because `poll_ready` is never called.
    pub(crate) fn new(handler: impl RequestHandler) -> Self {
        Self(Arc::new(move |request| {
            let reply = handler.clone().call(request);
            Box::pin(reply.map(|Ok(response)| response.map(ResponseBody::new)))
        }))
    }

    /// Returns a handler that calls `notify` for requests to `path` and sends them an empty response.
    pub(crate) fn intercepting(self, path: &'static str, notify: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(move |request: Request<RequestBody>| {
            if request.uri().path() != path {
                return (self.0)(request);
            }
            notify();
            std::future::ready(Response::new(ResponseBody::empty())).boxed()
        }))
    }
}

/// A response as passed to hyper.
pub(crate) type OutgoingResponse = Response<OutgoingBody<ResponseBody>>;

/// A pending response.
pub(crate) type ResponseFuture = BoxFuture<'static, Result<OutgoingResponse, Infallible>>;

/// The service of one connection.
pub(crate) struct ConnectionService {
    pub(crate) handler: SharedHandler,
    pub(crate) client: ClientAddress,
    pub(crate) identity: Option<PeerIdentity>,
    pub(crate) host_key: Option<HostPublicKey>,
    pub(crate) clear_text: Option<ClearText>,
    pub(crate) activity: Arc<ConnectionActivity>,
    pub(crate) memory: Arc<MemoryShare>,
    pub(crate) stranger: Option<Arc<StrangerConnection>>,
    /// Set on ports for clients, where it tells writes from watches.
    pub(crate) tokens: Option<Arc<dyn TokenCheck>>,
    pub(crate) upload_interval: Duration,
    pub(crate) request_ids: RequestIdPolicy,
}

impl hyper::service::Service<Request<Incoming>> for ConnectionService {
    type Response = OutgoingResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let in_flight = self.activity.start_request();
        // The headers are counted before any is removed, because they share one buffer.
        let head_bytes = header_bytes(request.headers()) + uri_bytes(request.uri());
        let mut bytes = REQUEST_BYTES + head_bytes;
        let id = self.request_ids.take_id(request.headers_mut());
        let returns_id = self.request_ids == RequestIdPolicy::Assign;
        let span = match id {
            Some(id) => debug_span!("http", request_id = %id),
            None => Span::none(),
        };

        let mut stream = None;
        if request.version() == Version::HTTP_2 {
            bytes += HTTP2_REQUEST_BYTES;
            stream = Some(self.activity.open_stream());
            copy_uri(request.uri_mut());
        }
        // For HTTP/1, hyper omits the body itself.
        let wants_header_only = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        let memory = Arc::clone(&self.memory);
        let has_room = self.memory.has_room(bytes);
        let held = Arc::new(memory.reserve(bytes));
        let may_write = !request.method().is_safe();
        self.add_extensions(&mut request);
        let is_client_write = request.extensions().get::<ClientWrite>().is_some();

        let stranger = self.stranger.as_ref().filter(|stranger| stranger.is_limited());
        // Only the returned future runs with the ID, so a handler must not log or spawn before it is polled.
        let handle = |request: Request<Incoming>| {
            let write = request.extensions().get::<ClientWrite>().cloned();
            let body = |frames| {
                RequestBody::new(frames, Arc::clone(&held), self.upload_interval, stranger.cloned(), write.clone())
            };
            let reply = (self.handler.0)(request.map(body));
            match write {
                Some(write) => run_write(write, reply).boxed(),
                None => reply,
            }
        };
        let mut turn = None;
        let reply = if !has_room {
            report_refusal(self.client.0, self.identity.as_ref());
            None
        } else if let Some(stranger) = stranger {
            let reply;
            (reply, turn) = Arc::clone(stranger).serve(request, head_bytes, handle);
            Some(reply)
        } else {
            Some(handle(request))
        };
        let client = self.client.0;
        Box::pin(in_request(id, span, async move {
            let handled = match reply {
                Some(reply) => {
                    let response = reply.await;
                    drop(held);
                    match admit_response(response, &memory, client, may_write) {
                        // A 429 would tell the client that nothing has happened.
                        None if is_client_write => {
                            Some((StatusCode::INTERNAL_SERVER_ERROR, WRITE_RESPONSE_DROPPED).into_response())
                        }
                        admitted => admitted,
                    }
                }
                None => None,
            };
            let mut response = match handled {
                Some(response) => response.map(|body| OutgoingBody::new(body, Arc::clone(&memory), in_flight)),
                None => memory_exceeded(Arc::clone(&memory), in_flight, stream.as_mut()),
            };
            trace_response(&mut response, client, returns_id);
            if wants_header_only {
                response = without_body(response);
            }
            if let Some(stream) = stream {
                // The request still counts, because the body of a streamed response may keep it.
                let memory = memory.reserve(bytes + header_bytes(response.headers()));
                if response.extensions().get::<SoleStream>().is_some() {
                    turn = None;
                }
                let charge = ResponseCharge { memory, _stream: stream, _turn: turn };
                hold_until_sent(&mut response, charge, wants_header_only);
            }
            Ok(response)
        }))
    }
}

impl ConnectionService {
    fn add_extensions(&self, request: &mut Request<Incoming>) {
        request.extensions_mut().insert(self.client);
        if request.uri().query().is_some() {
            // A blocking query charges the response that it keeps while it waits.
            request.extensions_mut().insert(ClientConnection { memory: Arc::clone(&self.memory) });
        }
        if let Some(identity) = &self.identity {
            request.extensions_mut().insert(identity.clone());
        }
        if let Some(key) = &self.host_key {
            request.extensions_mut().insert(key.clone());
        }
        if let Some(clear_text) = self.clear_text {
            request.extensions_mut().insert(clear_text);
        }
        if let Some(tokens) = &self.tokens
            && !request.method().is_safe()
            && !tokens.is_watch(request.method(), request.uri())
        {
            request.extensions_mut().insert(ClientWrite::new(Arc::clone(&self.activity)));
        }
    }
}

/// Runs the handler of a write, unless a limit has ended the request first.
async fn run_write(write: ClientWrite, reply: BoxFuture<'static, Response<ResponseBody>>) -> Response<ResponseBody> {
    if !write.resume() {
        return std::future::pending().await;
    }
    let _completion = WriteCompletion(write);
    reply.await
}

/// Returns the response, unless it does not fit its client's memory.
fn admit_response(
    response: Response<ResponseBody>,
    memory: &MemoryShare,
    client: IpAddr,
    may_write: bool,
) -> Option<Response<ResponseBody>> {
    let bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(usize::MAX);
    let is_exempt = may_write && bytes <= WRITE_RESPONSE_BYTES_MAX;
    if !is_exempt && !memory.has_room(bytes) {
        report_refusal(client, None);
        return None;
    }
    Some(response)
}

/// Adds the request's ID to a response if the port returns IDs, and logs the response of a request that has one.
fn trace_response(response: &mut OutgoingResponse, client: IpAddr, returns_id: bool) {
    if returns_id {
        insert_request_id(response.headers_mut());
    }
    if RequestId::current().is_some() {
        debug!(%client, status = response.status().as_u16(), "sending HTTP response");
    }
}

fn hold_until_sent(response: &mut OutgoingResponse, charge: ResponseCharge, is_head: bool) {
    if response.body().is_end_stream() {
        charge.attach_to(response.headers_mut(), is_head);
    } else {
        response.body_mut().hold(charge);
    }
}

/// Strips a response's body and retains its `Content-Length`.
fn without_body<B: Body<Data = Bytes> + Unpin>(mut response: Response<OutgoingBody<B>>) -> Response<OutgoingBody<B>> {
    if let Some(bytes) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(bytes.into());
    }
    response.map(OutgoingBody::emptied)
}

/// Copies a URI out of the connection's read buffer, which it would otherwise keep alive.
pub(crate) fn copy_uri(uri: &mut Uri) {
    let mut copy = Uri::builder();
    if let Some(scheme) = uri.scheme_str() {
        copy = copy.scheme(scheme);
    }
    if let Some(authority) = uri.authority() {
        copy = copy.authority(authority.as_str());
    }
    if let Some(target) = uri.path_and_query() {
        copy = copy.path_and_query(target.as_str());
    }
    if let Ok(copy) = copy.build() {
        *uri = copy;
    }
}

/// Returns the memory that is charged for headers. Many short fields cost far more than their text.
pub fn header_bytes(headers: &HeaderMap) -> usize {
    let fields: usize = headers.iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len()).sum();
    fields + headers.len().saturating_sub(INCLUDED_FIELDS) * TABLE_ENTRY_BYTES
}

pub(crate) fn uri_bytes(uri: &Uri) -> usize {
    let authority = uri.authority().map_or(0, |authority| authority.as_str().len());
    authority + uri.path_and_query().map_or(0, |path| path.as_str().len())
}

fn report_refusal(client: IpAddr, identity: Option<&PeerIdentity>) {
    metrics::counter!("tribune.http.memory_refused").increment(1);
    report_excess(client, identity, "rejected a request at the memory limit");
}

fn memory_exceeded(
    memory: Arc<MemoryShare>,
    in_flight: CountedRequest,
    stream: Option<&mut OpenStream>,
) -> OutgoingResponse {
    let unsent = stream.map_or(0, OpenStream::mark_refused);
    let text = if unsent < EXPLAINED_REFUSALS_MAX { MEMORY_EXCEEDED } else { "" };
    let mut response = Response::new(OutgoingBody::from_text(text, memory, in_flight));
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_uri_is_equal_and_does_not_share_the_buffer() {
        for text in ["/v1/kv/a?raw", "https://10.0.0.1:8300/v1/kv/a?raw", "other://host/a", "http://host?a", "host:80"]
        {
            let buffer = Bytes::copy_from_slice(text.as_bytes());
            let mut uri = Uri::from_maybe_shared(buffer.clone()).unwrap();
            copy_uri(&mut uri);
            assert_eq!(uri, Uri::from_static(text));
            assert!(buffer.is_unique(), "{text}");
        }
    }
}
