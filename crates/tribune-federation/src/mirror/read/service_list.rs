//! Reads of a datacenter's list of services. They need only the summaries, and fetch no slices.

use tracing::debug;
use tribune_core::acl::{Access, DefaultPolicy, Resource, Rule};
use tribune_core::federation::{RemoteServiceList, StaleCopyRead};
use tribune_core::state::{OutlineCounts, ServiceOutline};
use tribune_core::{Authority, CallError, DatacenterName, Index, Topic};

use super::{MirrorQuery, position_of};
use crate::mirror::CatalogMirror;
use crate::mirror::catalog_copy::CatalogCopy;
use crate::mirror::datacenter::{CopyAge, MirrorReadMode};
use crate::mirror::failure::MirrorReadError;

impl CatalogMirror {
    pub(in crate::mirror) async fn read_list(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
        mode: MirrorReadMode,
    ) -> Result<StaleCopyRead<RemoteServiceList>, CallError> {
        let select = |copy: &CatalogCopy, authority: &Authority, age: CopyAge| {
            let value = select_list(copy, authority, age, |service| service.tags.clone());
            if value.is_filtered {
                debug!(%datacenter, "ACLs hide services from the caller");
            }
            Ok::<_, MirrorReadError>(StaleCopyRead { position: position_of(copy, value.index, age), value })
        };
        self.wait_for(MirrorQuery { datacenter, topic: &Topic::Services, caller, mode }, &select).await
    }

    pub(in crate::mirror) async fn read_counts(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList<OutlineCounts>, CallError> {
        let select = |copy: &CatalogCopy, authority: &Authority, age: CopyAge| {
            if may_read_every_node(authority) {
                return Ok::<_, MirrorReadError>(select_list(copy, authority, age, |service| service.counts));
            }
            debug!(%datacenter, "hiding the instance counts because the caller may not read every node");
            Ok(select_list(copy, authority, age, |_| OutlineCounts::default()))
        };
        let mode = MirrorReadMode::Overview;
        self.wait_for(MirrorQuery { datacenter, topic: &Topic::Services, caller, mode }, &select).await
    }
}

/// Selects the names of the services that a caller may see, each with one `detail`.
fn select_list<T>(
    copy: &CatalogCopy,
    authority: &Authority,
    age: CopyAge,
    detail: impl Fn(&ServiceOutline) -> T,
) -> RemoteServiceList<T> {
    let index = copy.header().map_or(Index(0), |header| header.services_index);
    let mut list = RemoteServiceList { services: Vec::new(), index, age: age.mark(), is_filtered: false };
    for service in copy.services() {
        if authority.may_read_service(&service.name) {
            list.services.push((service.name.clone(), detail(service)));
        } else {
            list.is_filtered = true;
        }
    }
    list
}

fn may_read_every_node(authority: &Authority) -> bool {
    let Authority::Token(token) = authority else { return true };
    let rules: Vec<_> = token.rights.rules().filter(|rule| rule.resource == Resource::Node).collect();
    let covers_all = |rule: &Rule| rule.is_prefix && rule.name.is_empty();
    rules.iter().all(|rule| rule.level.includes(Access::Read))
        && (token.rights.default_policy() == DefaultPolicy::Allow || rules.iter().any(covers_all))
}
