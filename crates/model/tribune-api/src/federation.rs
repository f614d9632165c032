//! Body of `/v1/tribune/datacenters`: the state of each datacenter, and the problems of the federation.

mod datacenter_state;
mod problems;
mod remedies;
mod unknown_names;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tribune_core::federation::{
    DatacenterEntry, DatacenterStatus, DatacenterTrust, FederationStatus, LinkState, WanServerStatus,
};
use tribune_core::{DatacenterName, Timestamp};

use crate::agent::CERTIFICATE_END_TAG;
use crate::diagnosis::Problem;
use crate::timestamp::format_rfc3339;

pub use datacenter_state::DatacenterState;
pub use problems::primary_disagreement;
pub use remedies::invitation_steps;
pub use unknown_names::describe_unknown_datacenter;

/// The server tag that holds its version.
const VERSION_TAG: &str = "tribune";

/// The federation as one server sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FederationBody {
    /// The local datacenter, then the others by name.
    pub datacenters: Vec<DatacenterBody>,
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
}

/// The effects of `PUT /v1/tribune/datacenters/{name}/add`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AddDatacenterOutcomeBody {
    /// Whether the request undid any removal and lets another cluster take the name over for one hour.
    pub takeover_allowed: bool,
    /// Whether the request let the datacenter replicate ACLs and, unless it is restricted, receive tokens.
    #[serde(rename = "ACLsShared")]
    pub acls_shared: bool,
    /// The primary datacenter. Empty if ACLs are disabled.
    pub primary: String,
}

/// The state of one datacenter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterBody {
    /// The datacenter name.
    pub name: String,
    /// How the server reaches it.
    pub state: DatacenterState,
    /// The datacenter through which it is reached, if the link is relayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
    /// How far the server trusts it. `None` if it was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust: Option<DatacenterTrust>,
    /// Whether an operator has removed it, which is not a problem.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Whether an operator has drained it, so that failover and `_all` use it only as a last resort.
    pub drained: bool,
    /// The time at which it entered that state, in RFC 3339 format. Empty if it was removed, because only the time
    /// of the link's state is known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub since: String,
    /// Number of servers that have not left.
    pub servers: usize,
    /// Number of servers that are known to be running. Zero while the datacenter is unreachable or removed.
    pub servers_alive: usize,
    /// The round-trip time in seconds, if it is reachable and has been measured.
    pub round_trip: Option<f64>,
    /// The fields that require `operator:read`.
    #[serde(flatten)]
    pub details: Option<DatacenterDetails>,
}

/// The part of a datacenter's state that only operators may read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DatacenterDetails {
    /// Why it is not reached directly. Empty if it is.
    pub reason: String,
    /// The datacenter that it treats as the primary, or a list if its servers differ. Empty if ACLs are disabled.
    pub primary: String,
    /// The version of its servers, or a list if they differ.
    pub version: String,
    /// The earliest expiry of its servers' certificates, in RFC 3339 format.
    pub certificate_expires: Option<String>,
    /// Seconds since its cached services were last confirmed. `None` if none are cached.
    pub cache_age: Option<f64>,
    /// The cluster that owns the name.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
}

/// How much of the federation's status a caller may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FederationDisclosure {
    /// Names and states, without addresses, IDs, versions or error messages.
    Summary,
    /// Everything.
    Full,
}

impl FederationBody {
    /// Describes a status at the time `now`. `primary` is the primary datacenter of this server, or `None` if ACLs are
    /// disabled.
    pub fn new(
        status: &FederationStatus,
        now: Timestamp,
        primary: Option<&DatacenterName>,
        disclosure: FederationDisclosure,
    ) -> Self {
        let describe = |datacenter| {
            let details = (disclosure == FederationDisclosure::Full).then(|| describe_details(datacenter, primary));
            DatacenterBody { details, ..summarize(datacenter) }
        };
        Self {
            datacenters: status.datacenters.iter().map(describe).collect(),
            problems: problems::find(status, now, primary, disclosure),
        }
    }
}

impl DatacenterBody {
    /// Returns whether this is the datacenter of the server that responded.
    pub fn is_local(&self) -> bool {
        self.state == DatacenterState::Local
    }

    /// Returns its trust level if it is restricted or not added.
    pub fn limited_trust(&self) -> Option<DatacenterTrust> {
        self.trust.filter(|trust| *trust != DatacenterTrust::Trusted)
    }

    /// Returns whether it is unreachable. A removed datacenter does not count.
    pub fn is_cut_off(&self) -> bool {
        !self.removed && self.state == DatacenterState::Unreachable
    }
}

fn summarize(datacenter: &DatacenterStatus) -> DatacenterBody {
    let DatacenterStatus { entry, state, .. } = datacenter;
    let alive = entry.current_servers().filter(|(_, server)| server.status == WanServerStatus::Alive);
    DatacenterBody {
        name: entry.name.to_string(),
        state: if entry.is_removed { DatacenterState::Removed } else { state.into() },
        relay: match state {
            LinkState::Relayed(relay) if !entry.is_removed => Some(relay.to_string()),
            _ => None,
        },
        trust: (!entry.is_removed).then_some(datacenter.trust),
        removed: entry.is_removed,
        drained: entry.drain.is_drained(),
        since: if entry.is_removed { String::new() } else { format_rfc3339(datacenter.since) },
        servers: entry.current_servers().count(),
        servers_alive: if state.is_reachable() { alive.count() } else { 0 },
        round_trip: datacenter.round_trip.map(|time| time.as_secs_f64()),
        details: None,
    }
}

fn describe_details(datacenter: &DatacenterStatus, local_primary: Option<&DatacenterName>) -> DatacenterDetails {
    let entry = &datacenter.entry;
    let servers = || entry.current_servers().map(|(_, server)| server);
    let primary = match datacenter.state {
        LinkState::Local => local_primary.map(ToString::to_string).unwrap_or_default(),
        _ => list_distinct(servers().filter_map(|server| server.primary.as_ref()).map(DatacenterName::as_str)),
    };

    let versions = list_distinct(servers().filter_map(|server| server.tags.get(VERSION_TAG)).map(String::as_str));
    DatacenterDetails {
        reason: printable(&datacenter.reason),
        primary,
        version: printable(&versions),
        certificate_expires: first_certificate_end(entry).map(|(end, _)| format_rfc3339(end)),
        cache_age: datacenter.cache_age.map(|age| age.as_secs_f64()),
        cluster_id: entry.cluster.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}

/// Returns the earliest certificate expiry in a datacenter, and the server that it belongs to.
fn first_certificate_end(entry: &DatacenterEntry) -> Option<(Timestamp, &str)> {
    let ends = entry.current_servers().filter_map(|(name, server)| {
        let seconds: u64 = server.tags.get(CERTIFICATE_END_TAG)?.parse().ok()?;
        Some((Timestamp(seconds.saturating_mul(1000)), name.as_str()))
    });
    ends.min()
}

/// Joins the distinct items with commas, in sorted order.
fn list_distinct<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    items.into_iter().collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ")
}

/// Replaces control characters, because text from other datacenters is printed on terminals.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests;
