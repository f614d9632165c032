//! `tribune kv put`: writes a value, optionally acquiring or releasing the key's lock.

use anyhow::{anyhow, bail};
use tribune_api::kv_import::decode_wrapped_base64;
use tribune_client::kv::KvPutRequest;

use crate::cli::connection::ScopeArguments;
use crate::cli::flag::{parse_whole_number, read_data, read_text};
use crate::cli::output::{CommandResult, succeed_with};

/// The most that `limits.kv_max_value_size` can allow, in bytes. The agent applies the limit that is configured.
const VALUE_FILE_BYTES_MAX: u64 = 8 << 20;

/// Writes a value.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvPutArguments {
    /// Writes only if the session holds or can acquire the key's lock.
    #[arg(long)]
    acquire: bool,
    /// Writes only if the session holds the key's lock, and releases it.
    #[arg(long)]
    release: bool,
    /// The session for -acquire and -release.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    session: String,
    /// Decodes the value from base64.
    #[arg(long)]
    base64: bool,
    /// Writes only if the key's modify index equals -modify-index. With 0, writes only if the key does not exist.
    #[arg(long)]
    cas: bool,
    /// Expected modify index, for -cas. Defaults to 0.
    #[arg(long, value_name = "INDEX", value_parser = parse_whole_number)]
    modify_index: Option<u64>,
    /// An unsigned integer stored with the key.
    #[arg(long, value_name = "NUMBER", value_parser = parse_whole_number, default_value_t = 0, hide_default_value = true)]
    flags: u64,
    /// The key, then the value: the text itself, @file, or - for standard input.
    #[arg(value_name = "KEY [VALUE]")]
    words: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &KvPutArguments) -> CommandResult {
    let (key, value) = match arguments.words.as_slice() {
        [] => bail!("Error! Missing KEY argument"),
        [key] => (key, Vec::new()),
        [key, value] if arguments.base64 => {
            let value = decode_wrapped_base64(&read_text("Error!", value)?);
            (key, value.map_err(|reason| anyhow!("Error! Cannot base 64 decode data: {reason}"))?)
        }
        [key, value] => (key, read_data("Error!", value, VALUE_FILE_BYTES_MAX)?),
        several => bail!("Error! Too many arguments (expected 1 or 2, got {})", several.len()),
    };
    if key.starts_with('/') {
        bail!("Error! Failed writing data: Invalid key. Key must not begin with a '/': {key}");
    }

    let put = apply_conditions(arguments, KvPutRequest::new(key, value).flags(arguments.flags))?;
    let put = arguments.scope.datacenter().into_iter().fold(put, KvPutRequest::datacenter);
    let connection = &arguments.scope.connection;
    let written = connection.send("Error! Failed writing data", async |client| client.put(&put).await)?;
    succeed_with(result_message(arguments, key, written)?)
}

fn apply_conditions(arguments: &KvPutArguments, put: KvPutRequest) -> anyhow::Result<KvPutRequest> {
    if (arguments.acquire || arguments.release) && arguments.session.is_empty() {
        bail!("Error! Missing -session (required with -acquire and -release)");
    }
    if arguments.acquire && arguments.release {
        bail!("Cannot specify -acquire with -release!");
    }
    if arguments.cas && (arguments.acquire || arguments.release) {
        bail!("Cannot specify -cas with -acquire or -release!");
    }
    Ok(match (arguments.cas, arguments.modify_index) {
        (false, Some(1..)) => bail!("Cannot specify -modify-index without -cas!"),
        (true, index) => put.cas(index.unwrap_or(0)),
        _ if arguments.acquire => put.acquire(&arguments.session),
        _ if arguments.release => put.release(&arguments.session),
        _ => put,
    })
}

fn result_message(arguments: &KvPutArguments, key: &str, written: bool) -> anyhow::Result<String> {
    if written {
        let success = if arguments.acquire {
            format!("Success! Lock acquired on: {key}\n")
        } else if arguments.release {
            format!("Success! Lock released on: {key}\n")
        } else {
            format!("Success! Data written to: {key}\n")
        };
        return Ok(success);
    }
    if arguments.cas && matches!(arguments.modify_index, None | Some(0)) {
        bail!("Error! Did not write to {key}: CAS performed with index=0 and key already exists.");
    }
    if arguments.cas {
        bail!("Error! Did not write to {key}: CAS failed");
    }
    if arguments.acquire {
        bail!("Error! Did not acquire lock");
    }
    if arguments.release {
        bail!("Error! Did not release lock");
    }
    bail!("Error! Did not write to {key}")
}
