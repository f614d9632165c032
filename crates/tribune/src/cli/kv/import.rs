//! `tribune kv import`: writes keys that `tribune kv export` printed.

use std::cmp::Reverse;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{anyhow, bail, ensure};
use tribune_api::kv::{KvPair, VALUE_BYTES_MAX};
use tribune_api::kv_import::parse_import;
use tribune_client::kv::KvPutRequest;
use tribune_core::KvKey;

use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::flag::read_text_up_to;
use crate::cli::output::{CommandResult, print, request_failed};

/// Maximum size of an import that may be an endless stream or the wrong file. It is checked in memory as a whole.
const IMPORT_BYTES_MAX: u64 = 250 << 20;

/// Imports keys from JSON in the format of `kv export`. Writes nothing if an entry is invalid.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvImportArguments {
    /// Directory to import into: with -prefix=a, the key k becomes a/k.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    prefix: String,
    /// The JSON itself, @file, or - for standard input.
    #[arg(value_name = "DATA")]
    data: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &KvImportArguments) -> CommandResult {
    let json = match arguments.data.as_slice() {
        [] => bail!("Error! Missing DATA argument"),
        [one] if one.is_empty() => bail!("Error! Empty DATA argument"),
        [one] => read_text_up_to("Error!", one, input_bytes_max(one))?,
        several => bail!("Error! Too many arguments (expected 1, got {})", several.len()),
    };
    let mut entries = parse_import(&json).map_err(|error| anyhow!("Cannot unmarshal data: {error}"))?;
    for entry in &mut entries {
        entry.key = join_key(&arguments.prefix, &entry.key);
        check_key(&entry.key).map_err(|reason| anyhow!("Error! Invalid key {:?}: {reason}", entry.key))?;
    }
    // Only the agent knows its limit for values. If it refuses the largest first, nothing has been written.
    if entries.iter().any(|entry| entry.value.len() > VALUE_BYTES_MAX) {
        entries.sort_by_key(|entry| Reverse(entry.value.len()));
    }

    let client = arguments.scope.connection.build_client()?;
    block_on(async {
        for KvPair { key, value, flags, .. } in entries {
            let put = KvPutRequest::new(&key, value).flags(flags);
            let put = arguments.scope.datacenter().into_iter().fold(put, KvPutRequest::datacenter);
            let failure = format!("Error! Failed writing data for key {key}");
            client.put(&put).await.map_err(|error| request_failed(&failure, &error))?;
            print(format!("Imported: {key}\n"))?;
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Returns the size limit for an argument. A file that begins like an export has none, because an export is as large
/// as the keys that the servers have accepted.
fn input_bytes_max(argument: &str) -> u64 {
    if let Some(path) = argument.strip_prefix('@')
        && Path::new(path).is_file()
        && let Ok(mut file) = File::open(path)
        && let Ok(metadata) = file.metadata()
    {
        let mut first = [0];
        if file.read_exact(&mut first).is_ok() && first == *b"[" {
            return metadata.len().max(IMPORT_BYTES_MAX);
        }
    }
    IMPORT_BYTES_MAX
}

/// Fails for a key that the path of a request cannot carry.
fn check_key(key: &str) -> anyhow::Result<()> {
    KvKey::new(key)?;
    ensure!(!key.contains(char::is_control), "it has a control character");
    let mut segments = key.strip_suffix('/').unwrap_or(key).split('/');
    ensure!(!segments.any(|segment| matches!(segment, "" | "." | "..")), "a part of it is empty, . or ..");
    Ok(())
}

/// Joins a prefix and a key with one slash. The rest of the key is not normalized, because `a//b` and `a/b` are
/// different keys, and `../b` must not leave the prefix.
fn join_key(prefix: &str, key: &str) -> String {
    let mut segments: Vec<&str> = prefix.split('/').filter(|segment| !matches!(*segment, "" | ".")).collect();
    if segments.is_empty() {
        return key.to_owned();
    }
    segments.push(key.trim_start_matches('/'));
    segments.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_is_a_directory() {
        for prefix in ["a", "a/", "a//", "/a", "./a"] {
            assert_eq!(["k", "/k", "k/"].map(|key| join_key(prefix, key)), ["a/k", "a/k", "a/k/"], "{prefix}");
        }
        assert_eq!(join_key("", "a//b"), "a//b");
    }
}
