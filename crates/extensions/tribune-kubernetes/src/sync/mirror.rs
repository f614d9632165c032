//! Creates a Service for each service of the registry, for as long as this replica holds the lock.
//!
//! A failed or filtered read leaves the objects of a service as they are. Every write is conditional on the cached
//! version, so an object that someone else has created or changed is never overwritten.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::serde::Serialize;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Resource, ResourceExt as _};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use tribune_client::{catalog, health};
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::escape_controls;

use super::SyncContext;
use super::arguments::MirrorType;
use super::cache::ServiceObjects;
use super::mirrored_service::{MirroredService, alias_service, is_mirrored, to_label};
use super::node::CLUSTER_KEY;
use crate::cluster::describe_error;

/// Interval between checks of the indexes of the services.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum time between rounds in which nothing has changed, for the timers below.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which all services are read again, because a change of permissions does not raise their indexes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(120);
/// Delay after a failed call, during which the other services are still synced.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent reads from the registry.
const READS_MAX: usize = 8;

pub(super) struct ServiceMirror<'a> {
    context: &'a SyncContext<'a>,
    namespace: &'a str,
    /// The services by name, each with its index and instances unless reading them has failed.
    services: BTreeMap<String, Option<(u64, MirroredService)>>,
    /// Whether ACLs may have hidden services.
    is_partial: bool,
    /// By the name of the Service: since when it has had no instances, and when a failed write is retried.
    empty_since: BTreeMap<String, Instant>,
    retry_at: BTreeMap<String, Instant>,
}

impl<'a> ServiceMirror<'a> {
    /// Returns `None` without `-to-namespace`.
    pub(super) fn new(context: &'a SyncContext<'a>) -> Option<Self> {
        let namespace = context.arguments.mirror.to_namespace.as_deref().filter(|name| !name.is_empty())?;
        let (services, empty_since, retry_at) = Default::default();
        Some(Self { context, namespace, services, is_partial: true, empty_since, retry_at })
    }

