//! The marker that a switch leaves in Consul, for agents that cannot ask a leader and servers that have lost their log.
//!
//! ```text
//!   absent ◀──▶ announced ──▶ switching ◀──▶ switched
//!      ▲                          │
//!      ╰──────────────────────────╯
//! ```
//!
//! It is a prepared query, because anyone may execute one and see its service's name, but only a privileged token may
//! change it. It says "switching" from before a pause until the log has the outcome, so a crash can leave it
//! inconclusive, but not wrong. An announcement concerns only other datacenters, and counts as absent for all else.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tribune_api::query_parameters::PercentEncoded;
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::MARKER_QUERY;

use crate::consul_api::ConsulApi;

/// Timeout for reading or writing the marker. Consul holds a request for 7 s during an election.
const MARKER_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to write it.
const WRITE_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The services that the query names. None exists.
const ANNOUNCED: &str = "tribune-will-switch";
const SWITCHING: &str = "tribune-is-switching";
const SWITCHED: &str = "tribune-is-in-charge";

/// Replaces [`SWITCHED`] once nobody keeps this Consul current. Only `undo` in another datacenter tells them apart.
const FINISHED: &str = "tribune-has-finished";

const NO_RESPONSE: &str = "Consul did not respond in time";

/// What Consul knows about the registry in charge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakeoverMarker {
    /// Consul is in charge.
    Absent,
    /// Only Tribune's log knows.
    Switching,
    /// Tribune is in charge.
    Switched,
}

/// The marker as it concerns requests from other datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SwitchPhase {
    Absent,
    /// Consul is in charge, and will be until the marker has changed again.
    Announced,
    Switching,
    Switched,
}

/// The markers of other datacenters by name, or why they could not be read.
pub(crate) type RemoteMarkers = BTreeMap<String, Result<TakeoverMarker, String>>;

/// Names the datacenters that are not known to have the `expected` marker.
pub(crate) fn datacenters_without(expected: TakeoverMarker, markers: &RemoteMarkers) -> Vec<String> {
    let mut names = Vec::new();
    for (name, marker) in markers {
        match marker {
            Ok(marker) if *marker == expected => {}
            Ok(_) => names.push(name.clone()),
            Err(reason) => names.push(format!("possibly {name} ({reason})")),
        }
    }
    names
}

impl ConsulApi {
    /// Returns the current marker.
    pub(crate) async fn read_marker(&self) -> Result<TakeoverMarker, String> {
        self.execute_marker("consistent").await
    }

    /// Returns the marker that any of Consul's servers has, even without a leader.
    pub(crate) async fn read_stale_marker(&self) -> Result<TakeoverMarker, String> {
        self.execute_marker("stale").await
    }

    /// Fails if Consul is in charge, or if its agent reaches no server that could tell.
    pub(crate) async fn require_marker(&self) -> Result<(), String> {
        if self.read_stale_marker().await? == TakeoverMarker::Absent {
            return Err("Consul has no marker of the switch, so its data may be in use".to_owned());
        }
        Ok(())
    }

    /// Returns the current marker of another datacenter in Consul's federation.
    pub(crate) async fn read_marker_of(&self, datacenter: &str) -> Result<TakeoverMarker, String> {
        self.execute_marker(&format!("consistent&dc={}", PercentEncoded(datacenter))).await
    }

    /// Returns whether Tribune is in charge of this datacenter, or may be at any moment.
    pub async fn has_begun_to_switch(&self) -> Result<bool, String> {
        Ok(self.read_phase(None).await? != SwitchPhase::Absent)
    }

    /// Returns the current phase of another datacenter, or of this one.
    pub(crate) async fn read_phase(&self, datacenter: Option<&str>) -> Result<SwitchPhase, String> {
        match datacenter {
            Some(datacenter) => self.execute_phase(&format!("consistent&dc={}", PercentEncoded(datacenter))).await,
            None => self.execute_phase("consistent").await,
        }
    }

    /// Returns the names of all datacenters in Consul's federation but `own`.
    pub(crate) async fn other_datacenters(&self, own: &str) -> Result<Vec<String>, String> {
        let listed = timeout(MARKER_TIMEOUT, self.get("/v1/catalog/datacenters", &TokenSecret::ANONYMOUS)).await;
        let response = listed.or(Err(NO_RESPONSE))??;
        let mut others: Vec<String> = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        others.retain(|name| name != own);
        Ok(others)
    }

