//! `tribune operator usage instances`: the numbers of services, instances and nodes.

use std::collections::BTreeMap;

use anyhow::bail;
use tribune_client::catalog;
use tribune_client::operator::{self, CatalogUsage};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, replace_controls, row};
use crate::columns::align_columns_with_gap;

/// Number of spaces between columns, as in Consul.
const GAP: usize = 6;

type UsageByDatacenter = BTreeMap<String, CatalogUsage>;

/// Reports the size of the catalog.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum OperatorUsageCommand {
    Instances(UsageInstancesArguments),
}

/// Shows the numbers of services, instances and nodes.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct UsageInstancesArguments {
    /// Counts in every datacenter. Fails if one of them does not respond.
    #[arg(long)]
    all_datacenters: bool,
    /// Shows only nodes and ordinary instances, which Consul calls billable.
    #[arg(long)]
    billable: bool,
    /// Shows only the proxies, gateways and native instances of a service mesh.
    #[arg(long)]
    connect: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(OperatorUsageCommand::Instances(arguments): &OperatorUsageCommand) -> CommandResult {
    if arguments.billable && arguments.connect {
        bail!("Cannot specify both -billable and -connect flags");
    }
    arguments.format.print(&read_usage(arguments)?, |usage| {
        let mut text = String::new();
        if !arguments.connect {
            text += &format_billable(usage, arguments.all_datacenters);
        }
        if !arguments.billable {
            text += &format_mesh(usage, arguments.all_datacenters);
        }
        text
    })
}

fn read_usage(arguments: &UsageInstancesArguments) -> anyhow::Result<UsageByDatacenter> {
    let failure = "Error fetching usage information";
    let scope = &arguments.scope;
    if !arguments.all_datacenters {
        return Ok(scope.query(failure, operator::usage())?.usage);
    }
    let mut usage = UsageByDatacenter::new();
    for name in scope.connection.query(failure, catalog::datacenters())? {
        let query = operator::usage().datacenter(&name);
        let query = if scope.stale { query.stale() } else { query };
        let mut body = scope.connection.query(&format!("{failure} of {name}"), query)?;
        // A datacenter reports only for itself.
        usage.extend(body.usage.remove_entry(&name));
    }
    Ok(usage)
}

fn format_billable(usage: &UsageByDatacenter, by_datacenter: bool) -> String {
    let total =
        |count: fn(&CatalogUsage) -> usize| usage.values().map(count).fold(0, usize::saturating_add).to_string();
    let instances_total = total(|counts| counts.billable_service_instances);
    let mut text = format!("Billable Service Instances Total: {instances_total}\n");
    let mut services = vec![row(["Datacenter", "Services", "Service instances"])];
    let mut nodes = vec![row(["Datacenter", "Count"])];
    for (name, counts) in usage {
        let name = replace_controls(name);
        let instances = counts.billable_service_instances.to_string();
        text += &format!("{name} Billable Service Instances: {instances}\n");
        services.push(row([&name, &counts.services.to_string(), &instances]));
        nodes.push(row([&name, &counts.nodes.to_string()]));
    }
    let services_total = row(["Total", &total(|counts| counts.services), &instances_total]);
    let services = format_counts(services, services_total, by_datacenter);
    let nodes = format_counts(nodes, row(["Total", &total(|counts| counts.nodes)]), true);
    format!("{text}\nBillable Services\n{services}\n\nNodes\n{nodes}\n\n")
}

fn format_mesh(usage: &UsageByDatacenter, by_datacenter: bool) -> String {
    let mut rows = vec![row(["Datacenter", "Type", "Service instances"])];
    let mut total = 0_usize;
    for (name, counts) in usage {
        for (kind, count) in &counts.connect_service_instances {
            rows.push(vec![replace_controls(name), replace_controls(kind), count.to_string()]);
            total = total.saturating_add(*count);
        }
    }
    format!("Connect Services\n{}", format_counts(rows, row(["Total", "", &total.to_string()]), by_datacenter))
}

/// Formats a table whose first column is the datacenter. That column and the total appear only if `by_datacenter`.
fn format_counts(mut rows: Vec<Vec<String>>, total: Vec<String>, by_datacenter: bool) -> String {
    if by_datacenter {
        rows.extend([Vec::new(), total]);
    } else {
        for cells in &mut rows {
            cells.remove(0);
        }
    }
    align_columns_with_gap(&rows, GAP)
}
