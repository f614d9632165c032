//! What the leader knows about the target of a drain. Every read is consistent, so no cache and no server without a
//! quorum can confirm a drain.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use tribune_client::health::{self, HealthCheck};
use tribune_client::{ApiQuery, Client, Error, catalog};

use super::cover::{DrainTarget, ServiceCover};

/// Maximum number of services that are read at once, for a node that has many.
const SERVICE_READS_MAX: usize = 8;

/// The target of a drain in the catalog.
#[derive(Debug)]
pub(super) struct DrainView {
    /// The check that keeps the target out of the answers.
    pub(super) maintenance: Option<HealthCheck>,
    /// The services of the drained instances.
    pub(super) covers: Vec<(String, ServiceCover)>,
    /// Whether the node has instances that the token may not read.
    pub(super) has_hidden: bool,
}

impl DrainView {
    /// Returns `None` if the catalog does not have the target.
    pub(super) async fn read(
        client: &Client,
        target: &DrainTarget,
        datacenter: Option<&str>,
    ) -> Result<Option<Self>, Error> {
        let response = client.query(&at_leader(catalog::node(&target.node), datacenter)).await?;
        let Some(node) = response.value else { return Ok(None) };
        let drained = node.services.into_values().filter(|it| target.includes(&target.node, &it.id));
        let names: BTreeSet<String> = drained.map(|instance| instance.service).collect();
        if names.is_empty() && target.id.is_some() {
            return Ok(None);
        }

        let checks = client.query(&at_leader(health::node(&target.node), datacenter)).await?.value;
        let maintenance = checks.into_iter().find(|check| target.is_held_by(check));
        let since = maintenance.as_ref().map(|check| check.create_index);
        let reads = stream::iter(names).map(|name| async move {
            let entries = client.query(&at_leader(health::service(&name), datacenter)).await?.value;
            Ok::<_, Error>((name, target.cover_in(&entries, since)))
        });
        let covers = reads.buffered(SERVICE_READS_MAX).try_collect().await?;
        Ok(Some(Self { maintenance, covers, has_hidden: response.is_filtered && target.id.is_none() }))
    }

    pub(super) fn has(&self, cover: ServiceCover) -> bool {
        self.covers.iter().any(|(_, found)| *found == cover)
    }

    /// Returns the services that are left without a healthy instance, separated by commas.
    pub(super) fn uncovered(&self) -> Option<String> {
        let uncovered = self.covers.iter().filter(|(_, cover)| *cover != ServiceCover::Covered);
        let names: Vec<&str> = uncovered.map(|(name, _)| name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}

fn at_leader<T>(query: ApiQuery<T>, datacenter: Option<&str>) -> ApiQuery<T> {
    match datacenter {
        Some(name) => query.datacenter(name).consistent(),
        None => query.consistent(),
    }
}
