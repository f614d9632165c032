//! Reads traffic rules with their effect, and prints them as a table.

use std::time::Duration;

use tokio::time::timeout;
use tribune_api::duration_text::DurationPrecision::OneUnit;
use tribune_api::duration_text::format_duration;
use tribune_client::traffic::{self, TrafficRuleBody};
use tribune_client::{ApiQueryResponse, Client, Error};

use super::advice::require_service;
use super::{SiteOutcomes, TrafficSite};
use crate::cli::output::{CommandResult, OutputFormat, align_columns, note_missing_results};

/// How long a read waits for the leader, which has every acknowledged change, before it accepts any server.
const LEADER_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn show(
    client: &Client,
    sites: &[TrafficSite],
    service: Option<&str>,
    is_stale: bool,
    format: &OutputFormat,
) -> CommandResult {
    let read = async |site: &TrafficSite| read_rules(client, site, service, is_stale).await;
    let outcomes = SiteOutcomes::collect(sites, "reading the traffic rules", read).await?;
    let mut rules = Vec::new();
    let mut without_rule = Vec::new();
    for (site, response) in &outcomes.done {
        note_outage(site, response);
        rules.extend(response.value.iter().cloned());
        if response.value.is_empty() {
            without_rule.push(site.location());
        }
    }

    match service {
        Some(service) if rules.is_empty() && outcomes.failures.is_empty() => {
            require_service(client, sites, service).await?;
        }
        Some(_) => {}
        None => note_missing_results("traffic rules", rules.len(), outcomes.done.iter().any(|(_, it)| it.is_filtered)),
    }
    format.write(&rules, |rules| format_rules(rules, sites.len() > 1))?;
    if let Some(service) = service {
        for location in without_rule {
            format.explain(format!(
                "{service} has no traffic rule{location}, so all its healthy instances get traffic.\n"
            ))?;
        }
    }
    outcomes.finish("The rules of those datacenters are not shown.")
}

/// Reads the latest rules, or those that any server has if there is no leader or the read `is_stale`.
pub(super) async fn read_rules(
    client: &Client,
    site: &TrafficSite,
    service: Option<&str>,
    is_stale: bool,
) -> Result<ApiQueryResponse<Vec<TrafficRuleBody>>, Error> {
    let query = site.direct(traffic::rules(service));
    if !is_stale && let Ok(Ok(response)) = timeout(LEADER_WAIT, client.query(&query)).await {
        return Ok(response);
    }
    client.query(&query.stale()).await
}

fn note_outage<T>(site: &TrafficSite, response: &ApiQueryResponse<T>) {
    let location = site.location();
    if let Some(age) = response.cache_age {
        let age = format_duration(age, OneUnit);
        eprintln!("The shares{location} are from a cache, and were last confirmed {age} ago. See tribune status.");
    } else if !response.known_leader {
        eprintln!("There is no leader{location}, so rules apply but cannot be changed. See tribune status.");
    }
}

/// Formats a row for each tag. Every row is complete, so that it can be searched for.
pub(super) fn format_rules(rules: &[TrafficRuleBody], has_datacenters: bool) -> String {
    if rules.is_empty() {
        return String::new();
    }
    let headings = ["Datacenter", "Service", "Tag", "Wanted", "Effective", "Healthy", "Note"];
    let mut table = vec![headings.map(str::to_owned).to_vec()];
    for rule in rules {
        for row in rule.rows() {
            let [wanted, effective, healthy] = row.cells();
            let names = [rule.datacenter.as_str(), rule.service.as_str(), row.label()].map(str::to_owned);
            table.push([&names[..], &[wanted, effective, healthy, rule.explain(row)]].concat());
        }
    }
    let columns = usize::from(!has_datacenters)..;
    align_columns(&table.iter().map(|row| row[columns.clone()].to_vec()).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_table_explains_differing_shares() {
        let row = |tag, share, effective, healthy| {
            json!({
                "Tag": tag, "Share": share, "WantedPercent": share, "EffectivePercent": effective,
                "Healthy": healthy, "Instances": 2,
            })
        };
        let shares = [row("blue", 90, 100, 2), row("green\x1b", 10, 0, 0)];
        let rule = json!({"Datacenter": "dc1", "Service": "web", "Shares": shares, "Others": row("", 0, 0, 1)});
        let expected = "\
Service  Tag       Wanted  Effective  Healthy  Note
web      blue      90%     100%       2 of 2   takes over from green
web      green     10%     0%         0 of 2   no healthy instance
web      (others)  0%      0%         1 of 2   none of the tags, so only a last resort
";
        assert_eq!(format_rules(&[serde_json::from_value(rule).unwrap()], false), expected);
    }
}
