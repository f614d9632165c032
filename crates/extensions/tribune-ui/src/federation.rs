//! The federation as the agent's own datacenter sees it: its links, and the health of the services in each datacenter.

pub(crate) mod datacenters;
pub(crate) mod map;
pub(crate) mod matrix;

use std::time::Duration;

use futures::future::join_all;
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use tribune_api::federation::{DatacenterBody, DatacenterState, FederationBody};
use tribune_api::summary::{ServiceDigest, ServiceSummary};

use crate::api::{ApiFailure, ApiSession, ApiTarget, CURRENT_AGE_MAX, DecodedResponse, decode};
use crate::components::{Condition, StatusCounts, counted};
use crate::freshness::DataFreshness;
use crate::page_request::PageRequest;
use crate::services;

/// Interval at which a live page that shows problems or other datacenters is rendered again.
const REFRESH_SECONDS: i64 = 10;
/// Certificates that expire sooner than this are highlighted.
pub(crate) const CERTIFICATE_VALIDITY_MIN: SignedDuration = SignedDuration::from_hours(14 * 24);

/// Returns a part of a page version that changes every [`REFRESH_SECONDS`].
pub(crate) fn refresh_period() -> i64 {
    Timestamp::now().as_second() / REFRESH_SECONDS
}

/// The state of the links.
#[derive(Debug)]
pub(crate) struct FederationState {
    pub(crate) body: FederationBody,
    /// The reason the state could not be read. `body` then has only names.
    pub(crate) failure: Option<ApiFailure>,
    /// The freshness of the agent's own datacenter.
    pub(crate) own_freshness: DataFreshness,
}

impl FederationState {
    /// Returns the state without waiting for link probes.
    pub(crate) async fn load(request: &PageRequest) -> Self {
        let own = request.own_api();
        let path = ApiTarget::new("/v1/tribune/datacenters").parameter("no-wait", "");
        match own.get::<FederationBody>(path).await {
            // A client agent repeats an earlier response only if no server responds.
            Ok(response) if response.age > Some(Duration::ZERO) => {
                let members = response.value.datacenters.into_iter().filter(|it| !it.removed);
                let text = "the servers of this datacenter are not responding";
                let failure = ApiFailure::new(StatusCode::SERVICE_UNAVAILABLE, text);
                Self::without_links(members.map(|it| it.name).collect(), failure, DataFreshness::NoServers)
            }
            Ok(response) => {
                let own_freshness = DataFreshness::of_own(&own).await;
                Self { body: response.value, failure: None, own_freshness }
            }
            Err(failure) => {
                let (mut names, own_freshness) = tokio::join!(
                    own.get_or_default::<Vec<String>>(ApiTarget::new("/v1/catalog/datacenters")),
                    DataFreshness::of_own(&own),
                );
                names.retain(|name| *name != own.datacenter);
                names.insert(0, own.datacenter.clone());
                Self::without_links(names, failure, own_freshness)
            }
        }
    }

    fn without_links(names: Vec<String>, failure: ApiFailure, own_freshness: DataFreshness) -> Self {
        let named = |name| DatacenterBody { name, state: DatacenterState::Unknown, ..DatacenterBody::default() };
        let body = FederationBody { datacenters: names.into_iter().map(named).collect(), problems: Vec::new() };
        Self { body, failure: Some(failure), own_freshness }
    }

    /// Returns the datacenters that have not been removed, the agent's own first.
    pub(crate) fn members(&self) -> impl Iterator<Item = &DatacenterBody> {
        self.body.datacenters.iter().filter(|datacenter| !datacenter.removed)
    }

    pub(crate) fn datacenter(&self, name: &str) -> Option<&DatacenterBody> {
        self.members().find(|datacenter| datacenter.name == name)
    }

    pub(crate) fn is_federated(&self) -> bool {
        self.members().nth(1).is_some()
    }

