//! `tribune kv import`: writes keys that `tribune kv export` printed.

use std::process::ExitCode;

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tribune_api::kv::ExportedKey;
use tribune_client::kv::KvPutRequest;

use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::flag::read_data;
use crate::cli::output::{CommandResult, print, request_failed};

/// Imports keys from JSON in the format of `kv export`.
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
        [one] => read_data("Error!", one)?,
        several => bail!("Error! Too many arguments (expected 1, got {})", several.len()),
    };
    let entries: Vec<ExportedKey> =
        serde_json::from_slice(&json).map_err(|error| anyhow!("Cannot unmarshal data: {error}"))?;
    let client = arguments.scope.connection.build_client()?;
    block_on(async {
        for entry in entries {
            let key = join_key(&arguments.prefix, &entry.key);
            let value = STANDARD
                .decode(&entry.value)
                .map_err(|reason| anyhow!("Error base 64 decoding value for key {key}: {reason}"))?;
            let put = KvPutRequest::new(&key, value).flags(entry.flags);
            let put = arguments.scope.datacenter().into_iter().fold(put, KvPutRequest::datacenter);
            let failure = format!("Error! Failed writing data for key {key}");
            client.put(&put).await.map_err(|error| request_failed(&failure, &error))?;
            print(format!("Imported: {key}\n"))?;
        }
        Ok(ExitCode::SUCCESS)
    })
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
