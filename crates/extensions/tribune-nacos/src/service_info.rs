//! Catalog instances as Nacos clients see them: the `serviceInfo` object and its hosts.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;
use tribune_api::health::{HealthCheck, HealthEntry};
use tribune_api::traffic::ListedShare;
use tribune_core::HealthStatus;
use tribune_core::check::SERVICE_MAINTENANCE_PREFIX;
use tribune_core::ephemeral::{DEPARTED_KEY, ENABLED_KEY, EPHEMERAL_KEY, OPERATOR_KEY, is_agent_check};
use tribune_core::weight_scale::EXACT_WEIGHT_KEY;

use crate::error::Error;
use crate::instance::{
    CLUSTER_KEY, DISABLED_CHECK_PREFIX, INSTANCE_ID_KEY, IP_KEY, NacosInstance, RESERVED_PREFIX, WEIGHT_MAX,
};
use crate::names::{DEFAULT_CLUSTER, NacosService, ServiceSource, check_name, or_default};
use crate::operator::{OperatorRank, OperatorValues};
use crate::steering::{STEERED_KEY, SteeredHost, steered_weights, steering_note};

/// How far timestamps may run ahead of the clock to stay distinct. After a failover, a client discards the new
/// agent's lists until that agent's clock has passed its last timestamp.
const CLOCK_LEAD_MS_MAX: u64 = 50;

/// The instances of a service, shared by all its subscribers.
#[derive(Debug, PartialEq)]
pub(crate) struct HostList {
    hosts: Vec<ListedHost>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedHost {
    /// The application's own ID, if it has one.
    #[serde(skip)]
    instance_id: Option<String>,
    /// Its part in the traffic rule of the service, if that has one.
    #[serde(skip)]
    share: Option<ListedShare>,
    ip: String,
    port: u16,
    weight: f64,
    healthy: bool,
    enabled: bool,
    ephemeral: bool,
    cluster_name: String,
    metadata: BTreeMap<String, String>,
}

/// A host with the names that one client uses for it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NamedHost<'a> {
    instance_id: String,
    service_name: &'a str,
    #[serde(flatten)]
    host: Cow<'a, ListedHost>,
}

/// The part of a service that a client asks for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct HostSelection {
    pub(crate) source: ServiceSource,
    grouped_name: String,
    /// The names to repeat in the list.
    name: String,
    group: String,
    /// Comma-separated. Empty means all.
    clusters: String,
    pub(crate) healthy_only: bool,
}

/// The list that clients receive.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceInfo<'a> {
    name: &'a str,
    group_name: &'a str,
    clusters: &'a str,
    /// How often clients poll, in milliseconds.
    pub(crate) cache_millis: u32,
    last_ref_time: u64,
    checksum: &'a str,
    #[serde(rename = "allIPs")]
    all_ips: bool,
    reach_protection_threshold: bool,
    valid: bool,
    hosts: Vec<NamedHost<'a>>,
}

/// One catalog entry, with what decides between entries for the same endpoint.
struct HostCandidate<'a> {
    entry: &'a HealthEntry,
    has_live_agent: bool,
    is_healthy: bool,
}

impl HostSelection {
    /// Selects all hosts in `clusters`. The list repeats `name`, `group` and `clusters` as they are.
    pub(crate) fn new(service: &NacosService, name: &str, group: &str, clusters: &str) -> Result<Self, Error> {
        check_name("groupName", group)?;
        check_name("clusters", clusters)?;
        let [name, group, clusters] = [name, group, clusters].map(str::to_owned);
        Ok(Self {
            source: service.source(),
            grouped_name: service.grouped_name(),
            name,
            group,
            clusters,
            healthy_only: false,
        })
    }
}

impl HostList {
    /// Converts catalog entries. An ephemeral instance stays healthy when its agent fails, because its application is
    /// moving to another agent, unless `has_long_failed` says that the time for that is over.
    pub(crate) fn new(entries: &[HealthEntry], has_long_failed: impl Fn(&str) -> bool) -> Self {
        let mut best = BTreeMap::new();
        for entry in entries.iter().filter(|entry| !entry.service.meta.contains_key(DEPARTED_KEY)) {
            let candidate = HostCandidate::new(entry, &has_long_failed);
            match best.entry(candidate.endpoint()) {
                Entry::Vacant(slot) => drop(slot.insert(candidate)),
                Entry::Occupied(mut slot) if slot.get().rank() < candidate.rank() => drop(slot.insert(candidate)),
                Entry::Occupied(_) => {}
            }
        }
        Self { hosts: best.values().map(HostCandidate::to_host).collect() }
    }

