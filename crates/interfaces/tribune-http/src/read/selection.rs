//! Filtering and sorting of lists by tag, node metadata, health, filter expression and distance.

use tribune_api::ApiError;
use tribune_api::filter_fields::compile_filter;
use tribune_api::read_scope::HIDDEN_SERVICE_PARAMETER;
use tribune_api::traffic::{ShareMarker, TRAFFIC_PARAMETER};
use tribune_core::coordinate::sort_by_distance;
use tribune_core::filter::{Filter, Filterable};
use tribune_core::prepared_query::NEAR_AGENT;
use tribune_core::state::{InstanceView, NodeClass, View};
use tribune_core::{FoldedName, HealthStatus, Node, NodeName, Topic};

use crate::read::cacheable_query::{CacheableQuery, NeededAccess, WakeCondition};
use crate::read::datacenter_read::DatacenterRead;

/// The entries of a list that a request selects, and their order.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListSelection {
    /// An instance must have all of these tags, compared case-insensitively.
    tags: Vec<String>,
    /// A node's metadata must contain all of these pairs.
    pub(crate) node_meta: Vec<(String, String)>,
    /// Every check of an instance and of its node must pass.
    passing: bool,
    /// A filter expression.
    filter: Option<String>,
    /// Case-folded name of the node by whose distance to sort.
    near: Option<FoldedName>,
    /// Selects a service's proxies and its mesh-native instances.
    in_mesh: bool,
    /// Each instance is listed with its part in the traffic rule.
    has_shares: bool,
}

/// A filter expression compiled for entries of one type; without an expression it matches everything.
#[derive(Debug)]
pub(crate) struct CompiledFilter(Option<Filter>);

impl ListSelection {
    /// Creates the basic selection, for lists of nodes and checks.
    pub(crate) fn new(read: &DatacenterRead) -> Self {
        let node_meta = read.requested.node_meta.clone();
        let filter = read.requested.filter.clone();
        Self { node_meta, filter, ..Self::default() }
    }

    /// Adds `?near`, for lists that can be sorted by distance.
    pub(crate) fn with_near(mut self, read: &DatacenterRead) -> Self {
        self.near = match read.query.get_non_empty("near") {
            Some(NEAR_AGENT) => read.context.origin.node_in(&read.dc.config.name).map(NodeName::folded),
            Some(name) => Some(FoldedName::new(name)),
            None => None,
        };
        self
    }

    /// Adds `?tag`, for lists of instances. Each must have every tag; an empty value matches the empty tag.
    pub(crate) fn with_tags(mut self, read: &DatacenterRead) -> Self {
        self.tags = read.query.get_all("tag").map(str::to_lowercase).collect();
        self.tags.sort_unstable();
        self.tags.dedup();
        self
    }

    /// Adds `?passing`, for lists of instances with their checks.
    pub(crate) fn with_passing(mut self, read: &DatacenterRead) -> Result<Self, ApiError> {
        self.passing = read.query.parse_switch("passing")?;
        Ok(self)
    }

    /// Selects the endpoints that service mesh clients connect to, if `in_mesh`.
    pub(crate) fn with_mesh(mut self, in_mesh: bool) -> Self {
        self.in_mesh = in_mesh;
        self
    }

    /// Adds `?traffic`, for lists of instances with their checks.
    pub(crate) fn with_shares(mut self, read: &DatacenterRead) -> Self {
        self.has_shares = read.query.has_flag(TRAFFIC_PARAMETER);
        self
    }