    /// Reads the services of all members at once. A datacenter that is slow to respond delays this only briefly.
    /// With a `healthy_limit`, the other healthy services are only counted.
    pub(crate) async fn count_services(
        &self,
        request: &PageRequest,
        healthy_limit: Option<usize>,
    ) -> Vec<DatacenterHealth<'_>> {
        self.read_each(request, |api| async move { count_services_in(&api, healthy_limit).await }).await
    }

    /// Like [`Self::count_services`], for a page that needs only the service `name`. Other healthy ones may be missing.
    pub(crate) async fn count_service(&self, request: &PageRequest, name: &str) -> Vec<DatacenterHealth<'_>> {
        self.read_each(request, |api| async move { count_service_in(&api, name).await }).await
    }

    async fn read_each<F: Future<Output = Result<DecodedResponse<ServiceDigest>, ApiFailure>>>(
        &self,
        request: &PageRequest,
        read: impl Fn(ApiSession) -> F,
    ) -> Vec<DatacenterHealth<'_>> {
        join_all(self.members().map(async |link| {
            let api = request.api_in(&link.name);
            let is_own = !api.is_remote;
            let services = read(api).await;
            DatacenterHealth { link, services, own_freshness: self.own_freshness, is_own }
        }))
        .await
    }
}

/// Returns the instance counts of a datacenter's services by name. Those of another datacenter come from the copy on
/// the local servers, so the user's token stays here.
pub(crate) async fn count_services_in(
    api: &ApiSession,
    healthy_limit: Option<usize>,
) -> Result<DecodedResponse<ServiceDigest>, ApiFailure> {
    decode(&api.read_optional(services::target(healthy_limit).parameter("brief", "")).await?)
}

/// Like [`count_services_in`], but of the healthy services only `name` is certain to be listed.
async fn count_service_in(api: &ApiSession, name: &str) -> Result<DecodedResponse<ServiceDigest>, ApiFailure> {
    // The cached list of another datacenter serves the pages of all its services in an outage.
    if api.is_remote {
        return count_services_in(api, None).await;
    }

    let mut response = count_services_in(api, services::OVERVIEW_HEALTHY).await?;
    let digest = &mut response.value;
    let is_named = |service: &ServiceSummary| service.name.eq_ignore_ascii_case(name);
    if digest.omitted() > 0 && !digest.services.iter().any(is_named) {
        let named: Vec<ServiceSummary> = api.get(services::target(None).parameter("service", name)).await?.value;
        // That list also has a service whose last instance is gone.
        digest.services.extend(named.into_iter().find(|service| is_named(service) && service.instances() > 0));
    }
    Ok(response)
}

/// One datacenter with its services.
#[derive(Debug)]
pub(crate) struct DatacenterHealth<'a> {
    pub(crate) link: &'a DatacenterBody,
    services: Result<DecodedResponse<ServiceDigest>, ApiFailure>,
    /// The freshness of the agent's own datacenter, through which all others are read.
    own_freshness: DataFreshness,
    /// Whether it is the agent's own. `link` does not show that if the state of the links is unknown.
    is_own: bool,
}

