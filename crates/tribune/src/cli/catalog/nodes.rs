//! `tribune catalog nodes`: the nodes of a datacenter, or those that run a service.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tribune_client::ApiQuery;
use tribune_client::catalog::{self, CatalogService, NodeBody};

use crate::cli::connection::ScopeArguments;
use crate::cli::flag::parse_pair;
use crate::cli::output::{CommandResult, OutputFormat, align_columns, row, succeed_with, succeed_with_json};

/// Lists the nodes of a datacenter.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CatalogNodesArguments {
    /// Shows full IDs, all addresses and metadata.
    #[arg(long)]
    detailed: bool,
    /// Lists only nodes that match this filter expression.
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
    /// Sorts by round-trip time from this node. `_agent` means the queried agent.
    #[arg(long, value_name = "NODE")]
    near: Option<String>,
    /// Lists only nodes with this metadata pair. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    node_meta: Vec<(String, String)>,
    /// Lists only nodes that run this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &CatalogNodesArguments) -> CommandResult {
    let nodes = match &arguments.service {
        None => query_filtered(arguments, catalog::nodes())?,
        Some(service) => {
            query_filtered(arguments, catalog::service(service))?.into_iter().map(node_of_instance).collect()
        }
    };
    if arguments.format.is_json() {
        return succeed_with_json(&nodes.iter().map(to_json).collect::<Vec<_>>());
    }
    if nodes.is_empty() {
        eprintln!("No nodes match the given query - try expanding your search.");
        crate::cli::connection::suggest_sudo();
        return Ok(ExitCode::SUCCESS);
    }
    succeed_with(format_nodes(&nodes, arguments.detailed))
}

fn query_filtered<T: DeserializeOwned>(arguments: &CatalogNodesArguments, mut query: ApiQuery<T>) -> anyhow::Result<T> {
    if let Some(node) = &arguments.near {
        query = query.near(node);
    }
    if let Some(expression) = &arguments.filter {
        query = query.filter(expression);
    }
    for (key, value) in &arguments.node_meta {
        query = query.node_meta(key, value);
    }
    arguments.scope.query("Error listing nodes", query)
}

/// Returns the node that an instance runs on.
fn node_of_instance(instance: CatalogService) -> NodeBody {
    NodeBody {
        id: instance.id,
        node: instance.node,
        address: instance.address,
        datacenter: instance.datacenter,
        tagged_addresses: instance.tagged_addresses,
        meta: instance.node_meta,
        ..NodeBody::default()
    }
}

/// Returns the fields that are known both with and without `-service`.
fn to_json(node: &NodeBody) -> Value {
    json!({
        "ID": node.id,
        "Node": node.node,
        "Address": node.address,
        "Datacenter": node.datacenter,
        "TaggedAddresses": node.tagged_addresses,
        "Meta": node.meta,
    })
}

fn format_nodes(nodes: &[NodeBody], detailed: bool) -> String {
    let header = if detailed {
        row(["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"])
    } else {
        row(["Node", "ID", "Address", "DC"])
    };
    let rows = nodes.iter().map(|node| {
        let short = node.id.split('-').next().unwrap_or_default();
        let addresses = format_pairs(&node.tagged_addresses);
        let meta = format_pairs(&node.meta);
        if detailed {
            row([&node.node, &node.id, &node.address, &node.datacenter, &addresses, &meta])
        } else {
            row([&node.node, short, &node.address, &node.datacenter])
        }
    });
    align_columns(&std::iter::once(header).chain(rows).collect::<Vec<_>>())
}

fn format_pairs(map: &BTreeMap<String, String>) -> String {
    map.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeBody {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|&(k, v)| (k.into(), v.into())).collect();
        NodeBody {
            id: "3c5c7ab6-ef61-cc52-3ae2-84dad5aa7f5e".into(),
            node: "alpha".into(),
            address: "127.0.0.1".into(),
            datacenter: "dc1".into(),
            tagged_addresses: map(&[("lan", "127.0.0.1"), ("wan", "127.0.0.1")]),
            meta: map(&[("consul-network-segment", "")]),
            ..NodeBody::default()
        }
    }

    #[test]
    fn ids_are_cut_at_their_first_dash() {
        let expected = "\
Node   ID        Address    DC
alpha  3c5c7ab6  127.0.0.1  dc1
";
        assert_eq!(format_nodes(&[node()], false), expected);
    }

    #[test]
    fn detailed_listing_has_all_columns() {
        let expected = "\
Node   ID                                    Address    DC   TaggedAddresses                 Meta
alpha  3c5c7ab6-ef61-cc52-3ae2-84dad5aa7f5e  127.0.0.1  dc1  lan=127.0.0.1, wan=127.0.0.1  \
         consul-network-segment=
";
        let printed = format_nodes(&[node()], true);
        let squeezed = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(squeezed(&printed), squeezed(expected));
    }
}
