//! Reads of a datacenter's list of services. The summaries are enough, unless ACLs hide some nodes from the caller.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tracing::debug;
use tribune_core::acl::Resource;
use tribune_core::federation::{RemoteServiceList, StaleCopyRead};
use tribune_core::state::{OutlineCounts, ServiceOutline};
use tribune_core::{Authority, CallError, DatacenterName, FoldedName, Index, State, Topic};

use super::{MirrorQuery, keep_below, position_of};
use crate::mirror::CatalogMirror;
use crate::mirror::catalog_copy::CatalogCopy;
use crate::mirror::datacenter::{CopyAge, MirrorReadMode};
use crate::mirror::failure::MirrorReadError;
use crate::mirror::permissions::CopyReader;

/// The records of the listed services, for a caller that sees the instances on only some nodes.
struct ListedSlices {
    authority: Authority,
    /// One for each service, or none if the caller may read no node.
    states: Vec<Arc<State>>,
    /// Whether any of them may lack a change that the index of the list covers.
    is_behind: bool,
}

impl CatalogMirror {
    pub(in crate::mirror) async fn read_list(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
        mode: MirrorReadMode,
    ) -> Result<StaleCopyRead<RemoteServiceList>, CallError> {
        let select = |copy: &CatalogCopy, reader: &CopyReader, age: CopyAge| {
            let authority = &reader.authority;
            let mut list = select_list(copy, authority, age, |service| service.tags.clone());
            let slices = if may_read_every_node(authority) {
                None
            } else {
                Some(ListedSlices::select(copy, &list, authority, age)?)
            };
            let mut position = position_of(copy, reader, list.index, age);
            if slices.as_ref().is_some_and(|slices| slices.is_behind) {
                keep_below(&mut position, list.index);
                list.index = position.index;
            }
            Ok::<_, MirrorReadError>((StaleCopyRead { value: list, position }, slices))
        };
        let (mut read, slices) =
            self.wait_for(MirrorQuery { datacenter, topic: &Topic::Services, caller, mode }, &select).await?;
        // This visits every instance, so it does not run under the lock.
        if let Some(slices) = slices {
            slices.retain_visible(&mut read.value);
        }
        if read.value.is_filtered {
            debug!(%datacenter, "ACLs hide services from the caller");
        }
        Ok(read)
    }

    /// Returns whether the list that this server has now lacks a name, even as a tombstone, or hides it from the caller.
    pub(in crate::mirror) fn is_unlisted(
        &self,
        datacenter: &DatacenterName,
        name: &FoldedName,
        caller: &Authority,
    ) -> bool {
        let select = |copy: &CatalogCopy, reader: &CopyReader, _: CopyAge| {
            let is_hidden = reader.authority.require_service_read(name).is_err();
            Ok::<_, MirrorReadError>(is_hidden || !(copy.has_diverged() || copy.entries().contains_key(name)))
        };
        let query = MirrorQuery { datacenter, topic: &Topic::Services, caller, mode: MirrorReadMode::Overview };
        self.attempt(query, &select).result.is_ok_and(|(is_unlisted, _)| is_unlisted)
    }

    pub(in crate::mirror) async fn read_counts(
        &self,
        datacenter: &DatacenterName,
        caller: &Authority,
    ) -> Result<RemoteServiceList<OutlineCounts>, CallError> {
        let select = |copy: &CatalogCopy, reader: &CopyReader, age: CopyAge| {
            let authority = &reader.authority;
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

impl ListedSlices {
    fn select(
        copy: &CatalogCopy,
        list: &RemoteServiceList,
        authority: &Authority,
        age: CopyAge,
    ) -> Result<Self, MirrorReadError> {
        let mut slices = Self { authority: authority.clone(), states: Vec::new(), is_behind: false };
        if matches!(authority, Authority::Token(token) if !token.rights.reads_any_below(Resource::Node, "")) {
            return Ok(slices);
        }
        for (name, _) in &list.services {
            let topic = Topic::Service(name.folded());
            let content = copy.content(&topic).ok_or(MirrorReadError::MissingInstances)?;
            slices.states.push(Arc::clone(content.state()));
            slices.is_behind |= copy.is_behind_list(&topic);
        }
        // Older instances are better than none during a partition, but must not pass for current ones.
        if slices.is_behind && age.is_current {
            return Err(MirrorReadError::MissingInstances);
        }
        Ok(slices)
    }

    /// Removes the services and tags that only hidden instances have.
    fn retain_visible(&self, list: &mut RemoteServiceList) {
        let omission = AtomicBool::new(self.states.len() < list.services.len());
        for ((name, _), state) in std::mem::take(&mut list.services).into_iter().zip(&self.states) {
            let view = state.view(&self.authority).tracking_omissions(&omission);
            if let Some(service) = view.service(name.as_str())
                && view.instances(name.as_str()).next().is_some()
            {
                list.services.push((service.name().clone(), service.tags().cloned().collect()));
            }
        }
        list.is_filtered |= omission.into_inner();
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
    token.rights.reads_all_below(Resource::Node, "")
}
