//! Instance selection, ordering and datacenter failover for prepared queries.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{NEAR_AGENT, NEAR_CLIENT, ServiceQuery};
use crate::coordinate::{Coordinate, sort_by_distance};
use crate::ids::{DatacenterName, FoldedName};
use crate::instance_rank::{RankCandidate, rank_instances};
use crate::model::HealthStatus;
use crate::split_mix::SplitMix64;
use crate::state::{InstanceView, State, View};
use crate::traffic::TrafficRule;

/// The reference node is moved to the front if it is among this many nearest results.
const SELF_AMONG: usize = 10;

/// The reference node for sorting instances by distance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NearNode {
    /// The node.
    pub node: FoldedName,
    /// The node's network coordinate, if known.
    pub coordinate: Option<Coordinate>,
}

/// The origin of a request to execute a query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryOrigin {
    /// The agent that received it, if that is in the datacenter that executes the query.
    pub node: Option<FoldedName>,
    /// The address of the client.
    pub client: Option<IpAddr>,
}

impl NearNode {
    /// Returns the node that `near` names for a request from `origin`, or `None` if there is none to sort by.
    pub fn resolve(view: View<'_>, near: &str, origin: &QueryOrigin) -> Option<Self> {
        let node = match near {
            "" => return None,
            NEAR_AGENT => origin.node.clone()?,
            NEAR_CLIENT => view.node_at(origin.client?)?.name().folded(),
            name => FoldedName::new(name),
        };
        Some(Self { coordinate: view.state().coordinate(node.as_str()).copied(), node })
    }

    /// Returns whether the distance to this instance is known. If it is unknown for the first selected instance, it is
    /// unknown for all and the order is random.
    pub(crate) fn has_distance(&self, view: View<'_>, instance: &InstanceView<'_>) -> bool {
        let node = instance.node.value.name.folded();
        node == self.node || (self.coordinate.is_some() && view.state().coordinate(node.as_str()).is_some())
    }
}

impl ServiceQuery {
    /// Returns whether the traffic rule of the service applies. A query with tags has chosen its instances itself.
    pub(crate) fn is_steered(&self) -> bool {
        self.tags.is_empty()
    }

    /// Returns the traffic rule that applies to the instances of this query in `state`.
    pub(crate) fn traffic_rule<'a>(&self, state: &'a State) -> Option<&'a TrafficRule> {
        if self.is_steered() { state.traffic_rule(&self.service) } else { None }
    }
}

/// Returns the matching instances, nearest first or else shuffled. `seed` seeds the shuffle.
pub fn select_instances<'a>(
    view: View<'a>,
    query: &ServiceQuery,
    near: Option<&NearNode>,
    seed: u64,
) -> Vec<InstanceView<'a>> {
    let mut found: Vec<_> = matching_instances(view, query).collect();
    shuffle(&mut found, seed);
    let Some(near) = near else { return found };
    if let Some(from) = &near.coordinate {
        let state = view.state();
        let coordinate_of = |it: &InstanceView<'_>| state.coordinate(it.node.value.name.folded().as_str());
        sort_by_distance(from, &mut found, coordinate_of);
    }
    let own = found.iter().take(SELF_AMONG).position(|it| it.node.value.name.folded() == near.node);
    if let Some(own) = own {
        found.swap(0, own);
    }
    found
}

/// Keeps the `limit` instances of the best [ranks](crate::instance_rank::InstanceRank). Within a rank, their order decides.
pub fn keep_best<'a>(instances: Vec<InstanceView<'a>>, query: &ServiceQuery, limit: usize) -> Vec<InstanceView<'a>> {
    if instances.len() <= limit {
        return instances;
    }
    let criteria = InstanceCriteria::new(query);
    let mut candidates = Vec::new();
    for &instance in &instances {
        let weights = &instance.service.value.weights;
        let has_warning = criteria.status_of_counted(&instance) == HealthStatus::Warning;
        let weight = if has_warning { weights.warning } else { weights.passing };
        candidates.push(RankCandidate { instance, weight, is_usable: true });
    }
    // Consul's HTTP API shows instances as they are registered, so no traffic rule applies.
    let standings = rank_instances(&candidates, None, &query.ignore_check_ids, None);
    let mut ranked: Vec<_> = standings.into_iter().zip(instances).collect();
    ranked.sort_by_key(|(standing, _)| standing.rank);
    ranked.into_iter().take(limit).map(|(_, instance)| instance).collect()
}

/// The instances that a query returns, ordered by node and instance id.
pub(crate) fn matching_instances<'a>(view: View<'a>, query: &ServiceQuery) -> impl Iterator<Item = InstanceView<'a>> {
    let criteria = InstanceCriteria::new(query);
    view.instances(&query.service).filter(move |instance| criteria.is_met_by(instance))
}

