//! `tribune session`: lists sessions and the locks that they hold.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tribune_client::session::{self, SessionEntry};

use super::connection::ScopeArguments;
use super::output::{
    CommandResult, OutputFormat, format_table, note_missing_results, row, succeed_with, succeed_with_json,
};

/// Shows sessions and their locks.
#[derive(Debug, clap::Subcommand)]
pub(super) enum SessionSubcommand {
    List(SessionListArguments),
}

/// Lists sessions with the keys that they have locked. With ACLs, only keys that the token may read are found.
#[derive(Debug, clap::Args)]
pub(super) struct SessionListArguments {
    /// Lists only the sessions of this node.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// The locked keys that the token can see.
#[derive(Debug, Default)]
struct VisibleLocks {
    keys_by_session: BTreeMap<String, Vec<String>>,
    /// Whether the token may read all locked keys.
    is_complete: bool,
}

pub(super) fn run(SessionSubcommand::List(arguments): &SessionSubcommand) -> CommandResult {
    let query = arguments.node.as_deref().map_or_else(session::list, session::on_node);
    let response = arguments.scope.query_response("Error listing sessions", query.raw())?;
    let mut sessions: Vec<SessionEntry> = serde_json::from_str(response.value.get())?;
    note_missing_results("sessions", sessions.len(), response.is_filtered);
    if sessions.is_empty() {
        return arguments.format.print(&response.value, |_| String::new());
    }

    let locks = VisibleLocks::query(&arguments.scope);
    if arguments.format.is_json() {
        let mut objects: Vec<Map<String, Value>> = serde_json::from_str(response.value.get())?;
        for (object, session) in objects.iter_mut().zip(&sessions) {
            object.insert("Locks".to_owned(), json!(locks.held_by(session)));
        }
        return succeed_with_json(&objects);
    }

    sessions.sort_by(|a, b| (&a.node, a.create_index).cmp(&(&b.node, b.create_index)));
    let rows = sessions.iter().map(|session| {
        let keys = locks.held_by(session).map_or_else(|| "unknown".to_owned(), |keys| keys.join(", "));
        row([&session.id, &session.name, &session.node, &session.ttl, &session.behavior, &keys])
    });
    succeed_with(format_table(&["ID", "Name", "Node", "TTL", "Behavior", "Locks"], rows))
}

impl VisibleLocks {
    /// Reads the locks. Reports a failure on standard error.
    fn query(scope: &ScopeArguments) -> Self {
        let response = match scope.query_response("The locks are unknown", session::locks()) {
            Ok(response) => response,
            Err(error) => {
                eprintln!("{error:#}");
                return Self::default();
            }
        };
        if response.is_filtered {
            eprintln!("Some locks may be missing, because the token may not read all keys.");
        }

        let mut locks = Self { is_complete: !response.is_filtered, ..Self::default() };
        for lock in response.value {
            locks.keys_by_session.entry(lock.session).or_default().push(lock.key);
        }
        locks
    }

    /// Returns the keys that a session holds, or `None` if it is unknown whether it holds any.
    fn held_by(&self, session: &SessionEntry) -> Option<&[String]> {
        self.keys_by_session.get(&session.id).map(Vec::as_slice).or(self.is_complete.then_some(&[]))
    }
}
