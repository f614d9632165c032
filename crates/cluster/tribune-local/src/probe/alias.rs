//! Alias checks: the worst status among the checks of another service or node.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_core::check::{OUTPUT_BYTES_DEFAULT, truncate_output};
use tribune_core::state::View;
use tribune_core::{Authority, AuthorizeError, Catalog, FoldedName, HealthStatus, ReadConsistency, Topic};

use super::ProbeResult;
use super::shortage::lacks_descriptors;
use crate::snapshot::RegisteredCheck;
use crate::sync_authorizer::{SyncAuthorizer, SyncToken};

/// Maximum time to watch another node before reporting the result, even if unchanged.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the alias keeps its status while no server responds, as during a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Delay before retrying a failed catalog read.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns the alias status and output, taken from the first check with the worst status. Each item is a check's name,
/// status and output.
pub(crate) fn worst_state<'a>(
    checks: impl Iterator<Item = (&'a str, HealthStatus, &'a str)>,
) -> (HealthStatus, String) {
    let mut found: Option<(&str, HealthStatus, &str)> = None;
    for check in checks {
        if found.is_none_or(|(_, worst, _)| check.1 > worst) {
            found = Some(check);
        }
    }
    match found {
        None => (HealthStatus::Passing, "No checks found.".into()),
        Some((_, HealthStatus::Passing, _)) => (HealthStatus::Passing, "All checks passing.".into()),
        Some((name, status, output)) => {
            let text = format!("Aliased check {name:?} failing: {output}");
            (status, truncate_output(&text, OUTPUT_BYTES_DEFAULT).into_owned())
        }
    }
}

/// Waits until the other node's state differs from the alias's, and returns it. The result includes only data that the
/// registration's token may read when the wait ends.
pub(super) async fn watch_alias(
    catalog: &dyn Catalog,
    authorizer: &dyn SyncAuthorizer,
    alias: &RegisteredCheck,
) -> Result<ProbeResult, AuthorizeError> {
    let token = alias.registrar.sync_token();
    let mut authority = resolve_token(authorizer, &token).await?;
    let definition = &alias.spec.definition;
    let topic = Topic::Node(FoldedName::new(&definition.alias_node));
    let until = Instant::now() + WATCH_TIMEOUT;
    let mut known = None;
    let mut failing_since = None;
    loop {
        let wait = until.saturating_duration_since(Instant::now());
        let response = match known {
            None => catalog.read(&topic, ReadConsistency::Default, &authority).await,
            Some(index) => catalog.wait_for_change(&topic, index, wait, &authority).await,
        };
        authority = resolve_token(authorizer, &token).await?;

        let is_over = Instant::now() >= until;
        match response {
            Ok(state) => {
                let result = aliased_state(state.view(&authority), &definition.alias_node, &definition.alias_service);
                let same = result.status == alias.status && result.output == *alias.output;
                if !same || is_over {
                    return Ok(result);
                }
                failing_since = None;
                known = Some(state.index_of(&topic));
            }
            Err(error) if failing_since.is_some_and(is_outage_final) => {
                return Ok(ProbeResult::critical(format!("failed to read the catalog: {}", error.reason())));
            }
            Err(_) => {
                failing_since.get_or_insert_with(Instant::now);
                known = None;
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn resolve_token(authorizer: &dyn SyncAuthorizer, token: &SyncToken) -> Result<Authority, AuthorizeError> {
    let since = Instant::now();
    loop {
        match authorizer.writer(token).await {
            Err(AuthorizeError::Call(error)) if !error.is_denied() && !is_outage_final(since) => {
                sleep(RETRY_PAUSE).await
            }
            resolved => return resolved,
        }
    }
}

/// Returns whether the alias stops waiting for a server. It does not while the agent cannot even connect to one.
fn is_outage_final(since: Instant) -> bool {
    since.elapsed() >= OUTAGE_MAX && !lacks_descriptors()
}

/// Returns a critical result after a delay. The token may become valid again, so it is retried periodically.
pub(super) async fn wait_for_token(error: &AuthorizeError) -> ProbeResult {
    sleep(RETRY_PAUSE).await;
    ProbeResult::critical(format!("failed to resolve the check's token: {error}"))
}

fn aliased_state(view: View<'_>, node: &str, service: &str) -> ProbeResult {
    let Some(found) = view.node(node) else {
        return ProbeResult::critical(format!("Node {node} could not be found"));
    };
    if !service.is_empty() && found.instance(service).is_none() {
        return ProbeResult::critical(format!("Service {service} could not be found on node {node}"));
    }
    let wanted = FoldedName::new(service);
    let checks = found
        .checks()
        .map(|check| &check.check.value)
        .filter(|check| check.service_id.as_ref().is_none_or(|owner| owner.folded() == wanted));
    let (status, output) = worst_state(checks.map(|check| (&*check.name, check.status, &*check.output)));
    ProbeResult { status, output }
}
