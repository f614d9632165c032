//! The instances of a service beyond the local datacenter, for `/v1/health/service/` and `/v1/catalog/service/`: from
//! the cache of another datacenter, from the first healthy member of a sameness group, or from all datacenters.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::response::Response;
use futures::future::BoxFuture;
use serde::Serialize;
use tribune_api::error::NO_PATH_TO_DATACENTER;
use tribune_api::render::{CatalogServiceJson, HealthEntryJson};
use tribune_api::{AddressTranslation, ApiError, Layout, json};
use tribune_core::federation::{CopyPosition, FederatedRecords, RemoteCatalogs, RemoteWatch, SearchScope};
use tribune_core::filter::Filterable;
use tribune_core::lookup::{BestMatch, LookupPlan, LookupScope};
use tribune_core::state::InstanceView;
use tribune_core::{Authority, DatacenterName, FoldedName, FoundRecords, HealthStatus, State, Topic};

use crate::error::Error;
use crate::read::cacheable_query::{CacheableQuery, WakeCondition};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::{
    AddressPolicy, FederatedResponse, FederatedScope, remote_read_error, unknown_group_error,
};
use crate::read::federated_wait::{FederatedEvaluation, LocalDependency, wait_for_content};
use crate::read::parsed_read::ParsedRead;
use crate::read::plan::MirrorListing;
use crate::read::remote_copy::respond_from_copy;
use crate::read::selection::{CompiledFilter, ListSelection};

/// Makes `?dc=_all` list drained and unreachable datacenters even if others have healthy instances.
const FALLBACKS: &str = "fallbacks";

/// The JSON form of an instance.
#[derive(Debug, Clone, Copy)]
pub(super) enum InstanceForm {
    /// With its checks, as in `/v1/health/service/`.
    Health,
    /// As in `/v1/catalog/service/`.
    Catalog,
}

/// A request for the instances of a service.
struct InstanceListing {
    form: InstanceForm,
    service: FoldedName,
    selection: ListSelection,
    query: CacheableQuery,
    addresses: AddressPolicy,
    layout: Layout,
}

/// Responds with the selected instances in `scope`. `query` describes the same request to the local datacenter.
pub(super) fn list_federated_instances(
    read: &DatacenterRead,
    scope: FederatedScope,
    form: InstanceForm,
    service: FoldedName,
    selection: ListSelection,
    mut query: CacheableQuery,
) -> BoxFuture<'_, Result<Response, Error>> {
    scope.complete_query(read, &mut query);
    if matches!(scope, FederatedScope::Group(_) | FederatedScope::All) {
        // It covers the sameness groups and the drains.
        query.topics.add_topic(Topic::Config);
    }
    if read.query.has_flag(FALLBACKS) {
        query.add_parameter(FALLBACKS, "");
    }
    let addresses = AddressPolicy::of(read);
    let layout = read.query.layout;
    let listing = Arc::new(InstanceListing { form, service, selection, query, addresses, layout });
    match scope {
        FederatedScope::Cached(datacenter) => read.respond_from_mirror(datacenter, listing),
        FederatedScope::Group(group) => Box::pin(listing.respond_combined(read, SearchScope::Group(group))),
        FederatedScope::All => Box::pin(listing.respond_combined(read, SearchScope::All)),
    }
}

impl MirrorListing for InstanceListing {
    fn respond<'a>(
        self: Arc<Self>,
        read: &'a ParsedRead,
        datacenter: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            let remote = read.remote_instances().ok_or_else(|| ApiError::server_error(NO_PATH_TO_DATACENTER))?;
            let watch = read.remote_watch(datacenter, Topic::Service(self.service.clone()));
            let evaluate = |caller| self.read_copy(read, &*remote, datacenter, caller);
            respond_from_copy(read, &*remote, watch, evaluate).await
        })
    }
}

impl InstanceListing {
    async fn read_copy(
        self: &Arc<Self>,
        read: &ParsedRead,
        remote: &dyn RemoteCatalogs,
        datacenter: &DatacenterName,
        caller: Authority,
    ) -> Result<Option<(FederatedResponse, CopyPosition)>, Error> {
        let (found, position) = if read.wants_cached {
            let found = remote.read_service(datacenter, &self.service, &caller).await.map_err(remote_read_error)?;
            let position = CopyPosition::of_cached(found.state.index_of(self.query.topics.subject()), found.age);
            (found, position)
        } else {
            let Ok(found) = remote.read_stale_service(datacenter, &self.service, &caller).await else {
                return Ok(None);
            };
            (found.value, found.position)
        };

        self.query.check_caller(&found.authority)?;

        // The index of an absent service rises when tombstones are dropped, and a hidden one must look absent.
        let is_visible = found.state.view(&found.authority).service(self.service.as_str()).is_some();
        let signal =
            if is_visible && self.query.wakes_on == WakeCondition::SubjectChange { position.index.0 } else { 0 };
        let response = self.render_records(read, FederatedRecords::of(found)).await?;
        Ok(Some((FederatedResponse { signal, ..response }, position)))
    }

    /// Responds for a sameness group, or else for all datacenters.
    async fn respond_combined(self: Arc<Self>, read: &DatacenterRead, scope: SearchScope) -> Result<Response, Error> {
        let evaluate = |state, caller| self.evaluate(read, &scope, state, caller);
        let (response, index) = wait_for_content(read, read.read_state().await?, evaluate).await?;
        Ok(response.into_response_at(read, index).await)
    }

