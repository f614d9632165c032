//! The call with which a datacenter follows a prefix of another's keys. It carries no token: the source decides by the
//! caller's certificate and its own grants. Only the gateway serves it: see [`NodeCall::KvCopy`].
//!
//! The call shares its connection with all other requests between the two datacenters, so a page travels in parts that
//! are small for the line. `batch` keeps the pages at the source meanwhile, and `download` joins their parts.

mod batch;
mod download;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::debug;
use tribune_core::federation::DatacenterTrust;
use tribune_core::kv_replication::{
    KvCopyFailure, KvCopyPage, KvCopyPosition, KvOrigin, KvSourcePage, KvSourceRequest, KvSourceSummary,
};
use tribune_core::{Authority, DatacenterName, KvKey, ReadConsistency, State, Topic};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallRequest, WAIT_MAX, call_server, decode_message, wait_ms};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::encoded_response;

use crate::forwarder::Forwarder;
use crate::remote_caller::RemoteCaller;
use batch::{KvBatch, KvPagePart, KvPartRequest};
pub use download::{KvDownload, KvReceivedPage};

/// Size after which no further key is added to a page. A page is one log entry, and this is half of a batch of entries.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// A request about a prefix.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KvCopyRequest {
    prefix: KvKey,
    position: KvCopyPosition,
    /// Maximum time to wait for a change, in milliseconds.
    wait_ms: u64,
    /// An older source ignores this, and sends a page.
    #[serde(default)]
    wanted: KvCopyWish,
    #[serde(default)]
    wants_checksum: bool,
}

/// What a [`KvCopyRequest`] is for.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
enum KvCopyWish {
    /// The page after the position, in one piece.
    #[default]
    Page,
    /// A part of that page.
    Part(KvPartRequest),
    /// No keys.
    Summary,
}

/// The response to a [`KvCopyRequest`]. An older version decodes it as a `Result`, and gets only those two variants.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum KvCopyReply {
    #[serde(rename = "Ok")]
    Page(KvCopyPage),
    #[serde(rename = "Err")]
    Failure(KvCopyFailure),
    Part(KvPagePart),
    Summary(KvSourceSummary),
}

/// A response, with the position from which it is worth waiting for a change if it has none.
struct KvSourceResponse {
    reply: KvCopyReply,
    unchanged_at: Option<KvCopyPosition>,
}

impl CallRequest for KvCopyRequest {
    const CALL: NodeCall = NodeCall::KvCopy;
    type Reply = KvCopyReply;

    fn wait(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.wait_ms).min(WAIT_MAX))
    }
}

impl KvCopyRequest {
    fn for_summary(prefix: &KvKey, position: KvCopyPosition, wants_checksum: bool) -> Self {
        Self { prefix: prefix.clone(), position, wait_ms: 0, wanted: KvCopyWish::Summary, wants_checksum }
    }
}

impl Forwarder {
    /// Returns the origin of a source's keys, if it would let this datacenter copy the prefix now.
    pub async fn fetch_kv_origin(&self, source: &DatacenterName, prefix: &KvKey) -> Result<KvOrigin, KvCopyFailure> {
        let request = KvCopyRequest::for_summary(prefix, KvCopyPosition::default(), false);
        Ok(summary_of(self.call_kv_source(source, request).await?)?.origin)
    }

    /// Returns the summary of a prefix with its checksum, for a copy at `position`.
    pub async fn fetch_kv_summary(
        &self,
        source: &DatacenterName,
        prefix: &KvKey,
        position: &KvCopyPosition,
    ) -> Result<KvSourceSummary, KvCopyFailure> {
        summary_of(self.call_kv_source(source, KvCopyRequest::for_summary(prefix, position.clone(), true)).await?)
    }

    /// Fetches the next part of the page that follows `position`, and returns the page if that was its last. If nothing
    /// has changed, the source waits for up to `wait`.
    pub async fn fetch_kv_part(
        &self,
        source: &DatacenterName,
        prefix: &KvKey,
        position: &KvCopyPosition,
        wait: Duration,
        download: &mut KvDownload,
    ) -> Result<Option<KvReceivedPage>, KvCopyFailure> {
        let request = KvCopyRequest {
            prefix: prefix.clone(),
            position: position.clone(),
            wait_ms: wait_ms(wait),
            wanted: KvCopyWish::Part(download.next_request()),
            wants_checksum: download.wants_checksum,
        };
        let began = Instant::now();
        match self.call_kv_source(source, request).await? {
            KvCopyReply::Part(part) => {
                if wait.is_zero() {
                    download.adapt_to_line(part.bytes.len(), began.elapsed());
                }
                download.add_part(&part)
            }
            KvCopyReply::Page(page) => {
                let sent = KvSourcePage { completes_state: page.is_complete(), checksum: None, page };
                Ok(Some(KvReceivedPage { sent, delayed_since: None }))
            }
            KvCopyReply::Failure(failure) => Err(failure),
            KvCopyReply::Summary(_) => Err(KvCopyFailure::InvalidPage),
        }
    }

