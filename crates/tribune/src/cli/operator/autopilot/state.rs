//! `tribune operator autopilot state`: the health of the servers.

use std::fmt::Write;

use tribune_client::operator::{self, AutopilotServer, AutopilotState};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, indent_json, succeed_with};

/// Shows the health of the servers.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AutopilotStateArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(in crate::cli) fn run(arguments: &AutopilotStateArguments) -> CommandResult {
    let failure = "Error querying Autopilot state";
    if arguments.format.is_json() {
        return succeed_with(indent_json(arguments.scope.query(failure, operator::autopilot_state().raw())?.get()));
    }
    succeed_with(format_state(&arguments.scope.query(failure, operator::autopilot_state())?) + "\n")
}

fn format_state(state: &AutopilotState) -> String {
    let mut text = format!(
        "Healthy:                      {}\nFailure Tolerance:            {}\n\
         Optimistic Failure Tolerance: {}\nLeader:                       {}\nVoters:\n",
        state.healthy, state.failure_tolerance, state.optimistic_failure_tolerance, state.leader,
    );
    write_ids(&mut text, &state.voters);
    if !state.read_replicas.is_empty() {
        text.push_str("Read Replicas:\n");
        write_ids(&mut text, &state.read_replicas);
    }

    text.push_str("Servers:\n");
    for (id, server) in &state.servers {
        let _ = writeln!(text, "   {id}");
        write_server(&mut text, server);
    }
    text
}

fn write_ids(text: &mut String, ids: &[String]) {
    for id in ids {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "   {id}");
    }
}

fn write_server(text: &mut String, server: &AutopilotServer) {
    let lines = [
        ("Name", server.name.clone()),
        ("Address", server.address.clone()),
        ("Version", server.version.clone()),
        ("Status", server.status.to_string()),
        ("Node Type", server.node_type.clone()),
        ("Node Status", server.node_status.clone()),
        ("Healthy", server.healthy.to_string()),
        ("Last Contact", describe_last_contact(&server.last_contact).to_owned()),
        ("Last Term", server.last_term.to_string()),
        ("Last Index", server.last_index.to_string()),
    ];
    for (name, value) in lines {
        let _ = writeln!(text, "      {:<17}{value}", format!("{name}:"));
    }
    if !server.meta.is_empty() {
        text.push_str("      Meta\n");
        for (key, value) in &server.meta {
            let _ = writeln!(text, "         {key:?}: {value:?}");
        }
    }
}

/// Formats the last contact. The API returns `-1ns` for a server that has not responded to the current leader.
fn describe_last_contact(written: &str) -> &str {
    if written.starts_with('-') { "never (since this leader was elected)" } else { written }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_has_its_block() {
        let server = AutopilotServer {
            name: "n1".into(),
            status: tribune_client::operator::AutopilotRole::Leader,
            healthy: true,
            meta: [("version".to_owned(), "1.8.7".to_owned())].into(),
            ..AutopilotServer::default()
        };
        let state = AutopilotState {
            healthy: true,
            leader: "id1".into(),
            voters: vec!["id1".into()],
            servers: [("id1".to_owned(), server)].into(),
            ..AutopilotState::default()
        };
        let text = format_state(&state);
        assert!(text.starts_with("Healthy:                      true\nFailure Tolerance:            0\n"));
        assert!(text.contains("Voters:\n   id1\nServers:\n   id1\n      Name:            n1\n"), "{text}");

        let dead = AutopilotServer { last_contact: "-1ns".into(), ..AutopilotServer::default() };
        let mut text_of_dead = String::new();
        write_server(&mut text_of_dead, &dead);
        assert!(text_of_dead.contains("Last Contact:    never (since this leader was elected)\n"), "{text_of_dead}");
        assert!(text.ends_with("      Meta\n         \"version\": \"1.8.7\"\n"), "{text}");
    }
}
