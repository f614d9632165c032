//! The route to the datacenters that are not in `takeover.datacenter`: the idle Consul agent on this host, which knows
//! them and forwards `?dc=` requests to them over Consul's own WAN.
//!
//! That route ends at Consul's servers, not at a proxy, so every request passes [`crate::remote_guard`].

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::request::Parts;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::{DatacenterName, ForeignCatalogs as _};
use tribune_net::collect_body;

use super::{BODY_BYTES_MAX, BODY_TIMEOUT, ConsulAgents, ConsulDatacenters};
use crate::consul_api::ConsulApi;
use crate::gate::is_read;
use crate::proxy::without_wait;
use crate::remote_guard::{HOLD_TIMEOUT, MARKER_POLL_INTERVAL, key_read_destination};

/// Interval at which Consul is asked for its datacenters, before its first response and after it.
const FIRST_LEARN_INTERVAL: Duration = Duration::from_millis(250);
const LEARN_INTERVAL: Duration = Duration::from_secs(2);

/// The Consul agent on this host, as a route to other datacenters.
pub struct OwnConsul {
    datacenter: DatacenterName,
    primary: DatacenterName,
    consul: ConsulApi,
    pub(super) agents: ConsulAgents,
    is_finished: Box<dyn Fn() -> bool + Send + Sync>,
    /// The other datacenters that Consul has listed so far, or `None` before its first response. One that it forgets
    /// in an outage has not ceased to exist.
    learned: Mutex<Option<BTreeSet<DatacenterName>>>,
}

impl OwnConsul {
    /// Creates the route of a server in `datacenter`. It is used until the migration `is_finished`.
    pub fn new(
        datacenter: DatacenterName,
        primary: DatacenterName,
        consul: ConsulApi,
        is_finished: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let agents = ConsulAgents::new(vec![consul.clone()]);
        Self { datacenter, primary, consul, agents, is_finished: Box::new(is_finished), learned: Mutex::new(None) }
    }

    /// Returns the other datacenters in Consul's federation, as far as they are known.
    pub(super) fn names(&self) -> BTreeSet<DatacenterName> {
        if (self.is_finished)() { BTreeSet::new() } else { self.learned.lock().clone().unwrap_or_default() }
    }

    /// Returns whether Consul knows a datacenter, or `None` if it has not said yet.
    pub(super) fn knows(&self, datacenter: &DatacenterName) -> Option<bool> {
        if (self.is_finished)() || *datacenter == self.datacenter {
            return Some(false);
        }
        self.learned.lock().as_ref().map(|names| names.contains(datacenter))
    }

    /// Returns `false` if Consul has listed its datacenters without this one, even if that was before `finish`.
    pub(super) fn may_know(&self, datacenter: &DatacenterName) -> bool {
        self.learned.lock().as_ref().is_none_or(|names| names.contains(datacenter))
    }

    /// Follows Consul's list of datacenters. Never returns.
    pub(super) async fn keep_learning(&self) {
        loop {
            if !(self.is_finished)()
                && let Err(error) = self.learn().await
            {
                debug!(error, "failed to list Consul's datacenters");
            }
            let is_settled = (self.is_finished)() || self.learned.lock().is_some();
            sleep(if is_settled { LEARN_INTERVAL } else { FIRST_LEARN_INTERVAL }).await;
        }
    }

    pub(super) async fn learn(&self) -> Result<(), String> {
        let listed = self.consul.other_datacenters(self.datacenter.as_str()).await?;
        let names = listed.into_iter().filter_map(|name| DatacenterName::new(name).ok());
        self.learned.lock().get_or_insert_default().extend(names);
        Ok(())
    }
}

impl ConsulDatacenters {
    /// Calls `send`, which must lead to [`Self::forward`], once Consul can serve a request for `datacenter`. Returns
    /// the request instead if the link to that datacenter becomes ready first.
    pub async fn send_unless_linked<F: Future<Output = Response>>(
        &self,
        datacenter: &DatacenterName,
        request: Request,
        send: impl Fn(Request) -> F,
    ) -> Result<Response, Box<Request>> {
        let own = match &self.own_consul {
            Some(own) if !self.listed.contains_key(datacenter) => own,
            // An entry of `takeover.datacenter` leads to the registry in charge.
            _ => return Ok(send(request).await),
        };
        let (head, body) = request.into_parts();
        let body = match collect_body(body, BODY_BYTES_MAX, BODY_TIMEOUT).await {
            Ok(body) => body,
            Err(error) => return Ok((error.status(), error.to_string()).into_response()),
        };
        if is_read(&head.method) {
            self.read_unless_linked(own, datacenter, head, send).await
        } else {
            self.write_unless_linked(own, datacenter, head, body, send).await
        }
    }

    async fn read_unless_linked<F: Future<Output = Response>>(
        &self,
        own: &OwnConsul,
        datacenter: &DatacenterName,
        mut head: Parts,
        send: impl Fn(Request) -> F,
    ) -> Result<Response, Box<Request>> {
        let is_key_read = key_read_destination(&head).is_some();
        let mut deadline = None;
        while self.contains(datacenter) {
            let response = tokio::select! {
                response = send(Request::from_parts(head.clone(), Body::empty())) => Some(response),
                () = self.until_linked(datacenter) => None,
            };
            head.uri = without_wait(&head.uri);
            let Some(response) = response else { break };

            // Datacenters link only once the primary has switched.
            let may_hold = is_key_read && Instant::now() < *deadline.get_or_insert(Instant::now() + HOLD_TIMEOUT);
            if !may_hold || !own.consul.should_hold_key_read(datacenter.as_str(), Some(own.primary.as_str())).await {
                return Ok(response);
            }
            debug!(dc = %datacenter, "holding a read of keys because its datacenter is about to link");
            sleep(MARKER_POLL_INTERVAL).await;
        }
        Err(Box::new(Request::from_parts(head, Body::empty())))
    }

    async fn write_unless_linked<F: Future<Output = Response>>(
        &self,
        own: &OwnConsul,
        datacenter: &DatacenterName,
        head: Parts,
        body: Bytes,
        send: impl Fn(Request) -> F,
    ) -> Result<Response, Box<Request>> {
        let mut addressed = head.clone();
        addressed.uri = super::with_dc(&head.uri, datacenter);
        let destinations = own.consul.write_destinations(&addressed, &body, Some(own.primary.as_str())).await;
        let request = Request::from_parts(head, Body::from(body));
        let refusal = tokio::select! {
            refusal = own.consul.wait_until_writable(&destinations, Instant::now() + HOLD_TIMEOUT) => refusal,
            () = self.until_linked(datacenter) => return Err(Box::new(request)),
        };
        match refusal {
            Some(refusal) => Ok(refusal),
            None => Ok(own.consul.confirm_write(&destinations, send(request).await).await),
        }
    }

    async fn until_linked(&self, datacenter: &DatacenterName) {
        while self.contains(datacenter) {
            sleep(MARKER_POLL_INTERVAL).await;
        }
    }
}
