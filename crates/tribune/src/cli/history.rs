//! `tribune history`: prints the change history, one line per change.

mod change_line;
mod purge;
mod value_diff;

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use jiff::tz::TimeZone;
use tribune_api::history::HistoryStart;
use tribune_api::timestamp::{format_rfc3339_millis, parse_rfc3339};
use tribune_client::acl::AccessCheck;
use tribune_client::history::{HistoryBody, HistoryGoneBody, HistorySelection, PastChangeBody, PastChangeKind};
use tribune_client::{Client, Error, catalog};
use tribune_core::{AUDIT_AGENT, ChangeKind, FoldedName};

use self::change_line::ChangePrinter;
use super::connection::{ScopeArguments, block_on};
use super::incomplete::end_incomplete;
use super::output::{CommandResult, note_missing_results, print, replace_controls, request_failed, stdout_closed};
use super::{acl, unknown};
use crate::terminal::{has_colors, print_colored};

const FAILED: &str = "Error reading the history";

/// Number of changes requested per page.
const PAGE: usize = 500;

/// Maximum number of past changes shown. All are held in memory before the first is printed.
const SHOWN_MAX: usize = 100_000;

/// Wait time of each blocking query.
const WAIT: Duration = Duration::from_secs(60);

/// Delay before retrying an unreachable agent.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Shows the datacenter's change history, oldest first: service and node registrations, check transitions, key writes,
/// sessions, leader elections, ACL changes and settings. With acl:read, it also shows who requested each change. The
/// earlier values of a key need key:write.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct HistoryArguments {
    #[command(subcommand)]
    command: Option<HistoryCommand>,
    /// Shows only the instances, checks and traffic rule of this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Shows only changes on this node.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Shows only this key, with each change as a diff.
    #[arg(long)]
    key: Option<String>,
    /// Shows only keys with this prefix.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Shows only these kinds, separated by commas: node, instance, check, key, session, leader, datacenter,
    /// acl, config or purge. Naming acl or config shows each change as a diff.
    #[arg(long)]
    kind: Option<String>,
    /// Shows only the changes of a person (NAME, METHOD:NAME or METHOD:SUBJECT), or those requested with a token: its
    /// accessor ID, or a unique prefix if it still exists. With `any`, shows the changes that any client requested.
    #[arg(long, value_name = "PERSON|ID")]
    author: Option<String>,
    /// Shows changes within a duration (90m, 7d), or since a date (2026-12-20) or a time (2026-12-20T08:00:00Z). Without
    /// an offset, these are in the local time zone.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<HistoryStart>,
    /// Number of changes to show, at most 100000. Defaults to 30, or to all with -since.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<usize>,
    /// Keeps printing new changes until Ctrl-C.
    #[arg(long)]
    follow: bool,
    /// Output format. The json format prints one object per line.
    #[arg(long, default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
    #[command(flatten)]
    scope: ScopeArguments,
}

#[derive(Debug, clap::Subcommand)]
enum HistoryCommand {
    Purge(Box<purge::HistoryPurgeArguments>),
}

/// The most recent changes that match a query.
struct RecentChanges {
    /// Oldest first.
    changes: Vec<PastChangeBody>,
    /// The position from which to follow.
    cursor: String,
    /// The time before which the server has dropped changes, if it has.
    retained_since: Option<String>,
}