    fn call_kv_source<'a>(
        &'a self,
        source: &'a DatacenterName,
        request: KvCopyRequest,
    ) -> BoxFuture<'a, Result<KvCopyReply, KvCopyFailure>> {
        Box::pin(async move {
            let transport = self.datacenter_transport();
            let error = match call_server(&*transport, source, &request, &Authority::Unrestricted).await {
                Ok((reply, _)) => return Ok(reply),
                Err(error) => error,
            };
            debug!(dc = %source, %error, "cannot fetch replicated keys");
            Err(match error {
                ForwardError::UnknownDatacenter | ForwardError::NotFederated { .. } => KvCopyFailure::NotFederated,
                // A gateway refuses a path that it does not know, and any other refusal is a reply.
                ForwardError::Denied(_) | ForwardError::Refused(StatusCode::FORBIDDEN, _) => KvCopyFailure::Unsupported,
                ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _) => KvCopyFailure::InvalidPage,
                _ => KvCopyFailure::Unreachable,
            })
        })
    }

    /// Serves the call for the datacenter that `caller` names.
    pub(crate) async fn handle_kv_copy(
        &self,
        body: &[u8],
        caller: &RemoteCaller,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let request: KvCopyRequest = decode_message(body)?;
        let mut response = self.read_for_copy(&request, caller).await;
        if let Ok(KvSourceResponse { unchanged_at: Some(position), .. }) = &response
            && let Some(wait) = request.wait().filter(|wait| !wait.is_zero())
        {
            let topic = Topic::Prefix(request.prefix.as_str().into());
            // The second read reports a failure too, and checks the grant again.
            let _ = self.catalog().wait_for_change(&topic, position.since, wait, &Authority::Unrestricted).await;
            response = self.read_for_copy(&request, caller).await;
        }
        match response {
            Ok(response) => encoded_response(response.reply),
            Err(failure) => {
                debug!(from = %caller.origin(), %failure, "refusing to send replicated keys");
                encoded_response(KvCopyReply::Failure(failure))
            }
        }
    }

    async fn read_for_copy(
        &self,
        request: &KvCopyRequest,
        caller: &RemoteCaller,
    ) -> Result<KvSourceResponse, KvCopyFailure> {
        // The caller deletes what this state lacks, so a quorum confirms it. A lease could be wrong.
        let read = self.catalog().read(&Topic::Federation, ReadConsistency::Consistent, &Authority::Unrestricted).await;
        let state = read.map_err(|_| KvCopyFailure::NoLeader)?;

        // A relay sees the keys, and could ask in the name of any datacenter.
        let topology = self.topology();
        if caller.via[1..].iter().any(|relay| topology.trust(relay) != DatacenterTrust::Trusted) {
            return Err(KvCopyFailure::Unreachable);
        }
        if topology.route(caller.origin()).is_err() {
            return Err(KvCopyFailure::NotFederated);
        }
        let (Some(identity), Some(log_id)) = (topology.identity(), topology.log_id()) else {
            return Err(KvCopyFailure::NoLeader);
        };

        let log = format!("{} {}", identity.0, log_id.0);
        let to = caller.origin().clone();
        let request = request.clone();
        let responding = move || respond(&state, &request, &to, &log);
        tokio::task::spawn_blocking(responding).await.unwrap_or(Err(KvCopyFailure::Unreachable))
    }
}

fn respond(
    state: &State,
    request: &KvCopyRequest,
    to: &DatacenterName,
    log: &str,
) -> Result<KvSourceResponse, KvCopyFailure> {
    let KvCopyRequest { prefix, position, wanted, wants_checksum, .. } = request;
    let about = KvSourceRequest { to, prefix, log, wants_checksum: *wants_checksum };
    let unchanged_at = |page: &KvCopyPage| page.is_heartbeat().then(|| page.next.clone());
    match wanted {
        KvCopyWish::Summary => {
            Ok(KvSourceResponse { reply: KvCopyReply::Summary(state.kv_source_summary(about)?), unchanged_at: None })
        }
        KvCopyWish::Page => {
            let page = state.kv_copy_page(to, prefix, position, log, PAGE_BYTES_MAX)?;
            Ok(KvSourceResponse { unchanged_at: unchanged_at(&page), reply: KvCopyReply::Page(page) })
        }
        KvCopyWish::Part(wanted) => {
            // A grant that was revoked ends a batch too.
            state.kv_origin_for(to, prefix)?;
            if let Some(part) = KvBatch::find(about, wanted).and_then(|batch| batch.serve(about, position, wanted)) {
                return Ok(KvSourceResponse { reply: KvCopyReply::Part(part), unchanged_at: None });
            }
            let pages = state.kv_source_pages(about, position, PAGE_BYTES_MAX, KvBatch::pages_max())?;
            let batch = Arc::new(KvBatch::encode(position, &pages)?);
            let part = batch.serve(about, position, &KvPartRequest { offset: 0, ..*wanted });
            let reply = KvCopyReply::Part(part.ok_or(KvCopyFailure::InvalidPage)?);
            Ok(KvSourceResponse { reply, unchanged_at: pages.first().and_then(|first| unchanged_at(&first.page)) })
        }
    }
}

fn summary_of(reply: KvCopyReply) -> Result<KvSourceSummary, KvCopyFailure> {
    match reply {
        KvCopyReply::Summary(summary) => Ok(summary),
        KvCopyReply::Page(page) => Ok(KvSourceSummary::of_page(&page)),
        KvCopyReply::Failure(failure) => Err(failure),
        KvCopyReply::Part(_) => Err(KvCopyFailure::InvalidPage),
    }
}

#[cfg(test)]
mod tests;