    /// Returns the current markers of all datacenters in Consul's federation but `own`.
    pub(crate) async fn read_remote_markers(&self, own: &str) -> Result<RemoteMarkers, String> {
        let others = self.other_datacenters(own).await?;
        let mut reads = Vec::new();
        for name in &others {
            reads.push(self.read_marker_of(name));
        }
        let markers = join_all(reads).await;
        Ok(others.iter().cloned().zip(markers).collect())
    }

    /// Returns whether another datacenter in Consul's federation has run `finish`.
    pub(crate) async fn has_finished(&self, datacenter: &str) -> Result<bool, String> {
        let service = self.marker_service(&format!("consistent&dc={}", PercentEncoded(datacenter))).await?;
        Ok(service.as_deref() == Some(FINISHED))
    }

    async fn execute_marker(&self, query: &str) -> Result<TakeoverMarker, String> {
        Ok(match self.execute_phase(query).await? {
            SwitchPhase::Absent | SwitchPhase::Announced => TakeoverMarker::Absent,
            SwitchPhase::Switching => TakeoverMarker::Switching,
            SwitchPhase::Switched => TakeoverMarker::Switched,
        })
    }

    async fn execute_phase(&self, query: &str) -> Result<SwitchPhase, String> {
        Ok(match self.marker_service(query).await?.as_deref() {
            Some(ANNOUNCED) => SwitchPhase::Announced,
            Some(SWITCHING) => SwitchPhase::Switching,
            Some(SWITCHED | FINISHED) => SwitchPhase::Switched,
            // Any other service comes from a template that has matched the name.
            _ => SwitchPhase::Absent,
        })
    }

    async fn marker_service(&self, query: &str) -> Result<Option<String>, String> {
        let target = format!("/v1/query/{MARKER_QUERY}/execute?{query}");
        let response = match timeout(MARKER_TIMEOUT, self.get(&target, &TokenSecret::ANONYMOUS)).await {
            Ok(Err(failure)) if failure.text.contains("Query not found") => return Ok(None),
            response => response.or(Err(NO_RESPONSE))??,
        };
        let result: Value = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        Ok(result["Service"].as_str().map(str::to_owned))
    }

    pub(crate) async fn write_marker(&self, marker: TakeoverMarker, token: &TokenSecret) -> Result<(), String> {
        let service = match marker {
            TakeoverMarker::Absent => None,
            TakeoverMarker::Switching => Some(SWITCHING),
            TakeoverMarker::Switched => Some(SWITCHED),
        };
        self.set_marker_service(service, token).await
    }

    pub(crate) async fn announce_switch(&self, token: &TokenSecret) -> Result<(), String> {
        self.set_marker_service(Some(ANNOUNCED), token).await
    }

    pub(crate) async fn mark_finished(&self, token: &TokenSecret) -> Result<(), String> {
        self.set_marker_service(Some(FINISHED), token).await
    }

    /// Retries, because Consul may just have restored a snapshot.
    async fn set_marker_service(&self, service: Option<&str>, token: &TokenSecret) -> Result<(), String> {
        let mut reason = NO_RESPONSE.to_owned();
        let attempts = async {
            while let Err(error) = self.try_write_marker(service, token).await {
                reason = error;
                sleep(WRITE_RETRY_PAUSE).await;
            }
        };
        let written = timeout(MARKER_TIMEOUT, attempts).await;
        written.map_err(|_| format!("cannot update the prepared query {MARKER_QUERY} in Consul: {reason}"))
    }

    async fn try_write_marker(&self, service: Option<&str>, token: &TokenSecret) -> Result<(), String> {
        let response = self.get("/v1/query?consistent", token).await?;
        let queries: Vec<Value> = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        let id = queries.iter().find(|query| query["Name"] == MARKER_QUERY).and_then(|query| query["ID"].as_str());
        let body = service.map(|service| json!({"Name": MARKER_QUERY, "Service": {"Service": service}}).to_string());
        let (method, target) = match (id, &body) {
            (None, None) => return Ok(()),
            (None, Some(_)) => (Method::POST, "/v1/query".to_owned()),
            (Some(id), Some(_)) => (Method::PUT, format!("/v1/query/{id}")),
            (Some(id), None) => (Method::DELETE, format!("/v1/query/{id}")),
        };
        self.call(method, &target, Some(token), body.unwrap_or_default()).await?;
        Ok(())
    }
}