pub(super) fn run(arguments: &HistoryArguments) -> CommandResult {
    if let Some(HistoryCommand::Purge(arguments)) = &arguments.command {
        return purge::run(arguments);
    }
    if arguments.key.is_some() && arguments.prefix.is_some() {
        bail!("Cannot use -key with -prefix");
    }
    let client = arguments.scope.connection.build_client()?;
    let mut printer = (arguments.format != "json").then(|| ChangePrinter::new(has_colors(), arguments.shows_diffs()));
    let mut selection = arguments.selection();
    // A short name can look like the start of an accessor ID. If no token has that, it may still be a person.
    let token_error = complete_accessor(&arguments.scope, &mut selection).err();
    block_on(async {
        let past = read_past(&client, &arguments.scope, &selection, arguments.limit()).await?;
        if past.changes.iter().all(is_gap) {
            if let Some(error) = token_error {
                return Err(error);
            }
            match find_unknown_name(&client, arguments).await {
                // It may be about to be registered.
                Some(error) if arguments.follow => eprintln!("warning: {error}"),
                Some(error) => return Err(error),
                None if arguments.follow => {}
                None => note_missing_results("changes", 0, false),
            }
            note_hidden_keys(&client, arguments).await;
        }

        show(&mut printer, &past.changes)?;
        if let Some(start) = arguments.since {
            note_dropped_changes(start, &past);
        }
        if !arguments.follow {
            if past.changes.len() == SHOWN_MAX && arguments.limit != Some(SHOWN_MAX) {
                return end_incomplete(format!("Only the last {SHOWN_MAX} changes are shown. Narrow the search."));
            }
            return Ok(ExitCode::SUCCESS);
        }

        tokio::select! {
            ended = follow(&client, &arguments.scope, selection, past.cursor, &mut printer) => ended,
            () = stdout_closed() => Ok(ExitCode::SUCCESS),
            stopped = tokio::signal::ctrl_c() => Ok(stopped.map(|()| ExitCode::SUCCESS)?),
        }
    })
}

impl HistoryArguments {
    fn selection(&self) -> HistorySelection {
        HistorySelection {
            service: self.service.clone(),
            node: self.node.clone(),
            key: self.key.clone(),
            prefix: self.prefix.clone(),
            kind: self.kind.clone(),
            since: self.since.map(format_since),
            author: self.author.clone(),
        }
    }

    fn shows_diffs(&self) -> bool {
        let with_definitions = [ChangeKind::Acl, ChangeKind::Config].map(ChangeKind::as_str);
        let mut selected = self.kind.as_deref().unwrap_or_default().split(',');
        self.key.is_some() || selected.any(|kind| with_definitions.contains(&kind))
    }

    /// Returns the number of past changes to show.
    fn limit(&self) -> usize {
        self.limit.unwrap_or(if self.since.is_some() { SHOWN_MAX } else { 30 }).min(SHOWN_MAX)
    }
}

/// Replaces an author that can be the start of an accessor ID with the whole ID.
fn complete_accessor(scope: &ScopeArguments, selection: &mut HistorySelection) -> anyhow::Result<()> {
    if let Some(start) = selection.author.as_deref().filter(|author| may_be_accessor(author)) {
        selection.author = Some(acl::find_accessor(scope, start)?);
    }
    Ok(())
}

fn may_be_accessor(author: &str) -> bool {
    author == "anonymous" || (!author.is_empty() && author.chars().all(|it| it.is_ascii_hexdigit() || it == '-'))
}

/// Explains an empty result if the token may not read the requested keys.
async fn note_hidden_keys(client: &Client, arguments: &HistoryArguments) {
    let Some(key) = arguments.key.as_ref().or(arguments.prefix.as_ref()) else { return };
    let checks = [AccessCheck::new("key", key, "read")];
    if client.authorize(&checks, arguments.scope.datacenter()).await.is_ok_and(|verdicts| verdicts == [false]) {
        eprintln!(
            "The token may not read {key:?}. It sees who has changed such keys only with acl = \"read\" and \
             agent {AUDIT_AGENT:?} {{ policy = \"read\" }}."
        );
    }
}

fn parse_since(text: &str) -> Result<HistoryStart, String> {
    HistoryStart::parse(text, TimeZone::system()).ok_or_else(|| format!("expected {}", HistoryStart::FORMS))
}

/// A duration stays one, because the changes have the times of the server's clock.
fn format_since(start: HistoryStart) -> String {
    match start {
        HistoryStart::Ago(duration) => format!("{}ms", duration.as_millis()),
        HistoryStart::At(time) => format_rfc3339_millis(time),
    }
}

/// Tells the user if `-since` reaches further back than the history.
fn note_dropped_changes(start: HistoryStart, past: &RecentChanges) {
    if let Some(oldest) = &past.retained_since
        && parse_rfc3339(oldest) > Some(start.resolve(SystemTime::now().into()))
    {
        eprintln!("The server no longer has all changes from before {}.", replace_controls(oldest));
    }
}

