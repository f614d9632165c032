//! The call with which a datacenter follows a prefix of another's keys. It carries no token: the source decides by the
//! caller's certificate and its own grants. Only the gateway serves it: see [`NodeCall::KvCopy`].

use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tracing::debug;
use tribune_core::federation::DatacenterTrust;
use tribune_core::kv_replication::{KvCopyFailure, KvCopyPage, KvCopyPosition, KvOrigin};
use tribune_core::{Authority, DatacenterName, KvKey, ReadConsistency, Topic};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallRequest, WAIT_MAX, call_server, decode_message, wait_ms};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::encoded_response;

use crate::forwarder::Forwarder;
use crate::remote_caller::RemoteCaller;

/// Size after which no further key is added to a page. A page is one log entry, and this is half of a batch of entries.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// A request for the next page of a prefix.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KvCopyRequest {
    prefix: KvKey,
    position: KvCopyPosition,
    /// Maximum time to wait for a change, in milliseconds.
    wait_ms: u64,
}

impl CallRequest for KvCopyRequest {
    const CALL: NodeCall = NodeCall::KvCopy;
    type Reply = Result<KvCopyPage, KvCopyFailure>;

    fn wait(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.wait_ms).min(WAIT_MAX))
    }
}

impl Forwarder {
    /// Returns the page of a prefix that follows `position`. If nothing has changed, the source waits for up to `wait`.
    pub fn fetch_kv_page<'a>(
        &'a self,
        source: &'a DatacenterName,
        prefix: &'a KvKey,
        position: &'a KvCopyPosition,
        wait: Duration,
    ) -> BoxFuture<'a, Result<KvCopyPage, KvCopyFailure>> {
        Box::pin(async move {
            let request = KvCopyRequest { prefix: prefix.clone(), position: position.clone(), wait_ms: wait_ms(wait) };
            let transport = self.datacenter_transport();
            let error = match call_server(&*transport, source, &request, &Authority::Unrestricted).await {
                Ok((reply, _)) => return reply,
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

    /// Returns the origin of a source's keys, if it would let this datacenter copy the prefix now.
    pub async fn fetch_kv_origin(&self, source: &DatacenterName, prefix: &KvKey) -> Result<KvOrigin, KvCopyFailure> {
        let page = self.fetch_kv_page(source, prefix, &KvCopyPosition::default(), Duration::ZERO).await?;
        Ok(page.origin)
    }

    /// Serves the call for the datacenter that `caller` names.
    pub(crate) async fn handle_kv_copy(
        &self,
        body: &[u8],
        caller: &RemoteCaller,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let request: KvCopyRequest = decode_message(body)?;
        let mut reply = self.read_kv_page(&request, caller).await;
        if let Ok(page) = &reply
            && page.is_heartbeat()
            && let Some(wait) = request.wait().filter(|wait| !wait.is_zero())
        {
            let topic = Topic::Prefix(request.prefix.as_str().into());
            // The second read reports a failure too, and checks the grant again.
            let _ = self.catalog().wait_for_change(&topic, page.next.since, wait, &Authority::Unrestricted).await;
            reply = self.read_kv_page(&request, caller).await;
        }
        if let Err(failure) = &reply {
            debug!(from = %caller.origin(), %failure, "refusing to send replicated keys");
        }
        encoded_response(reply)
    }

    async fn read_kv_page(&self, request: &KvCopyRequest, caller: &RemoteCaller) -> Result<KvCopyPage, KvCopyFailure> {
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
        let prefix = request.prefix.clone();
        let position = request.position.clone();
        let paging = move || state.kv_copy_page(&to, &prefix, &position, &log, PAGE_BYTES_MAX);
        tokio::task::spawn_blocking(paging).await.unwrap_or(Err(KvCopyFailure::Unreachable))
    }
}
