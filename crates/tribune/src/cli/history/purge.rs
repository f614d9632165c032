//! `tribune history purge`: removes the values of keys from the history.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use tribune_client::history::HistorySelection;
use tribune_core::{KeySelection, KvKey};

use crate::cli::connection::ScopeArguments;
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::{CommandResult, print, replace_controls};

/// Removes the values of keys from the history of every server, for example after a secret was stored by mistake. The
/// changes and their authors stay. It needs key:write, and leaves the keys unchanged, so delete or overwrite them
/// first. Exits with 2 if the history has no such key, or without -datacenter if the keys are replicated.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct HistoryPurgeArguments {
    /// Purges this key.
    #[arg(long)]
    key: Option<String>,
    /// Purges all keys with this prefix.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Purges all keys.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &HistoryPurgeArguments) -> CommandResult {
    let (keys, subject) = match (&arguments.key, &arguments.prefix, arguments.all) {
        (Some(key), None, false) => (KeySelection::One(parse_name(key)?), format!("key {key}")),
        (None, Some(prefix), false) => {
            (KeySelection::Below(parse_name(prefix)?.as_str().into()), format!("the keys with prefix {prefix}"))
        }
        (None, None, true) => (KeySelection::Below("".into()), "all keys".to_owned()),
        _ => bail!("Specify exactly one of -key, -prefix and -all"),
    };
    let scope = &arguments.scope;
    let has_changes = may_have_changes(&keys, scope)?;
    let purged = scope
        .connection
        .send("Error purging the history", async |client| client.purge_history(&keys, scope.datacenter()).await)?;
    if !has_changes {
        return end_incomplete(format!(
            "This server's history has no change of {}, so check the name, which is case-sensitive. Any other server \
             has purged what it had.",
            replace_controls(&subject)
        ));
    }
    print(format!(
        "Purged the values of {subject} from the history. A server that is down does so when it returns.\n"
    ))?;

    if scope.datacenter().is_some() || purged.other_datacenters.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    end_incomplete(format!(
        "These keys are replicated, and each datacenter has its own history. Not purged: {}.\n\
         Repeat this command with -datacenter=NAME for each.",
        replace_controls(&purged.other_datacenters.join(", "))
    ))
}

/// Returns false if the history of the responding server has nothing to purge, as for a mistyped name.
fn may_have_changes(keys: &KeySelection, scope: &ScopeArguments) -> anyhow::Result<bool> {
    let selection = match keys {
        KeySelection::Below(prefix) if prefix.is_empty() => return Ok(true),
        KeySelection::Below(prefix) => HistorySelection { prefix: Some(prefix.to_string()), ..Default::default() },
        KeySelection::One(key) => HistorySelection { key: Some(key.to_string()), ..Default::default() },
    };
    let selection = HistorySelection { kind: Some("key".to_owned()), ..selection };
    let page = scope.query("Error reading the history", selection.newest(1, None))?;
    Ok(!page.changes.is_empty() || page.older.is_some())
}

/// As in `tribune kv`, a leading slash is no part of a key. An empty name may be an unset shell variable.
fn parse_name(text: &str) -> anyhow::Result<KvKey> {
    KvKey::new(text.strip_prefix('/').unwrap_or(text)).context("Invalid -key or -prefix")
}
