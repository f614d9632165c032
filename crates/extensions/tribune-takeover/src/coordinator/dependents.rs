//! Finds the datacenters and peers that would lose this one if its Consul stopped, and the reverse.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use tribune_api::takeover::{FindingSeverity, TakeoverRisk};
use tribune_core::DatacenterName;

use super::attempt::TakeoverAttempt;
use super::findings::{about, finding};
use super::refresh_token::refresh_secret;
use super::sites::is_enrolled;
use crate::marker::{RemoteMarkers, TakeoverMarker};

/// Timeout for a list. Consul holds a request for 7 s during an election.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

const DEPENDENT: FindingSeverity = FindingSeverity::Warning(TakeoverRisk::DependentSites);

impl TakeoverAttempt<'_> {
    /// Warns about each site that depends on this datacenter's Consul, or may.
    pub(super) async fn note_dependents(&self) {
        self.begin_step("Looking for datacenters and peers that depend on Consul");
        let linked = (self.config.linked_datacenters)();
        let (datacenters, peers) = tokio::join!(self.note_datacenters(&linked), self.note_dependent_peers(&linked));
        if let Err(reason) = datacenters.and(peers)
            && !self.was_alone_at_switch()
        {
            let text = format!(
                "Cannot tell whether other sites depend on Consul: {reason}. Start Consul, and use a token that is a \
                 management token in both."
            );
            self.note([finding(DEPENDENT, text)]);
        }
    }

    /// Returns the other datacenters whose current data this one reaches after `run`.
    pub(super) async fn reachable_datacenters(&self, markers: &RemoteMarkers) -> Result<Vec<DatacenterName>, String> {
        let state = self.confirmed_state().await?;
        let mut reachable = self.config.datacenters.listed();
        for (name, marker) in markers {
            let Ok(datacenter) = DatacenterName::new(name) else { continue };
            let has_joined = state.federation().datacenter(&datacenter).is_some_and(|entry| !entry.is_removed);
            // This datacenter's idle Consul leads to one that runs Consul, and enrolled ones link by themselves.
            let will_link = self.request.plan.covered.contains(name) || is_enrolled(&state, &datacenter);
            if has_joined || will_link || *marker == Ok(TakeoverMarker::Absent) {
                reachable.push(datacenter);
            }
        }
        Ok(reachable)
    }

    /// Lets the other datacenters see that they can no longer depend on this Consul.
    pub(super) async fn publish_finish(&self) {
        if !self.was_alone_at_switch()
            && let Err(reason) = self.config.consul.mark_finished(&self.request.token).await
        {
            let text = format!("Make sure that Consul is stopped, so that no other datacenter reads it: {reason}");
            self.note([finding(FindingSeverity::Note, text)]);
        }
    }

    /// Warns about the datacenters whose Consul this one would need after `undo`, but which is outdated or gone.
    pub(super) async fn note_finished_datacenters(&self, markers: &RemoteMarkers) {
        let mut names = BTreeSet::from_iter((self.config.linked_datacenters)());
        names.extend(markers.keys().cloned());
        names.remove(self.config.datacenter.as_str());
        let mut lost = Vec::new();
        for name in names {
            let is_current = match markers.get(&name) {
                Some(Ok(TakeoverMarker::Absent | TakeoverMarker::Switching)) => true,
                Some(_) => self.config.consul.has_finished(&name).await == Ok(false),
                None => false,
            };
            if !is_current {
                lost.push(name);
            }
        }
        self.note(about(
            FindingSeverity::Warning(TakeoverRisk::UnreachableDatacenters),
            "Datacenters that have finished, or that Consul does not reach over the WAN",
            &lost,
            "Requests with ?dc= would fail, or get outdated data while Consul still runs there.",
        ));
    }

    /// With ACLs, `run` has created the refresh token if there was another site. Without them, only Consul knows.
    fn was_alone_at_switch(&self) -> bool {
        self.config.authorizer.default_policy().is_some()
            && self.config.datacenters.listed().is_empty()
            && refresh_secret(&self.coordinator.replica.state()).is_none()
    }

    async fn note_datacenters(&self, linked: &[String]) -> Result<(), String> {
        let markers = self.config.consul.read_remote_markers(self.config.datacenter.as_str()).await?;
        let mut dependent = Vec::new();
        let unlinked = self.config.datacenters.reached_through_own_consul();
        for (name, marker) in markers {
            let mut reason = dependence(marker.ok(), linked.contains(&name));
            if unlinked.iter().any(|other| other.as_str() == name) {
                reason = reason.or(Some("it is not linked yet"));
            }
            dependent.extend(reason.map(|reason| format!("{name} ({reason})")));
        }
        let advice = "They would lose this datacenter. Run tribune takeover run there first, and check that tribune \
                      federation lists them as reachable.";
        self.note(about(DEPENDENT, "Datacenters that may depend on this Consul", &dependent, advice));
        Ok(())
    }

    async fn note_dependent_peers(&self, linked: &[String]) -> Result<(), String> {
        let peerings = match self.list_peerings().await {
            Err(reason) if reason.contains("peering must be enabled") => return Ok(()),
            listed => listed?,
        };
        let advice =
            "They would lose this datacenter's services. Migrate them and join the two, or delete the peerings.";
        self.note(about(DEPENDENT, "Peers that depend on this Consul", &dependent_peers(&peerings, linked), advice));
        Ok(())
    }

    async fn list_peerings(&self) -> Result<Vec<Value>, String> {
        let response = timeout(LIST_TIMEOUT, self.config.consul.get("/v1/peerings", &self.request.token)).await;
        let response = response.map_err(|_| "Consul did not respond in time".to_owned())??;
        serde_json::from_slice(response.body()).map_err(|error| error.to_string())
    }
}

