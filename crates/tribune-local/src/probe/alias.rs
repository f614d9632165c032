//! Alias checks: the worst status among the checks of another service or node.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_core::check::{OUTPUT_BYTES_DEFAULT, truncate_output};
use tribune_core::state::View;
use tribune_core::{AuthorizeError, Catalog, FoldedName, HealthStatus, ReadConsistency, Topic};

use super::ProbeResult;
use crate::snapshot::RegisteredCheck;
use crate::sync_authorizer::SyncAuthorizer;

/// How long another node is watched before the result is reported again, changed or not.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait when the catalog cannot be read.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The status and output of an alias: those of the first check with the worst status. Each check is given by its name,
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

/// Waits until the state on the other node differs from that of the alias, and returns it. The alias shows only what
/// the token of its registration may read once the wait is over.
pub(super) async fn watch_alias(
    catalog: &dyn Catalog,
    authorizer: &dyn SyncAuthorizer,
    alias: &RegisteredCheck,
) -> Result<ProbeResult, AuthorizeError> {
    let token = alias.registrar.sync_token();
    let mut authority = authorizer.writer(&token).await?;
    let definition = &alias.spec.definition;
    let topic = Topic::Node(FoldedName::new(&definition.alias_node));
    let until = Instant::now() + WATCH_TIMEOUT;
    let mut known = None;
    loop {
        let wait = until.saturating_duration_since(Instant::now());
        let answer = match known {
            None => catalog.read(&topic, ReadConsistency::Default, &authority).await,
            Some(index) => catalog.wait_for_change(&topic, index, wait, &authority).await,
        };
        authority = authorizer.writer(&token).await?;
        let is_over = Instant::now() >= until;
        match answer {
            Ok(state) => {
                let result = aliased_state(state.view(&authority), &definition.alias_node, &definition.alias_service);
                let same = result.status == alias.status && result.output == *alias.output;
                if !same || is_over {
                    return Ok(result);
                }
                known = Some(state.index_of(&topic));
            }
            Err(error) if is_over => {
                return Ok(ProbeResult::critical(format!("the catalog cannot be read: {}", error.reason())));
            }
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// The result while the token of the registration is of no use. It may be one again, so it is looked at from time to
/// time.
pub(super) async fn wait_for_token(error: &AuthorizeError) -> ProbeResult {
    sleep(RETRY_PAUSE).await;
    ProbeResult::critical(format!("the token of this check cannot be used: {error}"))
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
