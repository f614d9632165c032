//! What `tribune health` can still show if the servers cannot tell: the failing checks of the agent itself.

use std::time::Duration;

use anyhow::anyhow;
use tribune_client::agent;
use tribune_client::health::HealthCheck;

use super::instances::{cause_of, effect_of};
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::output::format_table;

/// The agent may be the reason for the error, which must not wait for it a second time.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Appends the agent's failing checks to an error, if there are any.
pub(super) fn append_to(
    error: anyhow::Error,
    service: Option<&str>,
    connection: &ConnectionArguments,
) -> anyhow::Error {
    let checks = block_on(async {
        let client = connection.build_client()?;
        let response = tokio::time::timeout(CHECKS_TIMEOUT, client.query(&agent::checks())).await??;
        Ok(response.value)
    });
    let checks = checks.unwrap_or_default();
    let failing = checks.values().filter(|check| check.status != "passing" && affects(check, service));
    let rows: Vec<_> = failing.map(cells).collect();
    if rows.is_empty() {
        return error;
    }
    let table = format_table(&["Check", "Instance", "Status", "Cause"], rows);
    anyhow!("{error:#}\n\nChecks that are not passing on this agent:\n{}", table.trim_end())
}

/// A check of the node affects all services.
fn affects(check: &HealthCheck, service: Option<&str>) -> bool {
    check.service_id.is_empty() || service.is_none_or(|name| check.service_name.eq_ignore_ascii_case(name))
}

fn cells(check: &HealthCheck) -> Vec<String> {
    vec![check.check_id.clone(), check.service_id.clone(), effect_of(check).to_owned(), cause_of(check)]
}
