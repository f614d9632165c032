//! The hickory-server [`RequestHandler`] behind every transport.
//!
//! If local data can answer a query, the handler's future is ready on its first poll. Otherwise that poll only takes a
//! permit, so that a UDP thread can move the future to a task before any lookup starts.

use std::any::Any;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;

use hickory_proto::ProtoError;
use hickory_proto::op::{Header, HeaderCounts, Message, MessageType, Metadata, OpCode};
use hickory_proto::serialize::binary::{BinDecodable, BinEncodable};
use hickory_server::net::NetError;
use hickory_server::net::runtime::{Time, TokioTime};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use parking_lot::Mutex;
use tracing::{debug, debug_span};
use tribune_core::dns::{PUBLIC_UDP_BYTES_MAX, ResponseCode, SelectedRecords};
use tribune_trace::{RequestId, in_request};

use crate::cache::DnsAnswerCache;
use crate::convert::to_hickory_code;
use crate::prepared_answer::PreparedAnswer;
use crate::query::{DnsQuery, describe_question, has_plain_question};
use crate::rate_limit::RateVerdict;
use crate::resolver::{DnsAnswer, DnsContext, DnsResolver};
use crate::response::DnsResponse;
use crate::response_buffer::DnsResponseBuffer;

/// Maximum number of additional records in a query: an EDNS record and a signature.
const ADDITIONAL_RECORDS_MAX: u16 = 2;

/// Answers the requests of one UDP socket, and of the connections that take their turn with it.
pub(crate) struct DnsHandler {
    resolver: Arc<DnsResolver>,
    /// Rarely contended, because there is a handler for each core, and none holds it while a lookup waits.
    cache: Mutex<DnsAnswerCache>,
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(&self, request: &Request, mut sender: R) -> ResponseInfo {
        // Over HTTPS, the query already has the ID that its client will receive.
        let id = RequestId::current().unwrap_or_else(RequestId::generate);
        let span = debug_span!("dns", question = describe_question(request), request_id = %id);
        // Pinned here, so that the wrapper does not copy the large future.
        let responding = pin!(self.respond(request, &mut sender));
        in_request(Some(id), span, responding).await
    }
}

impl DnsHandler {
    /// Creates a handler whose cache has generations of about `cache_bytes_max`.
    pub(crate) fn new(resolver: Arc<DnsResolver>, cache_bytes_max: usize) -> Self {
        Self { resolver, cache: Mutex::new(DnsAnswerCache::new(cache_bytes_max)) }
    }

    pub(crate) fn resolver(&self) -> &DnsResolver {
        &self.resolver
    }

    /// Parses and handles a packet. Returns the response, if it gets one.
    pub(crate) async fn answer_packet(&self, packet: Vec<u8>, peer: SocketAddr, protocol: Protocol) -> Option<Vec<u8>> {
        let header = Header::from_bytes(&packet).ok()?;
        // Answering a response could start an endless loop.
        if header.message_type != MessageType::Query {
            return None;
        }
        let Some(request) = parse_request(packet, header.counts, peer, protocol) else {
            return self.reject_packet(&header, peer.ip(), protocol);
        };
        let buffer = DnsResponseBuffer::default();
        self.handle_request::<_, TokioTime>(&request, buffer.clone()).await;
        buffer.take()
    }

    async fn respond<R: ResponseHandler>(&self, request: &Request, sender: &mut R) -> ResponseInfo {
        let unanswered = || ResponseInfo::from(error_header(&request.metadata, ResponseCode::ServFail));
        let client = request.src().ip();
        let mut context = self.resolver.context();
        let answer = match self.limit_rate(&context, client, request.protocol()) {
            RateVerdict::Send => self.find_answer(request, &mut context).await,
            // A real client repeats the query over TCP, which the sender of a spoofed one cannot.
            RateVerdict::Slip => DnsAnswer::UseTcp,
            RateVerdict::Drop => return unanswered(),
        };
        match send_answer(request, &context, answer, sender).await {
            Ok(sent) => {
                debug!(%client, code = ?sent.response_code, answers = sent.counts().answers, "sending DNS response");
                sent
            }
            Err(error) => {
                debug!(%client, %error, "failed to send DNS response");
                unanswered()
            }
        }
    }

    fn reject_packet(&self, header: &Header, client: IpAddr, protocol: Protocol) -> Option<Vec<u8>> {
        if self.limit_rate(&self.resolver.context(), client, protocol) == RateVerdict::Drop {
            return None;
        }
        let code = if header.op_code == OpCode::Query { ResponseCode::FormErr } else { ResponseCode::NotImp };
        error_header(&header.metadata, code).to_bytes().ok()
    }

