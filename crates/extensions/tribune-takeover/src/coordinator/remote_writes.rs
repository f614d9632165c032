//! Warns of a switch after which a datacenter that runs Consul could write to an idle one.

use tribune_api::takeover::FindingSeverity::Warning;
use tribune_api::takeover::TakeoverRisk::RemoteWrites;
use tribune_core::takeover::ActiveRegistry;

use super::attempt::TakeoverAttempt;
use super::findings::about;
use crate::marker::{RemoteMarkers, TakeoverMarker, datacenters_without};

impl TakeoverAttempt<'_> {
    /// Names the other datacenters in which `target` is not known to be in charge.
    pub(super) fn note_remote_writes(&self, target: ActiveRegistry, markers: &RemoteMarkers) {
        let (same, description) = match target {
            ActiveRegistry::Tribune => (TakeoverMarker::Switched, "Datacenters whose writes to this one would be lost"),
            ActiveRegistry::Consul => (TakeoverMarker::Absent, "Datacenters in which this one's writes would be lost"),
        };
        let advice = "Consul sends ?dc= requests and global ACL changes to the idle Consul of a datacenter that has \
                      switched, which acknowledges them. Clients that hold a lock through ?dc= lose it, and a free \
                      lock can be granted twice. Stop such clients, or point them at an agent of the datacenter that \
                      they write to.";
        self.note(about(Warning(RemoteWrites), description, &datacenters_without(same, markers), advice));
    }
}
