//! Finds mistyped names, and the clients that a new rule does not reach.
//!
//! A rule may precede its instances, so a name that matches nothing is only a warning. Advice whose facts cannot be read
//! in time is left out, because the command has done its work without it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tribune_api::diagnosis::list_names;
use tribune_api::hcl::nearest_name;
use tribune_api::traffic::UnsteeredAgents;
use tribune_client::traffic::TrafficRuleBody;
use tribune_client::{ApiQuery, Client, agent, catalog, federation};
use tribune_core::FoldedName;

use super::TrafficSite;
use crate::cli::unknown::no_such;

/// How long advice waits for a fact, such as one from a datacenter that has just become unreachable.
const FACT_WAIT: Duration = Duration::from_secs(2);

/// The tags of each service.
type ServiceTags = BTreeMap<String, Vec<String>>;

/// Fails if none of the datacenters lists the service.
pub(super) async fn require_service(client: &Client, sites: &[TrafficSite], service: &str) -> anyhow::Result<()> {
    let lists = join_all(sites.iter().map(|site| read_fact(client, site.direct(catalog::services().stale())))).await;
    let Some(lists) = lists.into_iter().collect::<Option<Vec<_>>>() else { return Ok(()) };
    if lists.iter().any(|list| tags_of(list, service).is_some()) {
        return Ok(());
    }
    Err(no_such("service", service, lists.iter().flat_map(BTreeMap::keys).map(String::as_str)))
}

/// Returns a warning for each name in the new rules that no instance has, and for tags with unlike addresses.
pub(super) async fn find_mistakes(client: &Client, rules: &[TrafficRuleBody]) -> Vec<String> {
    let runs_somewhere = rules.iter().any(|rule| !rule.has_no_instances());
    let mut warnings = Vec::new();
    for rule in rules {
        for row in rule.rows() {
            let Some(excess) = row.describe_family_excess() else { continue };
            let tag = row.label();
            let datacenter = &rule.datacenter;
            warnings.push(format!("Warning: in {datacenter}, {tag} {excess}. Give all tags the same families."));
        }
        let is_meant_for_others = runs_somewhere && rule.has_no_instances();
        if is_meant_for_others || !rule.shares.iter().any(|row| row.has_no_instances() || row.is_unserved()) {
            continue;
        }
        let services = read_fact(client, catalog::services().datacenter(&rule.datacenter).stale()).await;
        warnings.extend(describe_mistakes(rule, &services.unwrap_or_default()));
    }
    warnings
}

fn describe_mistakes(rule: &TrafficRuleBody, services: &ServiceTags) -> Vec<String> {
    let TrafficRuleBody { datacenter, service, .. } = rule;
    if rule.has_no_instances() {
        let guess = suggest(service, services.keys());
        return vec![format!(
            "Warning: {datacenter} has no instance of {service}, so the rule has no effect yet.{guess}"
        )];
    }

    let is_in_rule = |tag: &&String| rule.shares.iter().any(|row| FoldedName::new(&row.tag) == FoldedName::new(tag));
    let other_tags: Vec<_> = tags_of(services, service).into_iter().flatten().filter(|tag| !is_in_rule(tag)).collect();
    let mut warnings = Vec::new();
    for row in &rule.shares {
        let tag = &row.tag;
        if row.has_no_instances() {
            let mut guess = suggest(tag, other_tags.iter().copied());
            if guess.is_empty() && !other_tags.is_empty() {
                guess = format!(" Its other tags: {}", list_names(other_tags.iter().copied().cloned().collect()));
            }
            warnings.push(format!("Warning: no instance of {service} in {datacenter} has the tag {tag:?}.{guess}"));
        } else if row.is_unserved() {
            warnings
                .push(format!("Warning: {tag} gets no traffic in {datacenter} until one of its instances is healthy."));
        }
    }
    warnings
}

fn suggest<'a>(name: &str, known: impl Iterator<Item = &'a String>) -> String {
    nearest_name(name, known.map(String::as_str)).map(|nearest| format!(" Did you mean {nearest}?")).unwrap_or_default()
}

fn tags_of<'a>(services: &'a ServiceTags, service: &str) -> Option<&'a Vec<String>> {
    services.iter().find(|(name, _)| FoldedName::new(name) == FoldedName::new(service)).map(|(_, tags)| tags)
}

/// Names the agents that are too old for rules and, unless the user has chosen datacenters, the others that run the
/// service.
pub(super) async fn find_unsteered(client: &Client, sites: &[TrafficSite], rules: &[TrafficRuleBody]) -> Vec<String> {
    let elsewhere = async {
        let ([TrafficSite(None)], [rule]) = (sites, rules) else { return None };
        let running = read_fact(client, catalog::service_datacenters(&rule.service)).await?;
        let others: Vec<_> = running.into_iter().map(|it| it.datacenter).filter(|it| *it != rule.datacenter).collect();
        if others.is_empty() {
            return None;
        }
        let service = &rule.service;
        let others = list_names(others);
        Some(format!("{service} also runs in {others}. To steer those instances too, add -datacenter=_all."))
    };
    let (elsewhere, members, federation) =
        tokio::join!(elsewhere, read_fact(client, agent::members()), read_fact(client, federation::status()));
    let old = UnsteeredAgents::find(&members.unwrap_or_default(), &federation.unwrap_or_default().datacenters);
    elsewhere.into_iter().chain(old.first().map(|_| format!("Warning: {old}"))).collect()
}

async fn read_fact<T: DeserializeOwned>(client: &Client, query: ApiQuery<T>) -> Option<T> {
    Some(timeout(FACT_WAIT, client.query(&query)).await.ok()?.ok()?.value)
}
