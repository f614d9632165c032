//! Reads of a datacenter's list of services. They need only the summaries, and fetch no slices.

use tracing::debug;
use tribune_core::acl::{Access, DefaultPolicy, Resource, Rule};
use tribune_core::federation::RemoteServiceList;
use tribune_core::state::{OutlineCounts, ServiceOutline};
use tribune_core::{Authority, CallError, DatacenterName, Topic};
use tribune_rpc::catalog_cache::SliceKey;

use super::{MirrorHit, MirrorLookup, MirrorSelection};
use crate::mirror::CatalogMirror;
use crate::mirror::datacenter::DatacenterMirror;
use crate::mirror::failure::MirrorReadError;

impl CatalogMirror {
    pub(in crate::mirror) async fn read_list(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList, CallError> {
        let look_up = || self.look_up(datacenter, |mirror| select_list(mirror, |service| service.tags.clone()));
        let Some(hit) = self.wait_for_list(datacenter, look_up).await? else {
            let found = self.0.per_token.get(SliceKey::of_topic(datacenter, &Topic::Services, caller)).await?;
            let services = found.state.view(&found.authority).services();
            let services =
                services.map(|service| (service.name().clone(), service.tags().cloned().collect())).collect();
            return Ok(RemoteServiceList { services, index: found.state.index_of(&Topic::Services), age: found.age });
        };

        let authority = self.authority_in(datacenter, hit.default_policy, caller)?;
        Ok(hit.into_visible_list(datacenter, &authority))
    }

    pub(in crate::mirror) async fn read_counts(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList<OutlineCounts>, CallError> {
        let look_up = || match self.look_up(datacenter, |mirror| select_list(mirror, |service| service.counts)) {
            // Counts are only displayed, so they do not wait for a confirmation.
            MirrorLookup::Unconfirmed(hit, _) => MirrorLookup::Found(hit),
            lookup => lookup,
        };
        let Some(hit) = self.wait_for_list(datacenter, look_up).await? else {
            return Err(CallError::Denied(format!("the services of {datacenter} are not copied to this datacenter")));
        };

        let authority = self.authority_in(datacenter, hit.default_policy, caller)?;
        let mut list = hit.into_visible_list(datacenter, &authority);
        if !may_read_every_node(&authority) {
            debug!(%datacenter, "hiding the instance counts because the caller may not read every node");
            for (_, counts) in &mut list.services {
                *counts = OutlineCounts::default();
            }
        }
        Ok(list)
    }

    /// Waits for the list of services like [`Self::wait_for`], and logs the outcome.
    async fn wait_for_list<T>(
        &self,
        datacenter: &DatacenterName,
        look_up: impl Fn() -> MirrorLookup<T>,
    ) -> Result<Option<MirrorHit<T>>, MirrorReadError> {
        let outcome = self.wait_for(datacenter, look_up).await;
        match &outcome {
            Ok(Some(hit)) => self.log_hit(datacenter, &Topic::Services, hit.age),
            Ok(None) => {}
            Err(error) => self.log_failure(datacenter, &Topic::Services, error),
        }
        outcome
    }
}

impl<T> MirrorHit<RemoteServiceList<T>> {
    fn into_visible_list(self, datacenter: &DatacenterName, authority: &Authority) -> RemoteServiceList<T> {
        let mut list = RemoteServiceList { age: self.age, ..self.value };
        let total = list.services.len();
        list.services.retain(|(name, _)| authority.may_read_service(name));
        if list.services.len() < total {
            debug!(%datacenter, hidden = total - list.services.len(), "ACLs hide services from the caller");
        }
        list
    }
}

/// Selects the names of all services, each with one `detail`.
fn select_list<T>(
    mirror: &DatacenterMirror,
    detail: impl Fn(&ServiceOutline) -> T,
) -> MirrorSelection<RemoteServiceList<T>> {
    if mirror.cursor.is_none() {
        return MirrorSelection::Missing;
    }
    let services = mirror.services.values().map(|service| (service.name.clone(), detail(service))).collect();
    let value = RemoteServiceList { services, index: mirror.services_index, age: None };
    MirrorSelection::Cached { value, outdated_at: None }
}

fn may_read_every_node(authority: &Authority) -> bool {
    let Authority::Token(token) = authority else { return true };
    let rules: Vec<_> = token.rights.rules().filter(|rule| rule.resource == Resource::Node).collect();
    let covers_all = |rule: &Rule| rule.is_prefix && rule.name.is_empty();
    rules.iter().all(|rule| rule.level.includes(Access::Read))
        && (token.rights.default_policy() == DefaultPolicy::Allow || rules.iter().any(covers_all))
}
