//! `tribune kv replication`: keeps a read-only copy of a prefix of another datacenter's keys.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tribune_client::kv_replication::{self, KvCopyOptions, KvReplicationBody};
use tribune_core::{BYTE_UNITS, format_bytes};

use super::strip_leading_slash;
use crate::cli::connection::{ListingArguments, ScopeArguments};
use crate::cli::output::{CommandResult, format_table, note_missing_results, row, succeed_with};

/// Pause between two looks at a first copy.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long `add` waits for a frozen copy. It outlasts the leader's backoff, and so a failure from before the command.
const FROZEN_WAIT_MAX: Duration = Duration::from_secs(8);

/// How long `add` waits for a copy whose size does not change, as when its datacenter has lost its leader.
const STALL_MAX: Duration = Duration::from_secs(300);

/// Replicates a prefix of keys from one datacenter to others.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum KvReplicationCommand {
    /// Lets another datacenter copy a prefix. Run it in the source, with operator:write and key:read on the
    /// whole prefix.
    Allow(KvGrantArguments),
    /// Withdraws that permission. The other datacenter keeps the keys that it has, and its copy is frozen.
    Revoke(KvGrantArguments),
    /// Copies a prefix from another datacenter, and makes it read-only in this one. Waits for the first copy. It needs
    /// operator:write, and key:write on the whole prefix.
    Add(KvCopyArguments),
    /// Lists the copies with their lag, and the prefixes that other datacenters may copy.
    List(ListingArguments),
    /// Stops copying a prefix. Its keys stay and become writable in this datacenter, except that those which the
    /// source would delete with their session are deleted.
    Remove(KvPrefixArguments),
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvPrefixArguments {
    /// The prefix, such as config/. Without the slash it also covers configuration/.
    #[arg(value_name = "PREFIX", value_parser = parse_prefix)]
    prefix: String,
    #[command(flatten)]
    scope: ScopeArguments,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvGrantArguments {
    /// The datacenter that copies the prefix.
    #[arg(long, value_name = "DATACENTER")]
    to: String,
    #[command(flatten)]
    target: KvPrefixArguments,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvCopyArguments {
    /// The datacenter that writes the prefix.
    #[arg(long, value_name = "DATACENTER")]
    from: String,
    /// Discards the keys that the prefix has in this datacenter, once the first copy is complete. Also lets a copy
    /// follow a source that was restored or rolled back.
    #[arg(long)]
    replace: bool,
    /// Size at which the copy is frozen, such as 512MiB. Defaults to the present limit, or to 256MiB for a new copy.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    #[command(flatten)]
    target: KvPrefixArguments,
}

pub(super) fn run(command: &KvReplicationCommand) -> CommandResult {
    match command {
        KvReplicationCommand::Allow(KvGrantArguments { to, target: KvPrefixArguments { prefix, scope } }) => {
            scope
                .connection
                .send("Error", async |client| client.allow_kv_copy(prefix, to, scope.datacenter()).await)?;
            succeed_with(format!("{to} may copy {prefix}. To start that, run `tribune kv replication add` in {to}.\n"))
        }
        KvReplicationCommand::Revoke(KvGrantArguments { to, target: KvPrefixArguments { prefix, scope } }) => {
            scope
                .connection
                .send("Error", async |client| client.revoke_kv_copy(prefix, to, scope.datacenter()).await)?;
            succeed_with(format!("Revoked {prefix} for {to}, which keeps the keys that it has copied.\n"))
        }
        KvReplicationCommand::Add(arguments) => add(arguments),
        KvReplicationCommand::List(arguments) => list(arguments),
        KvReplicationCommand::Remove(arguments) => remove(arguments),
    }
}

fn remove(KvPrefixArguments { prefix, scope }: &KvPrefixArguments) -> CommandResult {
    let listed = scope.query("Error", kv_replication::list())?;
    let copy = listed.copies.into_iter().find(|copy| copy.prefix == *prefix);
    scope.connection.send("Error", async |client| client.remove_kv_copy(prefix, scope.datacenter()).await)?;
    let kept = match copy.and_then(|copy| copy.session_keys) {
        Some(1) => "Deleted 1 key that would have ended with its session. The others stay".to_owned(),
        Some(count) => format!("Deleted {count} keys that would have ended with their session. The others stay"),
        None => "Its keys stay".to_owned(),
    };
    succeed_with(format!("Stopped copying {prefix}. {kept}, and are writable in this datacenter.\n"))
}

fn add(arguments: &KvCopyArguments) -> CommandResult {
    let KvCopyArguments { from, target: KvPrefixArguments { prefix, scope }, .. } = arguments;
    let options = KvCopyOptions { prefix, from, may_replace: arguments.replace, bytes_max: arguments.max_size };
    scope.connection.send("Error", async |client| client.add_kv_copy(options, scope.datacenter()).await)?;

    let added_at = Instant::now();
    let mut reported_at = Instant::now();
    let mut running_at = Instant::now();
    let mut resized_at = Instant::now();
    let mut bytes = 0;
    loop {
        let listed = scope.query("The copy was added, but its progress is unknown", kv_replication::list())?;
        let copy = listed.copies.into_iter().find(|copy| copy.prefix == *prefix);
        let copy = copy.context("The copy was added, but is no longer listed. See `tribune kv replication list`.")?;
        let size = format_bytes(copy.bytes);
        match &copy.failure {
            // Only the leader knows the lag. A larger one means that the keys may be from before this command.
            None if copy.lag_seconds.is_some_and(|lag| lag <= added_at.elapsed().as_secs()) => {
                return succeed_with(format!("{prefix} is a read-only copy of {from} ({size}), and follows it.\n"));
            }
            None => running_at = Instant::now(),
            Some(reason) if running_at.elapsed() >= FROZEN_WAIT_MAX => bail!(
                "The copy was added, but is frozen: {}. {}\nThe servers keep trying, and {prefix} stays read-only \
                 until you run `tribune kv replication remove {prefix}`.",
                copy.describe_failure().unwrap_or_default(),
                reason.remedy(from, scope.datacenter().unwrap_or("this datacenter"), prefix)
            ),
            Some(_) => {}
        }
        if copy.bytes != bytes {
            bytes = copy.bytes;
            resized_at = Instant::now();
        } else if resized_at.elapsed() >= STALL_MAX {
            bail!("The copy was added, but shows no progress. The servers keep trying; see `tribune status`.");
        }
        if copy.failure.is_none() && reported_at.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("Copying {prefix} from {from}: {size} so far. The servers continue if you press Ctrl-C.");
            reported_at = Instant::now();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn list(ListingArguments { format, scope }: &ListingArguments) -> CommandResult {
    let response = scope.query_response("Error listing replicated prefixes", kv_replication::list().raw())?;
    let KvReplicationBody { allowed, copies } = serde_json::from_str(response.value.get())?;
    note_missing_results("replicated prefixes", allowed.len() + copies.len(), response.is_filtered);
    let mut tables = Vec::new();
    if !copies.is_empty() {
        let rows = copies.iter().map(|copy| {
            let reason = copy.describe_failure().map(|reason| format!(": {reason}")).unwrap_or_default();
            let state = copy.describe_state() + &reason;
            row([&copy.prefix, &copy.from, &format_bytes(copy.bytes), &format_bytes(copy.bytes_max), &state])
        });
        tables.push(format_table(&["Prefix", "Copied from", "Size", "Limit", "State"], rows));
    }
    if !allowed.is_empty() {
        let rows = allowed.iter().map(|grant| row([&grant.prefix, &grant.to]));
        tables.push(format_table(&["Prefix", "Allowed to"], rows));
    }
    format.print(&response.value, |_| tables.join("\n"))
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    match strip_leading_slash(text) {
        "" => Err("the whole store cannot be replicated: name a prefix, such as config/"),
        prefix => Ok(prefix.to_owned()),
    }
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    let with_unit = BYTE_UNITS.iter().find_map(|(name, unit)| Some((text.strip_suffix(name)?, *unit)));
    let (number, unit) = with_unit.unwrap_or((text, 1));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    bytes.filter(|bytes| *bytes > 0).ok_or("expected a positive whole number of bytes, KiB, MiB or GiB, such as 512MiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        assert_eq!(["512MiB", "2GiB", "1000"].map(parse_size), [Ok(512 << 20), Ok(2 << 30), Ok(1000)]);
        for invalid in ["", "0", "1MB", "1.5GiB", "99999999999GiB"] {
            assert!(parse_size(invalid).is_err(), "{invalid}");
        }
    }
}
