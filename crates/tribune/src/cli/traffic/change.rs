//! Sets and removes a rule.

use serde_json::Value;
use tribune_client::traffic::TrafficRuleBody;
use tribune_client::{Client, Error, config_entry};
use tribune_core::config_entry::ConfigKind;

use super::advice::{find_mistakes, find_unsteered, require_service};
use super::show::{format_rules, read_rules};
use super::{SiteOutcomes, TrafficSite};
use crate::cli::output::{CommandResult, OutputFormat, error_text, print, replace_controls};

const HTTP_NOTE: &str = "DNS, xDS and Nacos follow the rule. Consul's HTTP API lists the instances as registered.";
const INCOMPLETE: &str = "Those datacenters may still have their previous rule. Repeat the command to finish, or run \
                          it in a datacenter that has refused it.";

/// What a datacenter has said about a new rule.
struct StoredRule {
    previous: Option<TrafficRuleBody>,
    /// A failure to read the rule again does not undo it.
    effect: Result<Vec<TrafficRuleBody>, Error>,
}

pub(super) async fn set(
    client: &Client,
    sites: &[TrafficSite],
    service: &str,
    entry: &Value,
    format: &OutputFormat,
) -> CommandResult {
    let store = async |site: &TrafficSite| store_rule(client, site, service, entry).await;
    let outcomes = SiteOutcomes::collect(sites, "setting the traffic rule", store).await?;
    let mut rules = Vec::new();
    for (site, StoredRule { previous, effect }) in &outcomes.done {
        let current = effect.as_deref().unwrap_or_default();
        let location = current.first().map_or_else(|| site.location(), |rule| format!(" in {}", rule.datacenter));
        let before = previous.as_ref().map(|rule| format!(" It was: {}", rule.describe_shares())).unwrap_or_default();
        format.explain(replace_controls(&format!("Set the traffic rule of {service}{location}.{before}")) + "\n")?;
        if let Err(error) = effect {
            eprintln!("Its effect is unknown: {}", error_text(error));
        }
        rules.extend_from_slice(current);
    }
    format.write(&rules, |rules| format!("\n{}\n", format_rules(rules, sites.len() > 1)))?;
    format.explain(format!("{HTTP_NOTE}\n"))?;

    let (mistakes, unsteered) = tokio::join!(find_mistakes(client, &rules), find_unsteered(client, sites, &rules));
    for line in mistakes.iter().chain(&unsteered) {
        eprintln!("{}", replace_controls(line));
    }
    outcomes.finish(INCOMPLETE)
}

async fn store_rule(client: &Client, site: &TrafficSite, service: &str, entry: &Value) -> Result<StoredRule, Error> {
    let mut entry = entry.clone();
    let mut previous = None;
    if let Some(stored) = read_entry(client, site, service).await? {
        // The metadata is not the command's to change.
        entry["Meta"] = stored["Meta"].clone();
        previous = serde_json::from_value(stored).ok();
    }
    client.put_config_entry(&entry, None, site.name()).await?;
    let effect = read_rules(client, site, Some(service), false).await.map(|response| response.value);
    Ok(StoredRule { previous, effect })
}

pub(super) async fn remove(client: &Client, sites: &[TrafficSite], service: &str) -> CommandResult {
    let remove_one = async |site: &TrafficSite| {
        let Some(stored) = read_entry(client, site, service).await? else { return Ok(None) };
        client.delete_config_entry(ConfigKind::ServiceTraffic.as_str(), service, None, site.name()).await?;
        Ok(Some(serde_json::from_value::<TrafficRuleBody>(stored).unwrap_or_default()))
    };
    let outcomes = SiteOutcomes::collect(sites, "removing the traffic rule", remove_one).await?;
    if outcomes.failures.is_empty() && outcomes.done.iter().all(|(_, removed)| removed.is_none()) {
        require_service(client, sites, service).await?;
    }
    for (site, removed) in &outcomes.done {
        let location = site.location();
        let line = match removed {
            Some(rule) => {
                format!("Removed the traffic rule of {service}{location}. It was: {}", rule.describe_shares())
            }
            None => format!("{service} has no traffic rule{location}."),
        };
        print(replace_controls(&line) + "\n")?;
    }
    outcomes.finish(INCOMPLETE)
}

/// Returns the stored entry, whose `Shares` have the form of those in a [`TrafficRuleBody`].
async fn read_entry(client: &Client, site: &TrafficSite, service: &str) -> Result<Option<Value>, Error> {
    match client.query(&site.direct(config_entry::get(ConfigKind::ServiceTraffic.as_str(), service))).await {
        Ok(response) => Ok(Some(response.value)),
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
