//! `tribune kv import`: writes keys that `tribune kv export` printed.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{anyhow, bail};
use tribune_api::kv::KvPair;
use tribune_api::kv_import::{FailedRequestOutcome, KvImport, KvImportError, KvImportTarget, parse_import};
use tribune_client::kv::KvPutRequest;
use tribune_client::kv_replication::{self, KvCopyBody};
use tribune_client::txn::TxnOperation;
use tribune_client::{Client, Config, Error};

use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::flag::read_text_up_to;
use crate::cli::output::{CommandResult, RequestDenied, print, request_failed};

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

/// The datacenter that the keys are written to.
struct ImportClient(Client);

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
    }

    let datacenter = arguments.scope.datacenter().map(str::to_owned);
    let target = ImportClient(Client::new(Config { datacenter, ..arguments.scope.connection.build_config()? })?);
    let mut import = KvImport::new(entries);
    block_on(Box::pin(async {
        import.check(&target).await.map_err(|error| explain_failure(error, &import))?;
        loop {
            let written = match import.write_next(&target).await {
                Ok([]) => return Ok(ExitCode::SUCCESS),
                Ok(written) => written,
                Err(error) => return Err(explain_failure(error, &import)),
            };
            for entry in written {
                print(format!("Imported: {}\n", entry.key))?;
            }
        }
    }))
}

impl KvImportTarget for ImportClient {
    type Error = Error;

    async fn authorize_writes(&self, entries: &[KvPair]) -> Result<Vec<bool>, Error> {
        let keys: Vec<_> = entries.iter().map(|entry| entry.key.as_str()).collect();
        self.0.may_write_keys(&keys).await
    }

    async fn list_copies(&self) -> Result<Vec<KvCopyBody>, Error> {
        Ok(self.0.query(&kv_replication::list()).await?.value.copies)
    }

    async fn write_one(&self, entry: &KvPair, only_at: Option<u64>) -> Result<(), Error> {
        let mut put = KvPutRequest::new(&entry.key, entry.value.clone()).flags(entry.flags);
        if let Some(index) = only_at {
            put = put.cas(index);
        }
        self.0.put(&put).await.map(drop)
    }

    async fn write_all(&self, entries: &[KvPair]) -> Result<bool, Error> {
        let operations: Vec<_> =
            entries.iter().map(|entry| TxnOperation::set_key(&entry.key, &entry.value, entry.flags)).collect();
        Ok(self.0.transact(&operations).await?.is_empty())
    }

    fn classify(error: &Error) -> FailedRequestOutcome {
        match error {
            Error::Refused { .. } => FailedRequestOutcome::Refused,
            Error::OutcomeUnknown(_) | Error::Malformed { .. } => FailedRequestOutcome::Unknown,
            _ => FailedRequestOutcome::NotDelivered,
        }
    }
}

/// Builds an error that ends with what has been written.
fn explain_failure(error: KvImportError<Error>, import: &KvImport) -> anyhow::Error {
    let reason = match error {
        KvImportError::Write { key, cause } => {
            request_failed(&format!("Error! Failed writing data for key {key}"), &cause)
        }
        KvImportError::Check(cause) => request_failed("Error! Failed checking the keys", &cause),
        other => anyhow!("Error! {other}"),
    };
    let text = format!("{reason}\n{}", import.describe_progress());
    if reason.is::<RequestDenied>() { anyhow::Error::msg(RequestDenied(text)) } else { anyhow!(text) }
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
