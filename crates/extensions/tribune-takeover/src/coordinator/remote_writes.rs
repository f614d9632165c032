//! What a switch means for the writes between this datacenter and the others.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tribune_api::takeover::FindingSeverity::{Note, Warning};
use tribune_api::takeover::TakeoverBarrier;
use tribune_api::takeover::TakeoverRisk::RemoteWrites;
use tribune_core::takeover::ActiveRegistry;

use super::attempt::TakeoverAttempt;
use super::findings::about;
use crate::marker::{RemoteMarkers, SwitchPhase, TakeoverMarker, datacenters_without};

/// How long an announcement lasts at least. It is the time that a local write has to end when a pause begins.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(2);

impl TakeoverAttempt<'_> {
    /// Names the other datacenters in which `target` will not be in charge after this command.
    pub(super) fn note_remote_writes(&self, target: ActiveRegistry, markers: &RemoteMarkers) {
        let (same, subject) = match target {
            ActiveRegistry::Tribune => (TakeoverMarker::Switched, "Datacenters whose writes to this one"),
            ActiveRegistry::Consul => (TakeoverMarker::Absent, "Datacenters in which this one's writes"),
        };
        let (covered, uncovered): (RemoteMarkers, RemoteMarkers) =
            self.staying(markers).into_iter().partition(|(name, _)| self.request.plan.covered.contains(name));
        let advice = "Writes with ?dc= and global ACL changes cannot go from Consul to Tribune, so they fail with 503 \
                      after 30 s, and locks that are held through ?dc= are lost. Point such clients at an agent of the \
                      datacenter that they write to.";
        self.note(about(Note, &format!("{subject} will fail"), &datacenters_without(same, &covered), advice));
        let advice = "Tribune's agents hold back writes with ?dc= and global ACL changes for an idle Consul, but may \
                      not stand in front of every host. The idle Consul acknowledges the writes of any other host, and \
                      can grant a lock that Tribune also grants. Convert all hosts, or stop such clients.";
        let description = format!("{subject} could be lost");
        self.note(about(Warning(RemoteWrites), &description, &datacenters_without(same, &uncovered), advice));
    }

    /// Returns the markers of the datacenters that do not switch with this one.
    pub(super) fn staying(&self, markers: &RemoteMarkers) -> RemoteMarkers {
        let mut staying = markers.clone();
        staying.retain(|name, _| !self.request.plan.together.contains(name));
        staying
    }

    /// Has the other datacenters hold their writes to this one, and lets those in flight end.
    pub(super) async fn announce_switch(&self) -> Result<(), String> {
        self.wait_at(TakeoverBarrier::Prepared).await?;
        if self.config.consul.other_datacenters(self.config.datacenter.as_str()).await?.is_empty() {
            return Ok(());
        }
        self.begin_step("Holding writes from other datacenters");
        self.config.consul.announce_switch(&self.request.token).await?;
        let end = Instant::now() + ANNOUNCEMENT_TIME;
        self.wait_at(TakeoverBarrier::Announced).await?;
        sleep_until(end).await;
        Ok(())
    }

    /// Removes the marker of a switch whose leader has failed. The other datacenters would hold their writes for good.
    pub(super) async fn remove_leftover_marker(&self) -> Result<(), String> {
        if matches!(self.config.consul.read_phase(None).await?, SwitchPhase::Announced | SwitchPhase::Switching) {
            self.mark_outcome().await?;
        }
        Ok(())
    }
}