    pub(super) async fn run(mut self) -> Infallible {
        let mut changes = self.context.cache.changes();
        let mut resynced = Instant::now();
        let mut written = Instant::now();
        loop {
            if resynced.elapsed() >= RESYNC_INTERVAL {
                self.services = BTreeMap::new();
                resynced = Instant::now();
            }

            match self.read_services().await {
                Ok(is_new)
                    if is_new || changes.has_changed().unwrap_or(true) || written.elapsed() >= ROUND_INTERVAL =>
                {
                    changes.mark_unchanged();
                    self.write_objects().await;
                    written = Instant::now();
                }
                Ok(_) => {}
                Err(error) => {
                    warn!(%error, "failed to read the services of the registry; keeping their Services");
                    self.context.status.errors.fetch_add(1, Relaxed);
                    sleep(super::RETRY_PAUSE).await;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints the Services that would exist, for `-dry-run`.
    pub(super) async fn print_services(mut self) -> anyhow::Result<()> {
        self.context.wait_for_login().await;
        self.read_services().await?;
        for (label, (name, service)) in self.desired_services() {
            let endpoints = service.map_or(0, MirroredService::endpoint_count);
            let name = escape_controls(name);
            println!("{name} becomes Service {}/{label} with {endpoints} endpoints", self.namespace);
        }
        Ok(())
    }

    /// Reads the services that have changed, and returns whether there were any. Fails if none can be read.
    async fn read_services(&mut self) -> Result<bool, tribune_client::Error> {
        let SyncContext { registry, arguments, node, .. } = self.context;
        let listed = registry.query(&catalog::service_indexes().consistent()).await?;
        let mut indexes = listed.value;
        let before = self.services.len();
        indexes.remove(SERVER_SERVICE);
        self.is_partial = listed.is_filtered;
        self.services.retain(|name, _| indexes.contains_key(name));
        let has_removals = self.services.len() != before;
        indexes.retain(|name, index| !matches!(self.services.get(name), Some(Some((known, _))) if known == index));

        let foreign =
            format!("({CLUSTER_KEY:?} not in Node.Meta or Node.Meta[{CLUSTER_KEY:?}] != {:?})", node.cluster_id());
        let filter = match arguments.mirror.to_filter.trim() {
            "" => foreign,
            given => format!("{foreign} and ({given})"),
        };

        let reads = stream::iter(indexes).map(|(name, index)| {
            let query = health::service(&name).filter(&filter).consistent();
            async move {
                (name, registry.query(&query).await.map(|it| (index, MirroredService::new(&it.value, it.is_filtered))))
            }
        });

        let mut has_changes = has_removals;
        let mut failure = None;
        for (name, read) in reads.buffer_unordered(READS_MAX).collect::<Vec<_>>().await {
            has_changes |= read.is_ok();
            match read {
                // A name that cannot be part of a URL would fail every round.
                Err(tribune_client::Error::InvalidArgument(_)) => {}
                read => drop(self.services.insert(name, read.map_err(|error| failure = Some(error)).ok())),
            }
        }

        match failure {
            Some(error) if self.services.values().all(Option::is_none) => return Err(error),
            Some(error) => warn!(%error, "failed to read a service of the registry; keeping its Service"),
            None => {}
        }
        Ok(has_changes)
    }

    /// Returns the service behind each Service name, with `None` if its instances are unknown. Of two names that become
    /// the same, the first wins.
    fn desired_services(&self) -> BTreeMap<String, (&str, Option<&MirroredService>)> {
        let all = self.services.iter().map(|(name, read)| (name.as_str(), read.as_ref().map(|(_, service)| service)));
        let present = all.filter(|(_, service)| service.is_none_or(|it| it.is_partial() || self.is_usable(it)));
        present.rev().filter_map(|(name, service)| Some((to_label(name)?, (name, service)))).collect()
    }

    fn is_usable(&self, service: &MirroredService) -> bool {
        match self.context.arguments.mirror.to_type {
            MirrorType::ClusterIp => service.endpoint_count() > 0,
            MirrorType::ExternalName => service.has_instances,
        }
    }

    async fn write_objects(&mut self) {
        let in_namespace = self.context.cache.services().into_iter().filter(|((it, _), _)| it == self.namespace);
        let existing: BTreeMap<_, _> = in_namespace.map(|((_, name), objects)| (name, objects)).collect();
        let mut empty_since = BTreeMap::new();
        let mut retry_at = self.retry_at.clone();
        retry_at.retain(|_, at| Instant::now() < *at);

        let desired = self.desired_services();
        let none = MirroredService::default();
        let unwanted = existing.keys().filter(|label| !self.is_partial && !desired.contains_key(*label));
        for label in desired.keys().chain(unwanted) {
            let old = existing.get(label);
            if old.is_some_and(|old| !is_mirrored(&old.service.metadata)) {
                continue;
            }

            let since = self.empty_since.get(label).copied().unwrap_or_else(Instant::now);
            empty_since.extend((!desired.contains_key(label)).then(|| (label.clone(), since)));
            if retry_at.contains_key(label) {
                continue;
            }
            let outcome = match (desired.get(label), old) {
                (Some((name, Some(service))), _) if self.is_usable(service) => {
                    self.write_service(label, name, service, old).await
                }
                (None, Some(old)) if since.elapsed() >= self.context.arguments.mirror.to_grace => {
                    self.delete(&*old.service).await
                }
                (None, Some(old)) => self.write_slices(&none, &old.service, Some(old)).await,
                _ => continue,
            };
            match outcome {
                Ok(()) => {}
                // The cache is behind, and its next change starts another round.
                Err(kube::Error::Api(it)) if it.is_conflict() || it.is_already_exists() => {}
                Err(error) => {
                    warn!(
                        service = label,
                        error = describe_error(&error),
                        "failed to write a Service or its endpoints"
                    );
                    self.context.status.errors.fetch_add(1, Relaxed);
                    retry_at.insert(label.clone(), Instant::now() + RETRY_INTERVAL);
                }
            }
        }

        self.empty_since = empty_since;
        self.retry_at = retry_at;
    }

    async fn write_service(
        &self,
        label: &str,
        name: &str,
        mirrored: &MirroredService,
        objects: Option<&ServiceObjects>,
    ) -> kube::Result<()> {
        let arguments = &self.context.arguments.mirror;
        let old = objects.map(|objects| &*objects.service);
        let wants_alias = arguments.to_type == MirrorType::ExternalName;
        let is_alias = |service: &Service| service.spec.as_ref().is_some_and(|spec| spec.external_name.is_some());
        if let Some(old) = old.filter(|old| is_alias(old) != wants_alias) {
            return self.delete(old).await;
        }
        if wants_alias {
            let target = format!("{name}.service.{}", arguments.to_domain).to_lowercase();
            return self.put(alias_service(label, target, old), old).await.map(drop);
        }
        let service = self.put(mirrored.cluster_ip_service(label, old), old).await?;
        self.write_slices(mirrored, &service, objects).await
    }

    /// Deletes slices last, so that an instance that changes its ports is never missing.
    async fn write_slices(
        &self,
        mirrored: &MirroredService,
        owner: &Service,
        objects: Option<&ServiceObjects>,
    ) -> kube::Result<()> {
        let old = objects.map_or(&[][..], |objects| &objects.slices);
        let own = old.iter().filter(|slice| is_mirrored(&slice.metadata));
        let mut unused: BTreeMap<_, &EndpointSlice> = own.map(|slice| (slice.name_any(), &**slice)).collect();
        for slice in mirrored.slices(owner, old) {
            let old = unused.remove(&slice.name_any());
            self.put(slice, old).await?;
        }
        for slice in unused.into_values() {
            self.delete(slice).await?;
        }
        Ok(())
    }

    /// Creates or replaces an object if it differs from the `old` one, and returns it as stored.
    async fn put<K: MirroredObject>(&self, new: K, old: Option<&K>) -> kube::Result<K> {
        let api = Api::namespaced(self.context.cluster.clone(), self.namespace);
        let options = PostParams::default();
        let stored = match old {
            Some(old) if *old == new => return Ok(new),
            Some(_) => api.replace(&new.name_any(), &options, &new).await?,
            None => api.create(&options, &new).await?,
        };
        self.context.status.kubernetes_writes.fetch_add(1, Relaxed);
        Ok(stored)
    }

    async fn delete<K: MirroredObject>(&self, old: &K) -> kube::Result<()> {
        let preconditions = Preconditions { uid: old.uid(), resource_version: old.resource_version() };
        let api: Api<K> = Api::namespaced(self.context.cluster.clone(), self.namespace);
        match api.delete(&old.name_any(), &DeleteParams::default().preconditions(preconditions)).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(()),
            deleted => drop(deleted?),
        }
        info!(kind = %K::kind(&()), name = old.name_any(), "deleted an object that the registry no longer needs");
        self.context.status.kubernetes_writes.fetch_add(1, Relaxed);
        Ok(())
    }
}

/// A Service or an EndpointSlice.
trait MirroredObject:
    Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
    + Clone
    + Debug
    + PartialEq
    + Serialize
    + DeserializeOwned
{
}

impl MirroredObject for Service {}
impl MirroredObject for EndpointSlice {}
