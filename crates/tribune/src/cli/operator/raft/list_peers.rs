//! `tribune operator raft list-peers`: the Raft peers.

use tribune_client::operator::{self, RaftServerBody};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, align_columns, row};

/// Shown for an index that the responding server does not know.
const UNKNOWN: &str = "unknown";

/// Lists the Raft peers.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RaftListPeersArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &RaftListPeersArguments) -> CommandResult {
    let configuration = arguments.scope.query("Error getting peers", operator::raft_configuration())?;
    arguments.format.print(&configuration.servers, |servers| format_peers(servers))
}

fn format_peers(servers: &[RaftServerBody]) -> String {
    let furthest = servers.iter().find(|server| server.leader).and_then(|leader| leader.last_index);
    let mut rows =
        vec![row(["Node", "ID", "Address", "State", "Voter", "RaftProtocol", "Commit Index", "Trails Leader By"])];
    for server in servers {
        let state = if server.leader { "leader" } else { "follower" };
        let voter = server.voter.to_string();
        let index = server.last_index.map_or_else(|| UNKNOWN.to_owned(), |index| index.to_string());
        let lag = format_lag(server, furthest);
        rows.push(row([
            &server.node,
            &server.id,
            &server.address,
            state,
            &voter,
            &server.protocol_version,
            &index,
            &lag,
        ]));
    }
    align_columns(&rows)
}

fn format_lag(server: &RaftServerBody, furthest: Option<u64>) -> String {
    if server.leader {
        return "-".to_owned();
    }
    let behind = furthest.zip(server.last_index).map(|(furthest, last)| furthest.saturating_sub(last));
    match behind {
        None => UNKNOWN.to_owned(),
        Some(1) => "1 commit".to_owned(),
        Some(behind) => format!("{behind} commits"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(node: &str, leader: bool, last_index: Option<u64>) -> RaftServerBody {
        let id = format!("id-{node}");
        let address = "10.0.0.1:8300".to_owned();
        let node = node.to_owned();
        let protocol_version = "3".to_owned();
        RaftServerBody { id, node, address, leader, protocol_version, voter: leader, last_index }
    }

    #[test]
    fn peers_are_listed_in_columns() {
        let servers = [server("alpha", true, Some(20)), server("b", false, Some(19)), server("c", false, Some(7))];
        let expected = "\
Node   ID        Address        State     Voter  RaftProtocol  Commit Index  Trails Leader By
alpha  id-alpha  10.0.0.1:8300  leader    true   3             20            -
b      id-b      10.0.0.1:8300  follower  false  3             19            1 commit
c      id-c      10.0.0.1:8300  follower  false  3             7             13 commits
";
        assert_eq!(format_peers(&servers), expected);

        // Only the leader knows the replication progress of the followers.
        let follower_output = format_peers(&[server("alpha", true, None), server("b", false, Some(19))]);
        assert!(follower_output.contains("leader    true   3             unknown       -\n"), "{follower_output}");
        assert!(follower_output.contains("19            unknown\n"), "{follower_output}");
    }
}