/// Returns at most `limit` of the most recent changes.
async fn read_past(
    client: &Client,
    scope: &ScopeArguments,
    selection: &HistorySelection,
    limit: usize,
) -> anyhow::Result<RecentChanges> {
    let mut past = Vec::new();
    let mut cursor = None;
    let mut before = None;
    let mut retained_since = None;
    while past.len() < limit || cursor.is_none() {
        let page_size = PAGE.min(limit - past.len()).max(1);
        let query = scope.apply_to(selection.newest(page_size, before.as_deref()));
        let page = client.query(&query).await.map_err(|error| request_failed(FAILED, &error))?.value;
        cursor.get_or_insert(page.cursor);
        past.extend(page.changes);
        retained_since = page.retained_since;
        before = page.older;
        if before.is_none() {
            break;
        }
    }

    past.truncate(limit);
    past.reverse();
    Ok(RecentChanges { changes: past, cursor: cursor.unwrap_or_default(), retained_since })
}

/// Returns whether an entry marks missing history. Such entries match every filter.
fn is_gap(change: &PastChangeBody) -> bool {
    change.kind == PastChangeKind::Gap
}

/// Returns an error if `-service` or `-node` names something that is neither in the catalog nor in the history. A name
/// that cannot be looked up is not reported.
async fn find_unknown_name(client: &Client, arguments: &HistoryArguments) -> Option<anyhow::Error> {
    let scope = &arguments.scope;
    let check = async |noun, name: &str, known: Vec<String>, selection| {
        if known.iter().any(|known| FoldedName::new(known) == FoldedName::new(name)) {
            return None;
        }
        let past = read_past(client, scope, &selection, PAGE).await.ok()?.changes;
        past.iter().all(is_gap).then(|| unknown::no_such(noun, name, known.iter().map(String::as_str)))
    };
    if let Some(name) = arguments.service.as_deref().filter(|name| !name.is_empty()) {
        let known = client.query(&scope.apply_to(catalog::services())).await.ok()?.value.into_keys().collect();
        let selection = HistorySelection { service: Some(name.to_owned()), ..HistorySelection::default() };
        if let Some(error) = check("service", name, known, selection).await {
            return Some(error);
        }
    }

    let name = arguments.node.as_deref().filter(|name| !name.is_empty())?;
    let nodes = client.query(&scope.apply_to(catalog::nodes())).await.ok()?.value;
    let selection = HistorySelection { node: Some(name.to_owned()), ..HistorySelection::default() };
    check("node", name, nodes.into_iter().map(|node| node.node).collect(), selection).await
}

/// Prints new changes as they happen. Retries if the agent is unreachable.
async fn follow(
    client: &Client,
    scope: &ScopeArguments,
    selection: HistorySelection,
    mut cursor: String,
    printer: &mut Option<ChangePrinter>,
) -> CommandResult {
    let selection = HistorySelection { since: None, ..selection };
    loop {
        match client.query(&scope.apply_to(selection.after(&cursor, WAIT))).await {
            Ok(response) => {
                let HistoryBody { cursor: next, changes, .. } = response.value;
                show(printer, &changes)?;
                cursor = next;
            }
            Err(error) => {
                if let Some(oldest) = oldest_known(&error) {
                    eprintln!("some changes were skipped: the responding server does not have them");
                    cursor = oldest;
                    continue;
                }
                if matches!(error, Error::Refused { .. }) {
                    return Err(request_failed(FAILED, &error));
                }
                eprintln!("{:#}; retrying", request_failed(FAILED, &error));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns the oldest available cursor if the error says that the requested one has expired.
fn oldest_known(error: &Error) -> Option<String> {
    let (410, message) = error.error_response()? else { return None };
    let gone: HistoryGoneBody = serde_json::from_str(message).ok()?;
    Some(gone.oldest)
}

fn show(printer: &mut Option<ChangePrinter>, changes: &[PastChangeBody]) -> anyhow::Result<()> {
    match printer {
        Some(printer) => print_colored(&printer.render(changes)),
        None => {
            let lines: Result<Vec<String>, _> = changes.iter().map(serde_json::to_string).collect();
            print(lines?.iter().map(|line| format!("{line}\n")).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Args as _;
    use tribune_core::ChangeKind;

    use super::HistoryArguments;

    #[test]
    fn help_lists_every_kind() {
        let command = HistoryArguments::augment_args(clap::Command::new("history"));
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some("kind")).unwrap();
        let help = flag.get_help().unwrap().to_string();
        for kind in ChangeKind::ALL {
            assert!(help.contains(kind.as_str()), "{help}");
        }
    }
}
