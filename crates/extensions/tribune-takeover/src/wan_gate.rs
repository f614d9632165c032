//! Keeps a server out of the federation unless Tribune is in charge of its datacenter.
//!
//! Both products read `retry_join_wan`, so the servers know their peers long before a switch. Those would replicate
//! ACLs and mirror services from a copy that is empty or outdated.
//!
//! All WAN traffic passes this one gate, except the calls that enroll a datacenter and coordinate its switch. They
//! carry no data of the registry.

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, StatusCode};
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::takeover::{ActiveRegistry, TakeoverState};
use tribune_core::{CallError, DatacenterName};
use tribune_net::{NodeEndpoint, NodeTransport, RemoteBody, STOPPING_HEADER};
use tribune_raft::Replica;
use tribune_rpc::forward::request::FROM_HEADER;
use tribune_rpc::{ForwardError, NodeCall};

/// Interval at which a wait looks at the recorded state, which has no topic to watch.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The gate that all traffic between a server and other datacenters passes, in both directions.
#[derive(Clone)]
pub struct WanGate {
    own: DatacenterName,
    replica: Replica,
    is_proxy: bool,
    /// Why this server never connects to another datacenter.
    isolation: Option<&'static str>,
}

/// A transport that sends nothing while the gate is closed.
struct GatedTransport<T> {
    gate: WanGate,
    inner: T,
}

impl WanGate {
    /// Creates the gate of a server in `own`. `is_proxy` says that it has `takeover.http`, which closes the gate even
    /// before the log has a record of the migration.
    pub fn new(own: DatacenterName, replica: Replica, is_proxy: bool) -> Self {
        Self { own, replica, is_proxy, isolation: None }
    }

    /// Returns a gate that never lets anything out, whoever is in charge, and gives this reason.
    #[must_use]
    pub fn isolated(self, reason: &'static str) -> Self {
        Self { isolation: Some(reason), ..self }
    }

    /// Fails with the reason if this server may not take part in the federation.
    pub fn require_open(&self) -> Result<(), String> {
        if let Some(reason) = self.isolation {
            return Err(reason.to_owned());
        }
        if is_open(self.replica.takeover(), self.is_proxy) { Ok(()) } else { Err(self.reason()) }
    }

    /// Waits until this server may take part in the federation.
    pub async fn wait_until_open(&self) {
        while self.require_open().is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether a migration is configured or recorded, and not finished. Otherwise the gate stays open.
    pub fn is_migrating(&self) -> bool {
        let state = self.replica.takeover();
        (self.is_proxy || state.version > 0) && !state.is_finished
    }

    /// Puts a transport to other datacenters behind the gate.
    pub fn guard(&self, transport: impl NodeTransport) -> Arc<dyn NodeTransport> {
        Arc::new(GatedTransport { gate: self.clone(), inner: transport })
    }

    /// Returns the result of `serving` if the gate admits the request. `call` is `None` for the HTTP API.
    pub async fn serve(&self, call: Option<NodeCall>, serving: impl Future<Output = Response>) -> Response {
        let is_admitted = || admits(self.replica.takeover(), self.is_proxy, call);
        if !is_admitted() {
            return self.refusal(call);
        }
        // The proxy moves API requests to Consul, and a write must not be reported as unprocessed.
        if !matches!(
            call,
            Some(NodeCall::Link | NodeCall::Feed | NodeCall::AclCopy | NodeCall::KvCopy | NodeCall::Lookup)
        ) {
            return serving.await;
        }
        let closed = async {
            while is_admitted() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            response = serving => if is_admitted() { response } else { self.refusal(call) },
            () = closed => self.refusal(call),
        }
    }

    fn refusal(&self, call: Option<NodeCall>) -> Response {
        debug!(?call, "refusing a request from another datacenter because Tribune is not in charge");
        // The caller takes 410 for the whole datacenter. A server that is behind the log cannot speak for it.
        let is_certain = self.replica.leader_status().is_current() && self.replica.takeover().is_consul_in_charge();
        let status = if is_certain { StatusCode::GONE } else { StatusCode::SERVICE_UNAVAILABLE };
        let mut response = ForwardError::refused(status, self.reason()).to_peer_as_unreachable();
        // A join needs the name to get as far as the link call, whose error it reports.
        if let Ok(own) = HeaderValue::from_str(self.own.as_str()) {
            response.headers_mut().insert(FROM_HEADER, own);
        }
        if !matches!(call, Some(NodeCall::Link | NodeCall::Ping)) {
            // The caller then tries the other servers.
            response.headers_mut().insert(STOPPING_HEADER, HeaderValue::from_static("true"));
        }
        response.into_response()
    }

    fn reason(&self) -> String {
        format!("Tribune is not in charge of {}, which federates only after `tribune takeover run`", self.own)
    }
}

impl<T: NodeTransport> NodeTransport for GatedTransport<T> {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<http::Response<RemoteBody>, CallError>> {
        match self.gate.require_open() {
            Ok(()) => self.inner.send(to, request, deadline),
            Err(reason) => Box::pin(std::future::ready(Err(CallError::NotSent(reason)))),
        }
    }

    fn last_received(&self, to: &NodeEndpoint) -> Option<Instant> {
        self.inner.last_received(to)
    }

    fn disconnect(&self, to: &NodeEndpoint) {
        self.inner.disconnect(to);
    }
}

fn is_open(state: TakeoverState, is_proxy: bool) -> bool {
    if state.version == 0 { !is_proxy } else { state.registry == ActiveRegistry::Tribune }
}

/// Returns whether a request from another datacenter is served. After `undo` the links end at once, from which the
/// peers learn to use Consul. Until they have, they get the same moment of grace as the local DNS clients.
fn admits(state: TakeoverState, is_proxy: bool, call: Option<NodeCall>) -> bool {
    let is_in_grace = state.is_consul_in_charge() && !state.is_paused && !state.is_idle;
    let serves_client = matches!(call, None | Some(NodeCall::Ping | NodeCall::Lookup | NodeCall::Feed));
    let prepares_switch = matches!(
        call,
        Some(NodeCall::Authorities | NodeCall::Enroll | NodeCall::ConfirmEnrollment | NodeCall::TakeoverSite)
    );
    is_open(state, is_proxy) || prepares_switch || (is_in_grace && serves_client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(state: TakeoverState, is_proxy: bool, expected: &[Option<NodeCall>]) {
        let admitted: Vec<_> = CALLS.into_iter().filter(|call| admits(state, is_proxy, *call)).collect();
        assert_eq!(admitted, expected);
        assert!(admits(state, is_proxy, Some(NodeCall::Enroll)), "an invitation works in any state");
    }

    const CALLS: [Option<NodeCall>; 5] =
        [None, Some(NodeCall::Feed), Some(NodeCall::Link), Some(NodeCall::AclCopy), Some(NodeCall::KvCopy)];

    #[test]
    fn a_server_federates_only_while_tribune_is_in_charge() {
        let unrecorded = TakeoverState::default();
        check(unrecorded, false, &CALLS);
        check(unrecorded, true, &[]);

        let switched = unrecorded.resumed_on(ActiveRegistry::Tribune);
        for is_proxy in [false, true] {
            check(unrecorded.idle(), is_proxy, &[]);
            check(unrecorded.idle().paused(), is_proxy, &[]);
            check(switched, is_proxy, &CALLS);
            check(switched.paused(), is_proxy, &CALLS);
            check(switched.resumed_on(ActiveRegistry::Consul), is_proxy, &CALLS[..2]);
            check(switched.finished(), is_proxy, &CALLS);
        }
    }
}
