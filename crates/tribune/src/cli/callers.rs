//! `tribune callers`: lists the hosts that have looked up a service, and says what that list rests on.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use jiff::Timestamp;
use tribune_api::callers::CALLER_RETENTION;
use tribune_api::diagnosis::format_age;
use tribune_client::callers::{self, CallerBody, CallersBody};

use super::connection::{ConnectionArguments, block_on};
use super::flag::parse_duration_with_days;
use super::incomplete::end_incomplete;
use super::output::{CommandResult, OutputFormat, format_table, replace_controls, request_failed};

const HEADINGS: [&str; 6] = ["Host", "Address", "Datacenter", "Protocol", "Asked for", "Last lookup"];

/// Lists the hosts that have looked up a service. It covers all datacenters and 35 days, even if the service no longer
/// exists. Exits with 0 if the list is complete for the time that it states, with 2 if callers may be missing, and with
/// 1 on an error. Needs service:read on the service, and node:read on all nodes.
#[derive(Debug, clap::Args)]
pub(super) struct CallersArguments {
    /// Name of the service.
    service: String,
    /// Covers only this period, such as 12h or 30d. The list is incomplete unless all of it has been counted.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    since: Option<Duration>,
    /// Lists only the lookups that this datacenter has counted. Defaults to all.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &CallersArguments) -> CommandResult {
    let service = arguments.service.as_str();
    ensure!(!service.is_empty(), "Error: the name of the service is empty");
    let only = arguments.datacenter.as_deref().filter(|name| !matches!(*name, "" | "_all"));
    let client = arguments.connection.build_client()?;
    let body = block_on(async {
        match client.query(&callers::list(service, only, arguments.since)).await {
            Ok(response) => Ok(response.value),
            Err(error) if matches!(error.error_response(), Some((404, _))) => {
                bail!("Error listing callers: a server runs Tribune 0.1 or Consul, which do not record them")
            }
            Err(error) => Err(request_failed("Error listing callers", &error)),
        }
    })?;
    arguments.format.write(&body, |body| describe(body, arguments.since.is_some(), Timestamp::now()))?;
    if body.complete { Ok(ExitCode::SUCCESS) } else { end_incomplete(describe_gaps(&body)) }
}

fn parse_period(text: &str) -> Result<Duration, String> {
    let period = parse_duration_with_days(text).ok().and_then(|period| period.to_positive_duration());
    let period = period.filter(|period| (Duration::from_secs(1)..=CALLER_RETENTION).contains(period));
    period.ok_or_else(|| "expected a duration from 1s to 35d, which is how long callers are kept".to_owned())
}

fn describe(body: &CallersBody, has_period: bool, now: Timestamp) -> String {
    let service = replace_controls(&body.service);
    let mut text = if !body.callers.is_empty() {
        format_table(&HEADINGS, body.callers.iter().map(|caller| cells(caller, now)))
    } else if !body.complete {
        format!("No caller of {service} was found, but some may be missing.\n")
    } else if has_period {
        format!("Nobody has looked up {service} in that period.\n")
    } else {
        format!("Nobody has looked up {service} in the last {}.\n", age(&body.counted_since, now))
    };
    // A misspelled name has no callers either.
    if body.callers.is_empty() && !body.datacenters.iter().any(|datacenter| datacenter.has_service) {
        text.push_str(
            "No service of that name was found. Unless it is retired, check the name with `tribune health`.\n",
        );
    }

    let coverage = body.datacenters.iter().map(|datacenter| {
        let since = match datacenter.counted_since.as_str() {
            "" if datacenter.gaps.is_empty() => {
                let state = "restricted: its reads of exported services are listed";
                return vec![datacenter.name.clone(), "not asked".to_owned(), state.to_owned()];
            }
            "" => "unknown".to_owned(),
            time => format!("{time} ({} ago)", age(time, now)),
        };
        let state = if datacenter.gaps.is_empty() { "complete" } else { "incomplete" };
        vec![datacenter.name.clone(), since, state.to_owned()]
    });
    let _ = write!(text, "\n{}", format_table(&["Datacenter", "Counted since", "Record"], coverage));
    let _ = writeln!(text, "\nLookups of the last {} seconds may not be listed yet.", body.delay_seconds);
    text
}

fn cells(caller: &CallerBody, now: Timestamp) -> Vec<String> {
    let last = match caller.open {
        0 => format!("{} ago", age(&caller.last_lookup, now)),
        1 => "now (1 watch)".to_owned(),
        open => format!("now ({open} watches)"),
    };
    let host = if caller.node.is_empty() && caller.address.is_empty() { "(some host)" } else { &caller.node };
    let place = [host.to_owned(), caller.address.clone(), caller.datacenter.clone()];
    place.into_iter().chain([caller.describe_protocol(), caller.describe_target(), last]).collect()
}

fn describe_gaps(body: &CallersBody) -> String {
    let mut text = "Callers may be missing:\n".to_owned();
    for datacenter in &body.datacenters {
        for gap in &datacenter.gaps {
            let _ = writeln!(text, "  {}", replace_controls(&format!("{} {gap}", datacenter.name)));
        }
    }
    let gaps = || body.datacenters.iter().flat_map(|datacenter| &datacenter.gaps);
    if gaps().any(|gap| gap.until.is_empty() && gap.nodes.is_empty()) {
        text.push_str("Run this again once every datacenter answers, or list a single one with -datacenter.\n");
    }
    if gaps().any(|gap| gap.until.is_empty() && !gap.nodes.is_empty()) {
        text.push_str("Repair or upgrade those nodes. `tribune force-leave` removes one that is gone for good.\n");
    }
    if gaps().any(|gap| !gap.until.is_empty()) {
        text.push_str("With -since, a shorter period leaves out a gap that has ended.\n");
    }
    text
}

fn age(time: &str, now: Timestamp) -> String {
    time.parse().map_or_else(|_| "unknown time".to_owned(), |time| format_age(time, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_list_does_not_claim_that_there_are_no_callers() {
        let body = CallersBody::combine("web", vec![CallersBody::unanswered("ams", "refused: \x1b[2J")], None);
        let text = describe(&body, false, Timestamp::UNIX_EPOCH);
        assert!(text.starts_with("No caller of web was found, but some may be missing.") && !text.contains("Nobody"));
        assert!(describe_gaps(&body).contains("  ams refused:  [2J\n"));
        assert!(describe_gaps(&body).contains("-datacenter") && !describe_gaps(&body).contains("force-leave"));
    }

    #[test]
    fn a_period_must_be_within_the_retention() {
        assert_eq!(parse_period("35d"), Ok(CALLER_RETENTION));
        assert!(["36d", "0s", "-1h", "week", ""].into_iter().all(|text| parse_period(text).is_err()));
    }
}