/// Returns why a datacenter may depend on this Consul. One that has finished has no Consul to ask for the marker, but
/// only a Tribune that is in charge has links.
fn dependence(marker: Option<TakeoverMarker>, is_linked: bool) -> Option<&'static str> {
    match marker {
        Some(TakeoverMarker::Absent) => Some("Consul is in charge"),
        Some(TakeoverMarker::Switching) => Some("it is switching"),
        Some(TakeoverMarker::Switched) => None,
        None if is_linked => None,
        None => Some("it does not respond"),
    }
}

/// Returns the names of the established peerings whose other side is not among the `linked` datacenters.
fn dependent_peers(peerings: &[Value], linked: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for peering in peerings {
        let is_unused = matches!(peering["State"].as_str(), Some("PENDING" | "DELETING" | "TERMINATED"));
        let is_linked = linked.iter().any(|name| peering["Remote"]["Datacenter"] == name.as_str());
        if !is_unused && !is_linked {
            names.push(peering["Name"].as_str().unwrap_or_default().to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_datacenter_is_dependent_unless_tribune_is_known_to_be_in_charge() {
        for (marker, without_link, with_link) in [
            (Some(TakeoverMarker::Absent), true, true),
            (Some(TakeoverMarker::Switching), true, true),
            (Some(TakeoverMarker::Switched), false, false),
            (None, true, false),
        ] {
            let results = [false, true].map(|is_linked| dependence(marker, is_linked).is_some());
            assert_eq!(results, [without_link, with_link], "{marker:?}");
        }
    }

    #[test]
    fn a_peer_is_dependent_until_it_is_federated_or_deleted() {
        let peerings = [
            json!({"Name": "active", "State": "ACTIVE", "Remote": {"Datacenter": "dc3"}}),
            json!({"Name": "failing", "State": "FAILING"}),
            json!({"Name": "federated", "State": "ACTIVE", "Remote": {"Datacenter": "dc2"}}),
            json!({"Name": "deleted", "State": "TERMINATED"}),
            json!({"Name": "invited", "State": "PENDING"}),
        ];
        assert_eq!(dependent_peers(&peerings, &["dc2".to_owned()]), ["active", "failing"]);
    }
}
