//! Warns of a switch after which a datacenter that runs Consul could write to an idle one.

use futures::future::join_all;
use tribune_api::takeover::FindingSeverity::Warning;
use tribune_api::takeover::TakeoverRisk::RemoteWrites;
use tribune_core::takeover::ActiveRegistry;

use super::attempt::TakeoverAttempt;
use super::findings::about;
use crate::marker::TakeoverMarker;

impl TakeoverAttempt<'_> {
    /// Names the other datacenters in which `target` is not known to be in charge.
    pub(super) async fn note_remote_writes(&self, target: ActiveRegistry) -> Result<(), String> {
        let (same, description) = match target {
            ActiveRegistry::Tribune => (TakeoverMarker::Switched, "Datacenters whose writes to this one would be lost"),
            ActiveRegistry::Consul => (TakeoverMarker::Absent, "Datacenters in which this one's writes would be lost"),
        };
        let consul = &self.config.consul;
        let response = consul.get("/v1/catalog/datacenters", &self.request.token).await?;
        let mut others: Vec<String> = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        others.retain(|name| name != self.config.datacenter.as_str());
        let mut reads = Vec::new();
        for name in &others {
            reads.push(consul.read_marker_of(name));
        }
        let markers = join_all(reads).await;

        let mut affected = Vec::new();
        for (name, marker) in others.iter().zip(markers) {
            match marker {
                Ok(marker) if marker == same => {}
                Ok(_) => affected.push(name.clone()),
                Err(_) => affected.push(format!("possibly {name}")),
            }
        }
        let advice = "Consul sends ?dc= requests and global ACL changes to the idle Consul of a datacenter that has \
                      switched. That acknowledges them, and can grant a lock that Tribune grants too. Stop such \
                      clients, or point them at an agent of the datacenter that they write to.";
        self.note(about(Warning(RemoteWrites), description, &affected, advice));
        Ok(())
    }
}