    /// Returns the host with the address, port and cluster of `wanted`, even if it is disabled, and as it is registered.
    pub(crate) fn find<'a>(&'a self, wanted: &NacosInstance, selection: &'a HostSelection) -> Option<NamedHost<'a>> {
        let mut hosts = self.hosts.iter().filter(|host| host.healthy || !selection.healthy_only);
        let host = hosts.find(|host| wanted.is_at(&host.ip, host.port) && host.cluster_name == wanted.cluster())?;
        Some(host.named(&selection.grouped_name))
    }

    /// Returns the address, port, cluster and kind of every host, including disabled ones.
    pub(crate) fn endpoints(&self) -> Vec<NacosInstance> {
        let endpoints = self.hosts.iter().map(|host| NacosInstance {
            ip: Some(host.ip.clone()),
            port: Some(host.port),
            cluster_name: Some(host.cluster_name.clone()),
            ephemeral: Some(host.ephemeral),
            ..NacosInstance::default()
        });
        endpoints.collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        let entries = self.hosts.iter().flat_map(|host| &host.metadata);
        let metadata: usize = entries.map(|(key, value)| 2 * size_of::<String>() + key.len() + value.len()).sum();
        metadata + size_of_val(&*self.hosts)
    }

    /// Returns the selected hosts. Clients discard a list unless its `timestamp_ms` is later than that of their last.
    pub(crate) fn select<'a>(&'a self, selection: &'a HostSelection, timestamp_ms: u64) -> ServiceInfo<'a> {
        let HostSelection { grouped_name, name, group, clusters, healthy_only, .. } = selection;
        let is_in_cluster =
            |host: &ListedHost| clusters.is_empty() || clusters.split(',').any(|it| it == host.cluster_name);
        let hosts = self.hosts.iter().filter(|host| is_in_cluster(host) && (host.healthy || !healthy_only));
        let mut hosts: Vec<_> = hosts.filter(|host| host.enabled).map(|host| host.named(grouped_name)).collect();
        // After the selection, so that a client that asks for the cluster of a standby can use it.
        apply_traffic_rule(&mut hosts);

        ServiceInfo {
            name,
            group_name: group,
            clusters,
            cache_millis: 10_000,
            last_ref_time: timestamp_ms,
            checksum: "",
            all_ips: false,
            reach_protection_threshold: false,
            valid: true,
            hosts,
        }
    }
}

