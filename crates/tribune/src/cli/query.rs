//! `tribune query`: lists prepared queries.

use tribune_client::prepared_query::{self, PreparedQueryJson, ServiceQueryJson};

use super::connection::ListingArguments;
use super::output::{CommandResult, format_table, note_missing_results, row, succeed_with, succeed_with_json};

/// Shows prepared queries.
#[derive(Debug, clap::Subcommand)]
pub(super) enum QuerySubcommand {
    /// Lists prepared queries with their service and failover order. JSON output has the whole definitions.
    List(ListingArguments),
}

pub(super) fn run(QuerySubcommand::List(ListingArguments { format, scope }): &QuerySubcommand) -> CommandResult {
    let response = scope.query_response("Error listing prepared queries", prepared_query::list().raw())?;
    let mut queries: Vec<PreparedQueryJson> = serde_json::from_str(response.value.get())?;
    note_missing_results("prepared queries", queries.len(), response.is_filtered);
    if format.is_json() {
        return succeed_with_json(&response.value);
    }
    if queries.is_empty() {
        return succeed_with("");
    }
    queries.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    succeed_with(format_table(&["ID", "Name", "Service", "Tags", "Failover"], queries.iter().map(cells)))
}

fn cells(PreparedQueryJson { id, name, template, service, .. }: &PreparedQueryJson) -> Vec<String> {
    // A template matches every name with its prefix.
    let name = if template.kind.is_empty() { name.clone() } else { format!("{name}*") };
    row([id, &name, &service.service, &service.tags.join(", "), &describe_failover(service)])
}

fn describe_failover(ServiceQueryJson { sameness_group, peer, failover, .. }: &ServiceQueryJson) -> String {
    let mut steps = Vec::new();
    if !peer.is_empty() {
        steps.push(format!("starts at {peer}"));
    }
    steps.extend((!sameness_group.is_empty()).then(|| format!("sameness group {sameness_group}")));
    steps.extend((failover.nearest_n > 0).then(|| format!("nearest {}", failover.nearest_n)));
    steps.extend(failover.datacenters.iter().cloned());
    steps.extend(failover.targets.iter().map(|target| format!("{}{}", target.datacenter, target.peer)));
    steps.join(", ")
}
