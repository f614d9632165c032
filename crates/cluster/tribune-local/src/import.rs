//! Takes over the registrations of another agent on this host, without an instance going missing from the catalog.
//!
//! The caller suspends the sync, imports, waits for the first results and resumes the sync. The catalog therefore never
//! sees the initial status of a check that passes.
//!
//! Statuses are not copied from the catalog, which may be empty or hidden from the agent's token.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_core::acl::TokenSecret;
use tribune_core::{CheckId, CheckSpec, HealthStatus, ServiceInstance, Timestamp};

use crate::agent::LocalAgent;
use crate::error::Error;
use crate::store::{SavedCheckState, SavedRegistrations};

/// How long the sync waits for the first results of imported checks: the default timeout of a probe, and a margin.
pub const FIRST_RESULT_WAIT: Duration = Duration::from_secs(11);

/// Interval between looks at whether all checks have a result.
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Everything that was registered through the other agent's API.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ImportedRegistrations {
    /// The services, each with the token that registered it.
    pub services: Vec<(ServiceInstance, Option<TokenSecret>)>,
    /// The checks, each with the token that registered it.
    pub checks: Vec<(CheckSpec, Option<TokenSecret>)>,
    /// The last results of TTL checks, including those of configuration files.
    pub ttl_results: Vec<ImportedTtlResult>,
}

/// The last result of a TTL check.
#[derive(Debug, Clone, PartialEq)]
pub struct ImportedTtlResult {
    /// The check.
    pub id: CheckId,
    /// The reported status.
    pub status: HealthStatus,
    /// The reported output.
    pub output: String,
    /// The wall-clock time at which the check becomes critical.
    pub expires: Timestamp,
}

impl ImportedRegistrations {
    /// Reads what a stopped agent has saved in `directory`, for another agent to take over. Blocks the thread.
    pub fn read_store(directory: &Path) -> Result<Self, Error> {
        let SavedRegistrations { services, mut checks, states } = SavedRegistrations::read(directory)?;
        for (spec, token) in checks.iter_mut().filter(|(spec, _)| spec.is_adopted) {
            let owner = services.iter().find(|(instance, _)| Some(&instance.id) == spec.service_id.as_ref());
            *token = owner.and_then(|(_, of_service)| of_service.clone());
        }

        let specs: BTreeMap<_, _> = checks.iter().map(|(spec, _)| (spec.id.folded(), spec)).collect();
        let mut ttl_results = Vec::new();
        for (key, SavedCheckState { status, output, expires, .. }) in states {
            let id = match specs.get(&key) {
                Some(spec) => spec.definition.ttl.map(|_| spec.id.clone()),
                // The definition is in a configuration file.
                None => CheckId::new(key.as_str()).ok(),
            };
            ttl_results.extend(id.map(|id| ImportedTtlResult { id, status, output, expires }));
        }
        Ok(Self { services, checks, ttl_results })
    }
}

impl LocalAgent {
    /// Replaces all registrations of the API, and probes each check that has no result yet. Definitions in
    /// configuration files take precedence. Returns once the registrations are on disk.
    pub async fn import_registrations(&self, imported: ImportedRegistrations) -> Result<(), Error> {
        let permit = self.state.store.reserve().await?;
        self.state.update_registry(|registry, now| permit.submit(registry.import(imported, now))).wait().await
    }

    /// Waits until every probed check has a result, for at most `limit`.
    pub async fn wait_for_first_results(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline && self.state.update_registry(|registry, _| registry.awaits_first_result()) {
            sleep(RESULT_POLL_INTERVAL).await;
        }
    }

    /// Suspends the sync with the catalog, or resumes it with a full sync.
    pub fn set_sync_suspended(&self, is_suspended: bool) {
        self.state.full_sync_wanted.store(true, Ordering::Release);
        self.state.is_suspended.store(is_suspended, Ordering::Release);
        self.state.sync_wanted.notify_one();
    }
}