/// Gives the hosts that can take traffic the weights that their rule asks for, if they have one.
fn apply_traffic_rule(hosts: &mut [NamedHost<'_>]) {
    let mut positions = Vec::new();
    let mut usable = Vec::new();
    for (position, NamedHost { host, .. }) in hosts.iter().enumerate() {
        if let Some(share) = &host.share
            && host.healthy
            && host.weight > 0.0
        {
            positions.push(position);
            usable.push(SteeredHost { share, weight: host.weight });
        }
    }
    if usable.is_empty() {
        return;
    }
    for (position, weight) in positions.into_iter().zip(steered_weights(&usable)) {
        let host = hosts[position].host.to_mut();
        host.metadata.insert(STEERED_KEY.to_owned(), steering_note(host.weight, weight));
        host.weight = weight;
    }
}

impl ListedHost {
    fn named<'a>(&'a self, grouped_name: &'a str) -> NamedHost<'a> {
        let generated = || format!("{}#{}#{}#{grouped_name}", self.ip, self.port, self.cluster_name);
        NamedHost {
            instance_id: self.instance_id.clone().unwrap_or_else(generated),
            service_name: grouped_name,
            host: Cow::Borrowed(self),
        }
    }
}

impl<'a> HostCandidate<'a> {
    fn new(entry: &'a HealthEntry, has_long_failed: impl Fn(&str) -> bool) -> Self {
        let is_critical = |check: &&HealthCheck| check.status == HealthStatus::Critical.as_str();
        let critical = || entry.checks.iter().filter(is_critical).map(|check| check.check_id.as_str());
        let has_live_agent = !critical().any(is_agent_check);
        let mut candidate = Self { entry, has_live_agent, is_healthy: false };
        candidate.is_healthy = critical().all(|id| is_agent_check(id) || id.starts_with(DISABLED_CHECK_PREFIX))
            && (has_live_agent || candidate.is_ephemeral() && !has_long_failed(&entry.node.node));
        candidate
    }

    fn meta(&self, key: &str) -> &'a str {
        self.entry.service.meta.get(key).map_or("", String::as_str)
    }

    fn is_ephemeral(&self) -> bool {
        self.meta(EPHEMERAL_KEY) == "true"
    }

    fn endpoint(&self) -> (&'a str, u16, &'a str) {
        let HealthEntry { node, service, .. } = self.entry;
        (or_default(&service.address, &node.address), service.port, or_default(self.meta(CLUSTER_KEY), DEFAULT_CLUSTER))
    }

    /// After a failover, the entry that the previous agent left behind ranks lower.
    fn rank(&self) -> impl Ord {
        let operator = self.operator_rank();
        (self.has_live_agent, self.is_healthy || operator.is_in_maintenance, operator, self.entry.service.modify_index)
    }

    fn operator_rank(&self) -> OperatorRank {
        let mut critical = self.entry.checks.iter().filter(|check| check.status == HealthStatus::Critical.as_str());
        let maintenance =
            critical.find(|it| self.is_ephemeral() && it.check_id.starts_with(SERVICE_MAINTENANCE_PREFIX));
        OperatorValues::decode(Some(self.meta(OPERATOR_KEY)), maintenance.map(|check| check.notes.as_str())).rank()
    }

    fn weight(&self) -> f64 {
        let exact = self.meta(EXACT_WEIGHT_KEY).parse().ok().filter(|weight| (0.0..=WEIGHT_MAX).contains(weight));
        let is_warning = self.entry.checks.iter().any(|check| check.status == HealthStatus::Warning.as_str());
        let weights = &self.entry.service.weights;
        exact.unwrap_or(if is_warning { weights.warning } else { weights.passing } as f64)
    }

    fn to_host(&self) -> ListedHost {
        let (ip, port, cluster) = self.endpoint();
        let mut metadata = self.entry.service.meta.clone();
        metadata.retain(|key, _| !key.starts_with(RESERVED_PREFIX));
        ListedHost {
            instance_id: self.entry.service.meta.get(INSTANCE_ID_KEY).cloned(),
            share: self.entry.traffic.clone(),
            ip: or_default(self.meta(IP_KEY), ip).to_owned(),
            port,
            weight: self.weight(),
            healthy: self.is_healthy,
            enabled: self.meta(ENABLED_KEY) != "false",
            ephemeral: self.is_ephemeral(),
            cluster_name: cluster.to_owned(),
            metadata,
        }
    }
}

