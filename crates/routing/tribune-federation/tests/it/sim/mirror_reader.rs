//! Reads from a gateway's mirror, and checks that no result is wrong without a mark.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::federation::RemoteCatalogs;
use tribune_core::{Authority, CallError, FoldedName, FoundRecords};

use crate::sim::gateway::Alive;
use crate::sim::site::{SERVICE, Site, version_of};
use crate::sim::world::World;

/// Maximum age of a result without a mark: three seconds since its confirmation, which took up to one to arrive.
const UNMARKED_AGE_MAX: Duration = Duration::from_secs(4);
/// Time limit for a read.
const READ_MAX: Duration = Duration::from_secs(8);

pub(crate) struct MirrorReader<'a> {
    pub(crate) world: &'a World,
    pub(crate) gateway: &'a Alive,
}

/// The kind of result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MirrorRead {
    Current,
    Marked,
    Unavailable,
}

impl MirrorReader<'_> {
    /// Reads the service of the cluster that owns a datacenter name.
    pub(crate) async fn read(&self, target: usize) -> MirrorRead {
        let site = &self.world.sites[target];
        let sent = Instant::now();
        let service = FoldedName::new(SERVICE);
        let caller = Authority::anonymous();
        let read = match self.in_time(self.gateway.mirror.read_service(&site.name, &service, &caller)).await {
            Some(Ok(records)) => self.check(&records, site, sent),
            Some(Err(CallError::Refused(reason))) => {
                self.expect(false, || format!("{} is unknown: {reason}", site.name));
                MirrorRead::Unavailable
            }
            Some(Err(_)) | None => MirrorRead::Unavailable,
        };

        self.world.oracle.note(&format!("{} reads {} from its mirror: {read:?}", self.gateway.site.label, site.label));
        self.world.oracle.count(&format!("mirror {read:?}"));
        read
    }

    /// Reads the union of the first `datacenters` clusters, which must name each one that it lacks.
    pub(crate) async fn read_all(&self, datacenters: usize) {
        let home = &self.gateway.site;
        let sent = Instant::now();
        let local = FoundRecords::new(home.name.clone(), home.newest(), Authority::anonymous());
        let Some(union) = self.in_time(crate::mirror::read_union(&self.gateway.mirror, local, SERVICE)).await else {
            return;
        };
        for site in &self.world.sites[..datacenters] {
            let part = union.parts.iter().find(|part| part.datacenter == site.name);
            let is_current = part.is_some_and(|part| self.check(part, site, sent) == MirrorRead::Current);
            let is_named = union.unreachable.contains(&site.name);
            self.expect(is_current || is_named, || format!("a union does not name {} as unreachable", site.name));
        }
        self.world.oracle.count("unions");
    }

    /// Returns `None` if the gateway stops first.
    async fn in_time<T>(&self, read: impl Future<Output = T>) -> Option<T> {
        let sent = Instant::now();
        let result = tokio::select! {
            biased;
            () = self.gateway.kill_switch.over() => return None,
            result = read => result,
        };
        self.world.oracle.record_duration("mirror", sent.elapsed().as_millis());
        self.expect(sent.elapsed() <= READ_MAX, || format!("a read took {:?}", sent.elapsed()));
        Some(result)
    }

    /// Checks that records come from this cluster, and are as recent as they claim.
    fn check(&self, records: &FoundRecords, site: &Site, sent: Instant) -> MirrorRead {
        let version = version_of(&records.state, &site.label);
        self.expect(version.is_some(), || format!("records that are not of {}, aged {:?}", site.label, records.age));
        let oldest = match records.age {
            // The age of a saved copy is continued by the real clock, which the simulation does not advance.
            Some(_) if self.gateway.has_restarted => 0,
            age => site.version_at(sent - age.unwrap_or_default() - UNMARKED_AGE_MAX),
        };
        self.expect(version.is_none_or(|version| (oldest..=site.version()).contains(&version)), || {
            format!("{} has version {version:?}, aged {:?}, instead of at least {oldest}", site.label, records.age)
        });
        if records.age.is_some() { MirrorRead::Marked } else { MirrorRead::Current }
    }

    fn expect(&self, holds: bool, description: impl FnOnce() -> String) {
        self.world.oracle.expect(holds, || format!("the mirror of {}: {}", self.gateway.site.label, description()));
    }
}
