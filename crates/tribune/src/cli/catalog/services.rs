//! `tribune catalog services`: the services of a datacenter or of one node.

use std::collections::BTreeMap;
use std::process::ExitCode;

use tribune_client::{ApiQuery, catalog};
use unicode_width::UnicodeWidthStr as _;

use crate::cli::connection::ScopeArguments;
use crate::cli::flag::parse_pair;
use crate::cli::output::{CommandResult, OutputFormat, replace_controls, succeed_with, succeed_with_json};
use crate::columns::pad;

/// Number of spaces between the longest name and the tags.
const GAP: usize = 6;

type TagsByService = BTreeMap<String, Vec<String>>;

/// Lists the services of a datacenter.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CatalogServicesArguments {
    /// Lists only services on this node.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Lists only services on nodes with this metadata pair. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    node_meta: Vec<(String, String)>,
    /// Shows each service's tags.
    #[arg(long)]
    tags: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &CatalogServicesArguments) -> CommandResult {
    let services = match &arguments.node {
        None => arguments.scope.query("Error listing services", apply_filters(catalog::services(), arguments))?,
        Some(node) => {
            let query = apply_filters(catalog::node(node), arguments);
            let node = arguments.scope.query("Error listing services for node", query)?;
            let mut services = TagsByService::new();
            for instance in node.into_iter().flat_map(|node| node.services.into_values()) {
                services.entry(instance.service).or_default().extend(instance.tags);
            }
            services
        }
    };
    if arguments.format.is_json() {
        return succeed_with_json(&services);
    }
    if services.is_empty() {
        eprintln!("No services match the given query - try expanding your search.");
        crate::cli::connection::suggest_sudo();
        return Ok(ExitCode::SUCCESS);
    }
    succeed_with(format_services(services, arguments.tags))
}

fn apply_filters<T>(query: ApiQuery<T>, arguments: &CatalogServicesArguments) -> ApiQuery<T> {
    arguments.node_meta.iter().fold(query, |query, (key, value)| query.node_meta(key, value))
}

/// Formats one service per line. As in Consul, only the last line has its trailing spaces trimmed.
fn format_services(services: TagsByService, with_tags: bool) -> String {
    let width = services.keys().map(|name| name.width()).max().unwrap_or(0) + GAP;
    let line = |(name, mut tags): (String, Vec<String>)| {
        tags.sort_unstable();
        if with_tags {
            format!("{}{}\n", pad(&name, width), replace_controls(&tags.join(",")))
        } else {
            format!("{name}\n")
        }
    };
    let text: String = services.into_iter().map(line).collect();
    format!("{}\n", text.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_have_their_own_column() {
        let services = || {
            TagsByService::from([
                ("web".to_owned(), vec!["b".to_owned(), "a".to_owned()]),
                ("consul".to_owned(), vec![]),
            ])
        };
        assert_eq!(format_services(services(), false), "consul\nweb\n");
        assert_eq!(format_services(services(), true), "consul      \nweb         a,b\n");
        let alone = TagsByService::from([("consul".to_owned(), vec![])]);
        assert_eq!(format_services(alone, true), "consul\n");
    }
}