impl DatacenterHealth<'_> {
    /// Returns the services that were read, which may be cached.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&String, StatusCounts)> {
        let services = self.services.iter().flat_map(|response| &response.value.services);
        services.map(|service| (&service.name, StatusCounts::of(service)))
    }

    fn service_count(&self) -> usize {
        self.services.as_ref().map_or(0, |response| response.value.service_count)
    }

    /// Returns the age of the services, if they are too old to pass as current.
    pub(crate) fn cache_age(&self) -> Option<Duration> {
        let age = self.services.as_ref().ok()?.age;
        if self.link.is_cut_off() { age.or(Some(Duration::ZERO)) } else { age.filter(|age| *age > CURRENT_AGE_MAX) }
    }

    /// Returns the failure that keeps the present health of the services from being known, in a word or two.
    pub(crate) fn outage(&self) -> Option<&str> {
        if self.link.is_cut_off() {
            return Some("unreachable");
        }
        if self.own_freshness == DataFreshness::NoServers {
            return Some("no connection");
        }
        if self.own_freshness == DataFreshness::NoLeader && self.is_own {
            return Some("no leader");
        }
        match &self.services {
            Err(failure) if !failure.is_late() && failure.status != StatusCode::FORBIDDEN => Some("unavailable"),
            _ if self.cache_age().is_some() => Some("not updating"),
            _ => None,
        }
    }

    /// Returns why the present health of the services is unknown, which need not be a failure.
    pub(crate) fn unknown_reason(&self) -> Option<&str> {
        match self.outage() {
            Some(outage) => Some(outage),
            None if self.is_loading() => Some("loading"),
            // Every datacenter has an instance. Without `node:read`, only the names of services are visible.
            None if self.services().all(|(_, counts)| counts.total() == 0) => Some("no access"),
            None => None,
        }
    }

    /// Returns whether the health of the services is known and up to date.
    pub(crate) fn is_current(&self) -> bool {
        self.unknown_reason().is_none()
    }

    /// Returns whether a request is still running that will bring newer data.
    pub(crate) fn is_loading(&self) -> bool {
        !self.link.is_cut_off()
            && (self.cache_age().is_some() || self.services.as_ref().is_err_and(ApiFailure::is_late))
    }

    /// Returns the number of services in a condition.
    pub(crate) fn count(&self, condition: Condition) -> usize {
        self.services().filter(|(_, counts)| counts.condition() == condition).count()
    }

    /// Returns the worst of the servers and the services, or `None` if they are unknown. A datacenter that is cut off
    /// may well be healthy.
    pub(crate) fn condition(&self) -> Option<Condition> {
        if self.link.is_cut_off() {
            return None;
        }
        let worst = self.services().map(|(_, counts)| counts.condition()).max();
        let services = if self.is_current() { worst } else { None };
        // Maintenance of a single instance says nothing about a datacenter.
        let services = services.map(|worst| if worst.is_failure() { worst } else { Condition::Passing });
        services.max((self.link.servers_alive < self.link.servers).then_some(Condition::Warning))
    }

    /// Describes the services in a few words.
    pub(crate) fn summary(&self) -> String {
        if let Some(reason) = self.unknown_reason() {
            return reason.to_owned();
        }
        let servers_down = self.link.servers.saturating_sub(self.link.servers_alive);
        match (self.count(Condition::Critical), self.count(Condition::Warning)) {
            (0, 0) if servers_down > 0 => counted(servers_down, "server down", "servers down"),
            (0, 0) => counted(self.service_count(), "service", "services"),
            (0, degraded) => format!("{degraded} degraded"),
            (down, 0) => format!("{down} down"),
            (down, degraded) => format!("{down} down, {degraded} degraded"),
        }
    }
}

/// Returns the time that a request is allowed for the distance to a datacenter, or zero if that has not been measured.
pub(crate) fn two_round_trips(link: &DatacenterBody) -> Duration {
    link.round_trip.and_then(|seconds| Duration::try_from_secs_f64(2.0 * seconds).ok()).unwrap_or_default()
}

/// Formats the round-trip time to another datacenter, or returns an empty string.
pub(crate) fn round_trip_text(link: &DatacenterBody) -> String {
    if link.is_local() {
        return String::new();
    }
    match link.round_trip.map(|seconds| seconds * 1000.0) {
        None => String::new(),
        Some(millis) if millis < 10.0 => format!("{millis:.1} ms"),
        Some(millis) => format!("{millis:.0} ms"),
    }
}

/// Returns whether a datacenter considers itself the primary. That is known only with `operator:read`.
pub(crate) fn is_primary(link: &DatacenterBody) -> bool {
    link.details.as_ref().is_some_and(|details| details.primary == link.name)
}

/// Returns the earliest expiry of a datacenter's server certificates.
pub(crate) fn certificate_end(link: &DatacenterBody) -> Option<Timestamp> {
    link.details.as_ref()?.certificate_expires.as_deref()?.parse().ok()
}
