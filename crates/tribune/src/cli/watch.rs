//! `tribune watch`: shows a view of the registry, or runs a program whenever it changes.

mod handler;

use std::process::ExitCode;

use anyhow::{anyhow, bail};
use futures::StreamExt;
use tribune_agent::watch::{RawQuery, WatchFormat, WatchSubject};
use tribune_api::clients::WATCH_PROGRAM;
use tribune_client::{Client, Config};
use tribune_core::parse_bool;

use self::handler::ChildCommand;
use super::connection::{ScopeArguments, block_on, is_login_refused};
use super::output::{CommandResult, indent_json, request_failed, succeed_with};
use crate::signals::HandledSignals;

/// Error prefix for a failed query.
const QUERY_FAILED: &str = "Error querying Consul agent";

/// Watches keys, services, nodes, checks or events. Runs a program with the data on its standard input, initially and
/// on every change. Without a program, prints the data once.
#[derive(Debug, clap::Args)]
pub(super) struct WatchArguments {
    #[command(flatten)]
    subject: SubjectArguments,
    /// Runs the program with the shell in SHELL; -shell=false runs it directly.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true",
          action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new(),
          value_name = "BOOL")]
    shell: bool,
    /// Program and arguments to run on every change.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CHILD")]
    child: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// The subject of the watch.
#[derive(Debug, Default, clap::Args)]
struct SubjectArguments {
    /// Watch type: key, keyprefix, services, nodes, service, agent_service, checks or event.
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Service name. Required for type service, optional for type checks.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// ID of a local service, for type agent_service.
    #[arg(long, value_name = "ID")]
    service_id: Option<String>,
    /// Only instances with this tag, for type service. Can be repeated.
    #[arg(long)]
    tag: Vec<String>,
    /// Only instances whose checks pass, for type service: true or false.
    #[arg(long, value_name = "BOOL")]
    passingonly: Option<String>,
    /// Only checks in this state, for type checks: any, passing, warning or critical.
    #[arg(long)]
    state: Option<String>,
    /// Only events with this name, for type event.
    #[arg(long)]
    name: Option<String>,
    /// The key, for type key.
    #[arg(long)]
    key: Option<String>,
    /// The key prefix, for type keyprefix.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only results that match this filter expression, for the types services, nodes, service and checks.
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
}

pub(super) fn run(arguments: &WatchArguments) -> CommandResult {
    let subject = arguments.subject.to_subject()?;
    let query = subject.build_query()?;
    let mut format = subject.output_format();
    let Some(handler) = ChildCommand::new(&arguments.child, arguments.shell) else {
        let response = arguments.scope.query(QUERY_FAILED, query)?;
        return succeed_with(indent_json(&format.format_response(response.get())?));
    };
    // Unlike the other commands, a watch with a handler uses the service.
    let config = arguments.scope.connection.build_config()?;
    let client = Client::new(Config { user_agent: Some(WATCH_PROGRAM.to_owned()), ..config })?;
    block_on(run_on_changes(&client, arguments.scope.apply_to(query), format, &handler))
}

impl SubjectArguments {
    fn to_subject(&self) -> anyhow::Result<WatchSubject> {
        let text = |flag: &Option<String>| flag.clone().unwrap_or_default();
        let passing_only = Some(text(&self.passingonly)).filter(|text| !text.is_empty()).unwrap_or("false".to_owned());
        let Some(passing_only) = parse_bool(&passing_only) else {
            bail!("Failed to parse passingonly flag: {passing_only:?} is neither true nor false");
        };
        Ok(WatchSubject {
            kind: text(&self.kind),
            service: text(&self.service),
            service_id: text(&self.service_id),
            tags: self.tag.clone(),
            passing_only,
            state: text(&self.state),
            name: text(&self.name),
            key: text(&self.key),
            prefix: text(&self.prefix),
            filter: text(&self.filter),
        })
    }
}

/// Runs the program on every change, until a signal. Fails if the first query fails, and retries later failures.
async fn run_on_changes(
    client: &Client,
    query: RawQuery,
    mut format: WatchFormat,
    handler: &ChildCommand,
) -> CommandResult {
    let mut stop = HandledSignals::for_termination()?;
    let mut changes = client.watch(query);
    let mut is_first = true;
    loop {
        let change = tokio::select! {
            change = changes.next() => change.ok_or_else(|| anyhow!("the watch stopped unexpectedly; restart it"))?,
            _ = stop.next() => return Ok(ExitCode::SUCCESS),
        };
        match change {
            Ok(response) => {
                let json = format.format_response(response.value.get())?;
                if handler.run(response.index, &json, stop.next()).await?.is_break() {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            Err(error) if is_first || is_login_refused(&error) => return Err(request_failed(QUERY_FAILED, &error)),
            Err(error) => eprintln!("{:#}; retrying", request_failed(QUERY_FAILED, &error)),
        }
        is_first = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passingonly_is_parsed_as_a_boolean() {
        let passing_only = |text: &str| {
            let arguments = SubjectArguments { passingonly: Some(text.into()), ..SubjectArguments::default() };
            arguments.to_subject().map(|subject| subject.passing_only)
        };
        assert!(passing_only("true").unwrap() && !passing_only("").unwrap());
        let refused = passing_only("x").unwrap_err().to_string();
        assert!(refused.starts_with("Failed to parse passingonly flag"), "{refused}");
    }
}