    /// Returns what adds the traffic rule of a service to its entries, if that was requested.
    pub(crate) fn share_marker<'a>(&self, view: View<'a>, name: &FoldedName) -> ShareMarker<'a> {
        ShareMarker::new(view, name.as_str(), self.has_shares)
    }

    /// Returns the selected instances of a service.
    pub(crate) fn instances_of<'a>(
        &'a self,
        view: View<'a>,
        name: &'a FoldedName,
    ) -> impl Iterator<Item = InstanceView<'a>> {
        let own = (!self.in_mesh).then(|| view.instances(name.as_str()));
        let in_mesh = if self.in_mesh { view.mesh_instances(name) } else { Vec::new() };
        own.into_iter().flatten().chain(in_mesh).filter(|instance| self.matches_instance(instance))
    }

    /// Builds the query for `route` about the instances of a service. A caller that could see none of them is denied,
    /// because it would take an empty list for the truth.
    pub(crate) fn to_service_query(&self, read: &DatacenterRead, route: &str, name: &FoldedName) -> CacheableQuery {
        let topic = if self.in_mesh { Topic::Catalog } else { Topic::Service(name.clone()) };
        let requested = read.query.get(HIDDEN_SERVICE_PARAMETER).map_or_else(|| name.clone(), FoldedName::new);
        let needed = Some(NeededAccess::InstancesOf(requested));
        CacheableQuery { needed, ..self.to_query(route, name.as_str(), topic) }
    }

    /// Builds the query for `route` about one node, which the caller must be allowed to read.
    pub(crate) fn to_node_query(&self, route: &str, name: &FoldedName) -> CacheableQuery {
        let needed = Some(NeededAccess::Node(name.clone()));
        CacheableQuery { needed, ..self.to_query(route, name.as_str(), Topic::Node(name.clone())) }
    }

    /// Returns whether the selection depends on more than service names and tags.
    pub(crate) fn selects_instances(&self) -> bool {
        !self.node_meta.is_empty() || self.filter.is_some()
    }

    /// Builds the query for `route` about `subject`, with this selection in its cache key. The route must meet the
    /// condition of [`CacheableQuery::reads_only_catalog`].
    pub(crate) fn to_query(&self, route: &str, subject: &str, topic: Topic) -> CacheableQuery {
        let mut query = CacheableQuery { reads_only_catalog: true, ..CacheableQuery::new(route, subject, topic) };
        if self.passing {
            query.add_parameter("passing", "");
        }
        if self.has_shares {
            query.add_parameter(TRAFFIC_PARAMETER, "");
        }
        for tag in &self.tags {
            query.add_parameter("tag", tag);
        }

        for (key, value) in &self.node_meta {
            query.add_parameter("meta", key);
            query.add_parameter("is", value);
        }

        if let Some(near) = &self.near {
            query.add_parameter("near", near.as_str());
            query.topics.add_topic(Topic::Coordinates);
        }

        if let Some(filter) = &self.filter {
            query.add_parameter("filter", filter);
            // Compiling a regular expression may take tens of milliseconds, however short the list is.
            query.is_slow = has_regex(filter);
        }
        query
    }

    /// Returns the wake condition of a list of instances without their checks, whose topic also changes with those. If
    /// the list is complete, its body shows every other change.
    pub(crate) fn wake_condition_without_checks(&self) -> WakeCondition {
        let is_partial = self.selects_instances() || !self.tags.is_empty();
        if is_partial && !self.in_mesh { WakeCondition::SubjectChange } else { WakeCondition::BodyChange }
    }

    /// Returns the classes that a node must be in to be selected.
    pub(crate) fn node_classes(&self) -> Vec<NodeClass<'_>> {
        self.node_meta.iter().map(|(key, value)| NodeClass::Meta(key, value)).collect()
    }

    /// Returns whether a node is selected.
    pub(crate) fn matches_node(&self, node: &Node) -> bool {
        self.node_meta.iter().all(|(key, value)| node.meta.get(key).is_some_and(|held| held == value))
    }

    /// Sorts entries nearest first if requested. `node` returns each entry's node; those without a coordinate come
    /// last. If the origin has no coordinate, the order is unchanged.
    pub(crate) fn sort_nearest_first<T>(
        &self,
        view: View<'_>,
        items: impl Iterator<Item = T>,
        node: impl Fn(&T) -> FoldedName,
    ) -> Vec<T> {
        let state = view.state();
        let Some(from) = self.near.as_ref().and_then(|near| state.coordinate(near.as_str())) else {
            return items.collect();
        };
        let mut items = items.collect();
        sort_by_distance(from, &mut items, |item| state.coordinate(node(item).as_str()));
        items
    }

    /// Returns whether an instance is selected.
    pub(crate) fn matches_instance(&self, instance: &InstanceView<'_>) -> bool {
        let has = |tag: &String| {
            let tags = instance.service.value.tags.iter();
            tags.map(|held| held.to_lowercase()).any(|held| held == *tag)
        };
        self.matches_node(&instance.node.value)
            && self.tags.iter().all(has)
            && (!self.passing || instance.status() == HealthStatus::Passing)
    }

    /// Compiles the filter for entries of one type.
    pub(crate) fn compile_filter<T: Filterable>(&self) -> Result<CompiledFilter, ApiError> {
        CompiledFilter::new::<T>(self.filter.as_deref())
    }
}

impl CompiledFilter {
    /// Compiles a filter expression for entries of one type.
    pub(crate) fn new<T: Filterable>(expression: Option<&str>) -> Result<Self, ApiError> {
        Ok(Self(expression.map(compile_filter::<T>).transpose()?))
    }

    pub(crate) fn matches<T: Filterable>(&self, item: &T) -> bool {
        self.0.as_ref().is_none_or(|filter| filter.matches(item))
    }

    /// Returns a value that every matching entry has in a string field, if the filter demands one.
    pub(crate) fn required_text(&self, field: &str) -> Option<&str> {
        let mut required = self.0.iter().flat_map(Filter::required_texts);
        required.find(|(path, _)| matches!(path, [name] if name == field)).map(|(_, value)| value)
    }

    /// Returns classes that the node of every matching entry is in. `meta_field` is the field with its metadata.
    pub(crate) fn node_classes(&self, meta_field: &str) -> Vec<NodeClass<'_>> {
        let mut classes = Vec::new();
        for (path, value) in self.0.iter().flat_map(Filter::required_texts) {
            if let [field, key] = path
                && field == meta_field
            {
                classes.push(NodeClass::Meta(key, value));
            }
        }
        classes
    }
}

/// Returns whether a filter may contain a regular expression.
pub(crate) fn has_regex(filter: &str) -> bool {
    filter.contains("matches")
}