/// Returns the datacenters that a query tries, in order and without duplicates: the members of its sameness group, or
/// else its peer or the local datacenter, the nearest ones, and the named ones. `others` lists the known remote ones,
/// nearest first; removed ones are omitted. Returns `None` if the sameness group does not exist in `state`.
pub fn failover_datacenters(
    query: &ServiceQuery,
    state: &State,
    own: &DatacenterName,
    others: &[DatacenterName],
) -> Option<Vec<DatacenterName>> {
    if !query.sameness_group.is_empty() {
        return Some(state.sameness_group(&query.sameness_group)?.failover_order(state, own, others));
    }

    let mut order = match query.peer.as_str() {
        "" => vec![own.clone()],
        peer => state.federation().failover_target(peer).into_iter().collect(),
    };
    let mut wanted = query.nearest_n;
    for name in others.iter().filter(|name| !query.peer.eq_ignore_ascii_case(name.as_str())) {
        if wanted == 0 {
            break;
        }
        order.push(name.clone());
        // A drained datacenter is only a last resort, so the next one takes its place.
        if !state.federation().is_drained(name) {
            wanted -= 1;
        }
    }

    let targets = query.targets.iter().flat_map(|target| [&target.peer, &target.datacenter]);
    let named = query.datacenters.iter().chain(targets);
    let named = named.filter_map(|named| state.federation().failover_target(named));
    for name in named {
        if !order.contains(&name) {
            order.push(name);
        }
    }
    Some(order)
}

/// The criteria that an instance must meet.
struct InstanceCriteria<'q> {
    query: &'q ServiceQuery,
    required_tags: BTreeSet<String>,
    forbidden_tags: BTreeSet<String>,
    ignored_checks: BTreeSet<FoldedName>,
}

impl<'q> InstanceCriteria<'q> {
    fn new(query: &'q ServiceQuery) -> Self {
        let tags = query.tags.iter().map(|tag| tag.to_lowercase());
        let (without, with): (BTreeSet<_>, BTreeSet<_>) = tags.partition(|tag| tag.starts_with('!'));
        let without = without.into_iter().map(|tag| tag[1..].to_owned()).collect();
        let ignored = query.ignore_check_ids.iter().map(|id| FoldedName::new(id)).collect();
        Self { query, required_tags: with, forbidden_tags: without, ignored_checks: ignored }
    }

    fn is_met_by(&self, instance: &InstanceView<'_>) -> bool {
        let node = &instance.node.value;
        let service = &instance.service.value;
        let worst = if self.query.only_passing { HealthStatus::Passing } else { HealthStatus::Warning };
        let contains_all = |actual: &crate::model::SmallMap, criteria: &crate::model::SmallMap| {
            criteria.iter().all(|(key, value)| actual.get(key) == Some(value))
        };
        self.status_of_counted(instance) <= worst
            && (!self.query.connect || service.connect_native)
            && contains_all(&node.meta, &self.query.node_meta)
            && contains_all(&service.meta, &self.query.service_meta)
            && self.has_fitting_tags(&service.tags)
    }

    /// The worst status of the checks that are not ignored.
    fn status_of_counted(&self, instance: &InstanceView<'_>) -> HealthStatus {
        let checks = instance.node_checks().chain(instance.own_checks());
        let counting = checks.filter(|check| !self.ignored_checks.contains(&check.value.id.folded()));
        counting.map(|check| check.value.status).max().unwrap_or(HealthStatus::Passing)
    }

    fn has_fitting_tags(&self, tags: &[smol_str::SmolStr]) -> bool {
        if self.required_tags.is_empty() && self.forbidden_tags.is_empty() {
            return true;
        }
        // Both sides may hold thousands of tags, so they are compared as sets.
        let tags: BTreeSet<String> = tags.iter().map(|tag| tag.to_lowercase()).collect();
        self.required_tags.is_subset(&tags) && self.forbidden_tags.is_disjoint(&tags)
    }
}

/// The Fisher-Yates shuffle.
fn shuffle<T>(items: &mut [T], seed: u64) {
    let mut random = SplitMix64(seed);
    for last in (1..items.len()).rev() {
        items.swap(last, random.next_below(last + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(name: &str) -> DatacenterName {
        DatacenterName::new(name).unwrap()
    }

    fn order(nearest_n: u64, named: &[&str]) -> String {
        let others = [dc("near"), dc("far"), dc("unmeasured")];
        let datacenters = named.iter().map(|name| (*name).to_owned()).collect();
        let query = ServiceQuery { nearest_n, datacenters, ..ServiceQuery::default() };
        let order = failover_datacenters(&query, &State::default(), &dc("dc1"), &others).unwrap();
        assert_eq!(order[0], dc("dc1"));
        order[1..].iter().map(DatacenterName::as_str).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn failover_tries_nearest_then_named_datacenters() {
        assert_eq!(order(0, &[]), "");
        assert_eq!(order(1, &[]), "near");
        assert_eq!(order(9, &[]), "near far unmeasured");
        assert_eq!(order(0, &["far", "unknown", "dc1", "NEAR"]), "far unknown near");
        assert_eq!(order(1, &["unmeasured", "near", "far"]), "near unmeasured far");
    }

    #[test]
    fn shuffle_produces_every_permutation() {
        let orders: BTreeSet<Vec<u8>> = (0..200)
            .map(|seed| {
                let mut items = vec![1, 2, 3];
                shuffle(&mut items, seed);
                items
            })
            .collect();
        assert_eq!(orders.len(), 6);
    }
}