    fn limit_rate(&self, context: &DnsContext, client: IpAddr, protocol: Protocol) -> RateVerdict {
        // The limit prevents amplification attacks, which need a source address that can be spoofed.
        if protocol != Protocol::Udp || context.config.trusts(client) {
            return RateVerdict::Send;
        }
        let verdict = self.resolver.rate_limiter.count_answer(&context.config.rate_limit, client, context.now);
        if verdict != RateVerdict::Send {
            debug!(%client, ?verdict, "client exceeds the DNS response rate limit");
            metrics::counter!("dns.rate_limited").increment(1);
            context.config.limited_client.note(client, "dropping DNS answers over the rate limit");
        }
        verdict
    }

    pub(crate) async fn find_answer(&self, request: &Request, context: &mut DnsContext) -> DnsAnswer {
        let query = match DnsQuery::new(request) {
            Ok(query) => query,
            Err(code) => return DnsAnswer::Prepared(PreparedAnswer::from_code(code)),
        };
        let resolved = self.resolver.resolve(context, &mut self.cache.lock(), query);
        match resolved {
            Ok(prepared) => DnsAnswer::Prepared(prepared),
            Err(deferred) => {
                // A waiting query must not keep an old state in memory.
                context.state = None;
                // This ends the first poll, so that the lookup runs in a task and not on the thread that reads UDP.
                tokio::task::yield_now().await;
                self.resolver.run_deferred(deferred, query).await
            }
        }
    }
}

/// Parses a packet with one question. The section counts are checked first because they determine how much hickory
/// allocates.
fn parse_request(packet: Vec<u8>, counts: HeaderCounts, peer: SocketAddr, protocol: Protocol) -> Option<Request> {
    let HeaderCounts { queries: 1, answers: 0, authorities: 0..=1, additionals: 0..=ADDITIONAL_RECORDS_MAX } = counts
    else {
        return None;
    };
    Request::from_bytes(packet, peer, protocol).ok().filter(has_plain_question)
}

fn error_header(request: &Metadata, code: ResponseCode) -> Header {
    let mut metadata = Metadata::response_from_request(request);
    metadata.response_code = to_hickory_code(code);
    Header { metadata, counts: HeaderCounts::default() }
}

async fn send_answer<R: ResponseHandler>(
    request: &Request,
    context: &DnsContext,
    answer: DnsAnswer,
    sender: &mut R,
) -> Result<ResponseInfo, NetError> {
    let packet = match answer {
        DnsAnswer::Prepared(prepared) => {
            let response = DnsResponse::new(request, context, &prepared);
            response.encode(&response.select_records())?
        }
        DnsAnswer::Relayed(packet) if may_relay(request, context, &packet) => packet,
        DnsAnswer::Relayed(_) | DnsAnswer::UseTcp => {
            let empty = PreparedAnswer::from_code(ResponseCode::NoError);
            DnsResponse::new(request, context, &empty).encode(&SelectedRecords::truncated())?
        }
    };

    // Encoding a response again can exceed the client's size limit, and invalidates another server's TSIG signature.
    if let Some(buffer) = as_own_buffer(sender) {
        let header = Header::from_bytes(&packet).map_err(ProtoError::from)?;
        buffer.put(packet);
        return Ok(header.into());
    }
    Box::pin(send_decoded(request, packet, sender)).await
}

/// Returns whether another server's response may be sent. That server has applied the client's own size limit.
fn may_relay(request: &Request, context: &DnsContext, packet: &[u8]) -> bool {
    request.protocol() != Protocol::Udp
        || packet.len() <= usize::from(PUBLIC_UDP_BYTES_MAX)
        || context.config.client_limits(request).is_trusted
}

/// Sends a response through one of hickory's own transports, which take only records.
async fn send_decoded<R: ResponseHandler>(
    request: &Request,
    packet: Vec<u8>,
    sender: &mut R,
) -> Result<ResponseInfo, NetError> {
    let message = Message::from_vec(&packet).map_err(ProtoError::from)?;
    let sending = sender.send_response(MessageResponseBuilder::new(&request.queries, message.edns.as_ref()).build(
        message.metadata,
        &message.answers,
        &message.authorities,
        std::iter::empty(),
        &message.additionals,
    ));
    sending.await
}

/// Returns the sender as that of our transports. hickory's trait cannot send bytes.
fn as_own_buffer<R: ResponseHandler>(sender: &mut R) -> Option<&mut DnsResponseBuffer> {
    (sender as &mut dyn Any).downcast_mut()
}

#[cfg(test)]
mod tests;
