//! `tribune kv get`: shows a value, or keys under a prefix.

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use tribune_client::ApiQuery;
use tribune_client::kv::{self, KvPair};

use super::strip_leading_slash;
use crate::cli::connection::{ScopeArguments, suggest_sudo};
use crate::cli::flag::at_most_one;
use crate::cli::output::{CommandResult, OutputFormat, succeed_with_data, succeed_with_json};

pub(super) const QUERY_FAILURE: &str = "Error querying Consul agent";

/// Shows a value, or lists keys under a prefix. JSON output has all metadata, and values in base64.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvGetArguments {
    /// Shows values in base64.
    #[arg(long)]
    base64: bool,
    /// Shows the key's metadata as well as its value.
    #[arg(long)]
    detailed: bool,
    /// Lists the names of the keys with the given prefix.
    #[arg(long)]
    keys: bool,
    /// Lists the keys with the given prefix and their values.
    #[arg(long)]
    recurse: bool,
    /// Separator at which -keys truncates names, except with -recurse. Empty shows full names.
    #[arg(long, value_name = "TEXT", default_value = "/")]
    separator: String,
    /// The key, or the prefix with -keys and -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    names: Vec<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &KvGetArguments) -> CommandResult {
    let key = at_most_one(&arguments.names)?.map_or("", |key| strip_leading_slash(key));
    if key.is_empty() && !arguments.keys && !arguments.recurse {
        bail!("Error! Missing KEY argument");
    }

    if arguments.keys && arguments.recurse && arguments.detailed && !arguments.format.is_json() {
        let pairs = list(&arguments.scope, key, kv::get_tree(key))?;
        let entries: Vec<String> = pairs.iter().map(|pair| format_metadata(pair) + "\n").collect();
        return succeed_with_data(entries.join("\n"));
    }
    if arguments.keys {
        return show_names(arguments, key);
    }
    if arguments.recurse {
        return show_tree(arguments, key);
    }
    show_key(arguments, key)
}

fn show_names(arguments: &KvGetArguments, prefix: &str) -> CommandResult {
    let separator = if arguments.recurse { "" } else { arguments.separator.as_str() };
    let names = list(&arguments.scope, prefix, kv::list_names(prefix, separator))?;
    if arguments.format.is_json() {
        return succeed_with_json(&names);
    }
    succeed_with_data(names.iter().map(|name| format!("{name}\n")).collect::<String>())
}

fn show_tree(arguments: &KvGetArguments, prefix: &str) -> CommandResult {
    let pairs = list(&arguments.scope, prefix, kv::get_tree(prefix))?;
    if arguments.format.is_json() {
        return succeed_with_json(&pairs);
    }
    succeed_with_data(format_tree(&pairs, arguments))
}

fn show_key(arguments: &KvGetArguments, key: &str) -> CommandResult {
    let Some(pair) = arguments.scope.query(QUERY_FAILURE, kv::get(key))?.0 else {
        bail!("Error! No key exists at: {key}");
    };
    if arguments.format.is_json() {
        return succeed_with_json(&pair);
    }

    let format = if arguments.detailed { format_details } else { format_value };
    let mut rendered = format(&pair, arguments.base64);
    rendered.push(b'\n');
    succeed_with_data(rendered)
}

/// Runs a query for the keys under a prefix. The API responds to a hidden prefix as to an empty one, and only marks it.
fn list<T: DeserializeOwned>(scope: &ScopeArguments, prefix: &str, query: ApiQuery<Vec<T>>) -> anyhow::Result<Vec<T>> {
    let response = scope.query_response(QUERY_FAILURE, query)?;
    if response.is_filtered {
        if response.value.is_empty() {
            return Err(not_permitted("list the keys", prefix));
        }
        eprintln!("The list may be incomplete, because the token is not permitted to read all keys under {prefix:?}.");
    }
    Ok(response.value)
}

/// Returns the error for an `action` that needs keys which ACLs hide.
pub(super) fn not_permitted(action: &str, prefix: &str) -> anyhow::Error {
    suggest_sudo();
    anyhow!(
        "Error! The token is not permitted to {action} under {prefix:?}. That needs 'key:read' on the whole prefix: \
         use another token, or a longer prefix."
    )
}

fn format_tree(pairs: &[KvPair], arguments: &KvGetArguments) -> Vec<u8> {
    let mut out = Vec::new();
    for (at, pair) in pairs.iter().enumerate() {
        if arguments.detailed {
            if at > 0 {
                out.push(b'\n');
            }
            out.extend(format_details(pair, arguments.base64));
        } else {
            out.extend(pair.key.bytes().chain(*b":").chain(format_value(pair, arguments.base64)));
        }
        out.push(b'\n');
    }
    out
}

/// Returns the value's raw bytes, or their base64 encoding.
fn format_value(pair: &KvPair, base64: bool) -> Vec<u8> {
    if base64 { STANDARD.encode(&pair.value).into_bytes() } else { pair.value.clone() }
}

fn format_metadata(pair: &KvPair) -> String {
    let session = if pair.session.is_empty() { "-" } else { &pair.session };
    format!(
        "CreateIndex      {}\nFlags            {}\nKey              {}\nLockIndex        {}\n\
         ModifyIndex      {}\nSession          {session}\n",
        pair.create_index, pair.flags, pair.key, pair.lock_index, pair.modify_index
    )
}

fn format_details(pair: &KvPair, base64: bool) -> Vec<u8> {
    let mut out = format!("{}Value            ", format_metadata(pair)).into_bytes();
    out.extend(format_value(pair, base64));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detailed_key_output_is_aligned() {
        let pair = KvPair {
            key: "a".into(),
            value: b"1".to_vec(),
            flags: 0,
            lock_index: 0,
            session: String::new(),
            create_index: 166,
            modify_index: 170,
        };
        let expected = "\
CreateIndex      166
Flags            0
Key              a
LockIndex        0
ModifyIndex      170
Session          -
Value            1";
        assert_eq!(String::from_utf8(format_details(&pair, false)).unwrap(), expected);
        assert!(format_details(&pair, true).ends_with(b"Value            MQ=="));
    }
}