/// Returns the wall-clock time in milliseconds. It never decreases, even if the clock is set back, and increases with
/// each call unless that would put it too far ahead.
pub(crate) fn next_timestamp_ms() -> u64 {
    static LATEST: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let next = |latest: u64| (latest + 1).clamp(now, now + CLOCK_LEAD_MS_MAX).max(latest);
    let (Ok(latest) | Err(latest)) = LATEST.try_update(Ordering::Relaxed, Ordering::Relaxed, |it| Some(next(it)));
    next(latest)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns an entry for port 80 with these critical checks.
    fn entry(node: &str, meta: Value, critical: &[&str]) -> HealthEntry {
        let checks: Vec<_> = critical.iter().map(|id| json!({"CheckID": id, "Status": "critical"})).collect();
        let service = json!({"Port": 80, "Meta": meta, "Weights": {"Passing": 7, "Warning": 1}});
        let entry = json!({"Node": {"Node": node, "Address": "10.0.0.1"}, "Service": service, "Checks": checks});
        serde_json::from_value(entry).unwrap()
    }

    /// Returns the listed hosts. The agent of node `old` failed long ago.
    fn list(entries: &[HealthEntry], clusters: &str, healthy_only: bool) -> Vec<Value> {
        let service = NacosService::new("", "", "web").unwrap();
        let hosts = HostList::new(entries, |node| node == "old");
        let selection = HostSelection { healthy_only, ..HostSelection::new(&service, "web", "", clusters).unwrap() };
        serde_json::from_value(json!(hosts.select(&selection, 1))["hosts"].take()).unwrap()
    }

    fn health(entries: &[HealthEntry]) -> Vec<bool> {
        list(entries, "", false).iter().map(|host| host["healthy"] == true).collect()
    }

    #[test]
    fn a_consul_instance_has_its_nodes_address_and_its_dns_weight() {
        let expected = json!({
            "instanceId": "10.0.0.1#80#DEFAULT#DEFAULT_GROUP@@web", "ip": "10.0.0.1", "port": 80, "weight": 7.0,
            "healthy": true, "enabled": true, "ephemeral": false, "clusterName": "DEFAULT",
            "serviceName": "DEFAULT_GROUP@@web", "metadata": {"a": "b"},
        });
        assert_eq!(list(&[entry("n", json!({"a": "b", "nacos-weight": "NaN"}), &[])], "", false), [expected]);
    }

    #[test]
    fn an_ephemeral_instance_outlives_its_agent_only_briefly() {
        let ephemeral = json!({"nacos-ephemeral": "true"});
        for check in ["serfHealth", "tribune-reachable:web", "tribune-unreachable:web"] {
            assert_eq!(health(&[entry("n", ephemeral.clone(), &[check])]), [true]);
            assert_eq!(health(&[entry("n", ephemeral.clone(), &[check, "nacos:web"])]), [false]);
            assert_eq!(health(&[entry("old", ephemeral.clone(), &[check])]), [false]);
            assert_eq!(health(&[entry("n", json!({}), &[check])]), [false]);
        }
        assert_eq!(health(&[entry("n", ephemeral, &["_node_maintenance"])]), [false]);
    }

    #[test]
    fn the_best_entry_of_an_endpoint_is_listed() {
        assert_eq!(health(&[entry("a", json!({}), &["x"]), entry("b", json!({}), &[])]), [true]);
        let left_behind = entry("a", json!({"nacos-ephemeral": "true"}), &["serfHealth"]);
        let disabled = entry("b", json!({"nacos-enabled": "false"}), &["nacos-disabled:web"]);
        assert_eq!(health(&[left_behind, disabled]), [false; 0]);
    }

    #[test]
    fn an_entry_left_behind_does_not_hide_maintenance() {
        let ephemeral = json!({"nacos-ephemeral": "true"});
        let entries = [entry("a", ephemeral.clone(), &[]), entry("b", ephemeral, &["_service_maintenance:web"])];
        assert_eq!(health(&entries), [false]);
    }

    #[test]
    fn a_rule_steers_the_usable_hosts_of_a_selection() {
        let tagged = |cluster: &str, share, critical: &[&str]| HealthEntry {
            traffic: Some(ListedShare { tag: cluster.into(), share }),
            ..entry("n", json!({"nacos-cluster": cluster}), critical)
        };
        let entries = [tagged("a", 30, &[]), tagged("b", 10, &[]), tagged("c", 60, &["x"]), tagged("d", 0, &[])];
        let weights =
            |clusters| list(&entries, clusters, true).iter().map(|it| it["weight"].clone()).collect::<Value>();
        assert_eq!(weights(""), json!([7500.0, 2500.0, 0.0]));
        assert_eq!(weights("d"), json!([10_000.0]));
    }

    #[test]
    fn hosts_are_selected_by_cluster_and_health() {
        let east = entry("n", json!({"nacos-cluster": "east", "nacos-weight": "0"}), &["nacos-disabled:web"]);
        let entries = [east, entry("n", json!({}), &["x"])];
        let selections = [("", false), ("", true), ("west,east", false), ("DEFAULT", true)];
        assert_eq!(selections.map(|(clusters, healthy)| list(&entries, clusters, healthy).len()), [2, 1, 1, 0]);
    }
}
