//! `tribune kv restore`: brings back the keys under a prefix from the history, a backup or a snapshot.
//!
//! The command compares the [`earlier`] keys with the present ones, shows the resulting [`plan`], and asks before it
//! writes. It changes only what differs, so it can be repeated after any failure.

mod earlier;
mod history;
mod plan;
mod write;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{bail, ensure};
use jiff::tz::TimeZone;
use tribune_api::history::HistoryStart;
use tribune_api::timestamp::format_rfc3339_millis;
use tribune_client::{Client, Config, Error, kv, retry};
use tribune_core::Timestamp;

use self::earlier::EarlierKeys;
use self::plan::{KeyRestorePlan, RestoreConsent, count_keys};
use super::strip_leading_slash;
use crate::cli::connection::{ScopeArguments, block_on, suggest_credential};
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::{CommandResult, print, request_failed};
use crate::cli::saved_state::BackupSecretFlag;

/// Restores the keys under a prefix from the history, a backup or a snapshot. Without -at or -file, it undoes the last
/// deletion there. It shows what will change, and asks first. By default it only creates missing keys, and it never
/// changes a locked one. It needs key:write on the whole prefix. Exits with 2 if a key was not restored.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct KvRestoreArguments {
    /// Restores from the history, to this long ago (90m, 2d), or to a date (2026-12-20) or a time
    /// (2026-12-20T08:00:00Z). Without an offset, these are in the local time zone.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Restores from this backup or snapshot, or - for standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    secret: BackupSecretFlag,
    /// Also overwrites the keys that have changed since.
    #[arg(long)]
    overwrite: bool,
    /// Also deletes the keys that were created since. Requires -at or -file.
    #[arg(long)]
    prune: bool,
    /// Only shows what would change.
    #[arg(long)]
    dry_run: bool,
    /// Does not ask. Without it and without a terminal, nothing is changed.
    #[arg(long)]
    yes: bool,
    /// Shows every key, instead of the first 20 of each kind.
    #[arg(long)]
    verbose: bool,
    /// The prefix, as for `kv delete -recurse`, or / for all keys.
    prefix: String,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &KvRestoreArguments) -> CommandResult {
    arguments.check_flags()?;
    let prefix = strip_leading_slash(&arguments.prefix);
    let client = Client::new(Config {
        datacenter: arguments.scope.datacenter().map(str::to_owned),
        // An election must not end a long restore. A write is repeated only if it has certainly not been applied.
        retry: retry::RetryPolicy::default(),
        ..arguments.scope.connection.build_config()?
    })?;
    block_on(Box::pin(async {
        require_write(&client, prefix).await?;
        let plan = Box::pin(make_plan(&client, prefix, arguments)).await?;
        print(plan.format(arguments.verbose))?;
        if arguments.dry_run {
            return Ok(ExitCode::SUCCESS);
        }

        let mut missed = plan.count_unrestored();
        if plan.writes().next().is_some() {
            if !arguments.yes && !crate::cli::output::confirm("Make these changes?")? {
                return end_incomplete(arguments.explain_no_change());
            }
            missed += Box::pin(write::apply_plan(&client, &plan)).await?;
        }
        if missed > 0 {
            return end_incomplete(format!("Not fully restored, for the reasons above: {}.", count_keys(missed)));
        }
        Ok(ExitCode::SUCCESS)
    }))
}

impl KvRestoreArguments {
    fn check_flags(&self) -> anyhow::Result<()> {
        // It may be an unset shell variable.
        ensure!(!self.prefix.is_empty(), "Error! Empty PREFIX argument. To restore all keys, use /");
        ensure!(self.at.is_none() || self.file.is_none(), "Cannot specify -at with -file!");
        ensure!(self.file.is_some() || !self.secret.is_given(), "Cannot specify -secret-file without -file!");
        // Its own deletions would be the last ones when the command is repeated.
        ensure!(!self.prune || self.at.is_some() || self.file.is_some(), "Must specify -at or -file with -prune!");
        ensure!(!self.dry_run || !self.yes, "Cannot specify -dry-run with -yes!");
        ensure!(!self.scope.stale, "Cannot specify -stale: a restore needs the present keys");
        Ok(())
    }

    fn explain_no_change(&self) -> String {
        // A duration would mean a later time when the command is repeated.
        let time = self.at.map(|at| format!(" -at={}", format_rfc3339_millis(at))).unwrap_or_default();
        format!("Nothing was changed. To make these changes, repeat the command with{time} -yes.")
    }
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    let now = Timestamp::from(SystemTime::now());
    let Some(start) = HistoryStart::parse(text, TimeZone::system()) else {
        return Err(format!("expected {}", HistoryStart::FORMS));
    };
    let time = start.resolve(now);
    if time > now {
        return Err(format!("{} is in the future", format_rfc3339_millis(time)));
    }
    Ok(time)
}

/// Checks the permission before anything is read, because the history and the list of keys leave out what a token may
/// not read, and a write that is denied would end the restore halfway.
async fn require_write(client: &Client, prefix: &str) -> anyhow::Result<()> {
    match client.may_write_prefix(prefix).await {
        // This status means that ACLs are disabled.
        Ok(true) | Err(Error::Refused { status: 401, .. }) => return Ok(()),
        Ok(false) => {}
        Err(error) => return Err(request_failed("Error checking the token", &error)),
    }
    suggest_credential();
    bail!(
        "Error! The token is not permitted to restore the keys under {prefix:?}. That needs 'key:write' on the whole \
         prefix: use another token, or a longer prefix."
    )
}

async fn make_plan(client: &Client, prefix: &str, arguments: &KvRestoreArguments) -> anyhow::Result<KeyRestorePlan> {
    let saved = match &arguments.file {
        Some(file) => Some(EarlierKeys::read_file(file, &arguments.secret, prefix)?),
        None => None,
    };
    let present = client.query(&kv::get_tree(prefix).consistent()).await;
    let present = present.map_err(|error| request_failed("Error reading the present keys", &error))?;
    let earlier = match saved {
        Some(saved) => saved,
        None => history::read_earlier_keys(client, prefix, arguments.at, present.index).await?,
    };

    let consent = RestoreConsent { overwrites: arguments.overwrite, prunes: arguments.prune };
    KeyRestorePlan::new(prefix, earlier, present.value, consent)
}
