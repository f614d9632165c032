//! `tribune rtt`: the estimated round trip time between two nodes.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use tribune_client::agent;
use tribune_client::coordinate::{self, CoordinateBody};

use super::connection::ConnectionArguments;
use super::output::{CommandResult, succeed_with};

/// Estimates the round trip time between two nodes.
#[derive(Debug, clap::Args)]
pub(super) struct RttArguments {
    /// Uses WAN coordinates. Servers are named node.datacenter.
    #[arg(long)]
    wan: bool,
    /// One or two node names. The second defaults to the agent's node.
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &RttArguments) -> CommandResult {
    let connection = &arguments.connection;
    let (first, second) = match arguments.nodes.as_slice() {
        [first] => {
            let own = connection.query("Error looking up agent info", agent::info())?.config;
            (first, if arguments.wan { format!("{}.{}", own.node_name, own.datacenter) } else { own.node_name })
        }
        [first, second] => (first, second.clone()),
        _ => bail!("One or two node names must be specified"),
    };
    let (coordinates, which) = if arguments.wan {
        if !first.contains('.') || !second.contains('.') {
            bail!("Node names must be specified as <node name>.<datacenter> with -wan");
        }
        (query_servers(connection)?, "WAN")
    } else {
        let nodes = connection.query("Error getting coordinates", coordinate::nodes())?.into_iter();
        (nodes.map(|entry| (entry.node, entry.coord)).collect(), "LAN")
    };
    let coordinate_of = |name: &str| {
        coordinates.get(name).with_context(|| {
            format!(
                "Could not find a coordinate for node {name:?}; a new node has none until its first measurements, \
                 and disable_coordinates turns them off"
            )
        })
    };
    succeed_with(format_estimate(first, coordinate_of(first)?, &second, coordinate_of(&second)?, which)?)
}

/// Returns the coordinates of the servers of all datacenters, keyed by `node.datacenter`.
fn query_servers(connection: &ConnectionArguments) -> anyhow::Result<BTreeMap<String, CoordinateBody>> {
    let mut servers = BTreeMap::new();
    for map in connection.query("Error getting coordinates", coordinate::datacenters())? {
        let named =
            map.coordinates.into_iter().map(|entry| (format!("{}.{}", entry.node, map.datacenter), entry.coord));
        servers.extend(named);
    }
    Ok(servers)
}

fn format_estimate(
    first: &str,
    from: &CoordinateBody,
    second: &str,
    to: &CoordinateBody,
    which: &str,
) -> anyhow::Result<String> {
    let coordinate_of = |coordinate| tribune_core::coordinate::Coordinate::try_from(coordinate);
    let distance = coordinate_of(from)?.distance_to(&coordinate_of(to)?).as_secs_f64() * 1000.0;
    Ok(format!("Estimated {first} <-> {second} rtt: {distance:.3} ms (using {which} coordinates)\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_is_in_milliseconds() {
        let coordinate_of = |first: f64| CoordinateBody {
            vec: [first, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0].to_vec(),
            error: 1.5,
            adjustment: 0.0,
            height: 10e-6,
        };
        let text = format_estimate("n1", &coordinate_of(0.0), "n2", &coordinate_of(0.0006), "LAN").unwrap();
        assert_eq!(text, "Estimated n1 <-> n2 rtt: 0.620 ms (using LAN coordinates)\n");
    }
}
