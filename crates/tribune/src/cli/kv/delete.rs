//! `tribune kv delete`: deletes a key, or all keys under a prefix.

use anyhow::bail;
use tribune_client::kv::KvDeleteRequest;

use super::{check_cas_index, strip_leading_slash};
use crate::cli::connection::ScopeArguments;
use crate::cli::flag::{at_most_one, parse_whole_number};
use crate::cli::output::{CommandResult, succeed_with};

/// Deletes a key, or all keys under a prefix.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvDeleteArguments {
    /// Deletes all keys with the given prefix.
    #[arg(long)]
    recurse: bool,
    /// Deletes the key only if its modify index equals -modify-index.
    #[arg(long)]
    cas: bool,
    /// Expected modify index, for -cas.
    #[arg(long, value_name = "INDEX", value_parser = parse_whole_number, default_value_t = 0, hide_default_value = true)]
    modify_index: u64,
    /// The key, or the prefix with -recurse.
    #[arg(value_name = "KEY_OR_PREFIX")]
    keys: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &KvDeleteArguments) -> CommandResult {
    let key = at_most_one(&arguments.keys)?.map_or("", |key| strip_leading_slash(key));
    if key.is_empty() && !arguments.recurse {
        bail!("Error! Missing KEY argument");
    }

    let index = check_cas_index(arguments.cas, arguments.modify_index)?;
    if arguments.recurse && index.is_some() {
        bail!("Cannot specify -cas with -recurse!");
    }

    let delete = if arguments.recurse { KvDeleteRequest::tree(key) } else { KvDeleteRequest::key(key) };
    let delete = index.into_iter().fold(delete, KvDeleteRequest::cas);
    let delete = arguments.scope.datacenter().into_iter().fold(delete, KvDeleteRequest::datacenter);
    let failure = format!("Error! Failed deleting key {key}");
    if !arguments.scope.connection.send(&failure, async |client| client.delete(&delete).await)? {
        bail!("Error! Did not delete key {key}: CAS failed");
    }
    let target = if arguments.recurse { "keys with prefix" } else { "key" };
    succeed_with(format!("Success! Deleted {target}: {key}\n"))
}