    fn compile_filter(&self) -> Result<CompiledFilter, ApiError> {
        match self.form {
            InstanceForm::Health => self.selection.compile_filter::<HealthEntryJson<'_>>(),
            InstanceForm::Catalog => self.selection.compile_filter::<CatalogServiceJson<'_>>(),
        }
    }

    /// Runs a search. A compiled filter can be a thousand times the size of its text, so none is held during a wait.
    async fn run_plan(
        self: &Arc<Self>,
        read: &DatacenterRead,
        plan: &LookupPlan,
    ) -> Result<(RemoteWatch, FederatedRecords), ApiError> {
        let remote = read.remote_instances();
        let filter = if self.query.is_slow {
            let listing = Arc::clone(self);
            read.options.client.run_in_pool(move || listing.compile_filter().map(Arc::new)).await??
        } else {
            Arc::new(self.compile_filter()?)
        };
        let matches = |part: &FoundRecords| self.best_match(part, &filter);
        if let Some(records) = plan.peek(remote.as_deref(), &matches) {
            return Ok((plan.remote_watch(&records, &matches), records));
        }
        drop(filter);

        // Anyone can cause a call by making up a name, so only a service that exists is worth compiling again for.
        let matches = |part: &FoundRecords| {
            if part.state.view(&part.authority).service(self.service.as_str()).is_none() {
                return BestMatch::Nothing;
            }
            self.compile_filter().map_or(BestMatch::Nothing, |filter| self.best_match(part, &filter))
        };
        let records = plan.run(remote.as_deref(), &matches).await;
        Ok((plan.remote_watch(&records, &matches), records))
    }

    async fn evaluate(
        self: &Arc<Self>,
        read: &DatacenterRead,
        scope: &SearchScope,
        state: Arc<State>,
        caller: Authority,
    ) -> Result<FederatedEvaluation<FederatedResponse>, Error> {
        self.query.note_cached_access(&caller);
        let (own, local) = LocalDependency::on_records(read, self.query.topics.clone(), state, caller);
        let remote = read.remote_instances();
        let plan = LookupPlan::for_service(own, &self.service, &LookupScope::Search(scope.clone()), remote.as_deref());
        let mut plan = plan.map_err(unknown_group_error)?;
        if *scope == SearchScope::All && read.query.has_flag(FALLBACKS) {
            plan = plan.with_fallbacks();
        }
        let (mut watch, mut records) = self.run_plan(read, &plan).await?;
        plan.require_read(remote.as_deref())?;
        // A union of many datacenters needs prompt news only from those that have the service, which it has ranked.
        watch.is_prompt = *scope != SearchScope::All;
        // Without a healthy instance anywhere, a member of the group lists its own.
        if records.parts.is_empty() && plan.order.contains(&plan.local.datacenter) {
            records.parts.push(plan.local);
        }

        let output = self.render_records(read, records).await?;
        Ok(FederatedEvaluation {
            hash: output.content_hash(),
            entry: Arc::clone(&output.shared.source),
            output,
            local,
            watch,
        })
    }

    fn best_match(&self, part: &FoundRecords, filter: &CompiledFilter) -> BestMatch {
        let datacenter = part.datacenter.as_str();
        let addresses = self.addresses.translation_for(&part.datacenter);
        let instances = self.selection.instances_of(part.state.view(&part.authority), &self.service);
        let matching = instances.filter(|&instance| {
            if instance.status() == HealthStatus::Critical {
                return false;
            }
            match self.form {
                InstanceForm::Health => filter.matches(&HealthEntryJson { instance, datacenter, addresses }),
                InstanceForm::Catalog => filter.matches(&CatalogServiceJson { instance, datacenter, addresses }),
            }
        });
        BestMatch::among(matching, &[])
    }

    async fn render_records(
        self: &Arc<Self>,
        read: &ParsedRead,
        records: FederatedRecords,
    ) -> Result<FederatedResponse, Error> {
        let listing = Arc::clone(self);
        let render = move |parts: &[FoundRecords], omission: &AtomicBool| match listing.form {
            InstanceForm::Health => listing.render(parts, omission, |instance, datacenter, addresses| {
                HealthEntryJson { instance, datacenter, addresses }
            }),
            InstanceForm::Catalog => listing.render(parts, omission, |instance, datacenter, addresses| {
                CatalogServiceJson { instance, datacenter, addresses }
            }),
        };
        FederatedResponse::render(read, &self.query, records, render).await
    }

    fn render<'a, T: Filterable + Serialize>(
        &'a self,
        parts: &'a [FoundRecords],
        omission: &'a AtomicBool,
        to_entry: impl Fn(InstanceView<'a>, &'a str, AddressTranslation) -> T,
    ) -> Result<Vec<u8>, ApiError> {
        let filter = self.selection.compile_filter::<T>()?;
        let mut entries = Vec::new();
        for part in parts {
            // Callers that may write different nodes share this rendering.
            let view = part.state.view(&part.authority).with_secret_reader(None).tracking_omissions(omission);
            let instances = self.selection.instances_of(view, &self.service);
            // Node names and coordinates have a meaning only within one datacenter.
            let instances = if part.datacenter == self.addresses.own {
                self.selection.sort_nearest_first(view, instances, |it| it.node.value.name.folded())
            } else {
                instances.collect()
            };
            let addresses = self.addresses.translation_for(&part.datacenter);
            let marker = self.selection.share_marker(view, &self.service);
            for instance in instances {
                let entry = to_entry(instance, part.datacenter.as_str(), addresses);
                if filter.matches(&entry) {
                    entries.push(marker.mark(instance, entry));
                }
            }
        }
        json::list_to_vec(entries, self.layout)
    }
}
