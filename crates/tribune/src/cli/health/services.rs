//! `tribune health` without a service: one row per service, problems first.

use anyhow::bail;
use jiff::Timestamp;
use serde::Serialize;
use tribune_api::diagnosis::format_age;
use tribune_client::health::{self, ServiceSummary};

use super::{ServiceVerdict, check_current};
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{OutputFormat, format_table, note_missing_results};

const HEADINGS: [&str; 7] = ["Service", "Status", "Since", "Passing", "Warning", "Critical", "Maintenance"];

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceWithVerdict<'a> {
    #[serde(flatten)]
    summary: &'a ServiceSummary,
    status: &'static str,
}

/// Prints all services, and returns the state of the worst.
pub(super) fn show(format: &OutputFormat, scope: &ScopeArguments) -> anyhow::Result<ServiceVerdict> {
    let response = scope.query_response("Error listing services", health::summaries())?;
    let is_current = check_current(&response, scope)?;
    let mut summaries = response.value;
    summaries.sort_by_key(|summary| (ServiceVerdict::of(summary), summary.maintenance == 0));
    // Every datacenter has the service of its servers, so an empty list is no sign of health.
    let Some(worst) = summaries.first().map(ServiceVerdict::of).filter(|it| *it != ServiceVerdict::Unknown) else {
        bail!("No service instance is visible. With ACLs, use a token that has service:read and node:read.");
    };
    note_missing_results("services", summaries.len(), response.is_filtered);
    let evaluate = |summary| ServiceWithVerdict { summary, status: ServiceVerdict::of(summary).as_str() };
    let services = summaries.iter().map(evaluate).collect::<Vec<_>>();
    let now = Timestamp::now();
    format.write(&services, |services| format_table(&HEADINGS, services.iter().map(|service| cells(service, now))))?;
    Ok(if is_current { worst } else { ServiceVerdict::Degraded })
}

fn cells(&ServiceWithVerdict { summary, status }: &ServiceWithVerdict<'_>, now: Timestamp) -> Vec<String> {
    let since = if ServiceVerdict::of(summary) == ServiceVerdict::Healthy {
        String::new()
    } else if let Some(since) = summary.status_since().and_then(|since| since.parse().ok()) {
        format_age(since, now)
    } else {
        "unknown".to_owned()
    };
    let counts = [summary.passing, summary.warning, summary.critical, summary.maintenance].map(|it| it.to_string());
    [summary.name.clone(), status.to_owned(), since].into_iter().chain(counts).collect()
}
