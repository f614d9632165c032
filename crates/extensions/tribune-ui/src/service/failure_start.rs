//! The moment from which a service's page looks back for a cause.
//!
//! For a service that is down, that is the start of the outage: an instance that failed earlier did not take it down.

use jiff::Timestamp;
use tribune_api::health::{HealthCheck, HealthEntry};
use tribune_api::history::ChangeAction;
use tribune_api::summary::ServiceSummary;

use crate::api::ApiTarget;
use crate::components::Condition;
use crate::health::{FailingSince, HealthEntryExt, count_instances};
use crate::history::ChangeEntry;
use crate::page_request::PageRequest;

/// When a service began to fail, and how to find that in the history.
pub(super) enum FailureStart<'a> {
    /// The write at this index took the last usable instance.
    Write(Timestamp, u64),
    /// This check entered its status.
    Check(Timestamp, &'a HealthCheck),
    /// This check was the last to fail, and the server does not know when the outage began.
    LastFailure(Timestamp, &'a HealthCheck),
    /// No instance is left, and the server does not know when the last one stopped being usable.
    LastRemoval,
}

impl<'a> FailureStart<'a> {
    /// Returns `None` if the service is not failing, or if nothing is known about the start.
    pub(super) async fn find(
        request: &PageRequest,
        instances: &'a [HealthEntry],
        since: &FailingSince,
    ) -> Option<Self> {
        let is_down = count_instances(instances).condition() == Condition::Critical;
        if (is_down || instances.is_empty())
            && let Some(outage) = Self::of_outage(request).await
        {
            return Some(outage);
        }
        if instances.is_empty() {
            return Some(Self::LastRemoval);
        }

        // Maintenance of the last usable instance starts an outage too.
        let unhealthy = instances.iter().filter(|it| is_down || it.condition().is_failure());
        let checks = unhealthy.filter_map(|instance| instance.worst_check(since));
        let failures = checks.filter_map(|check| Some((since.of(check)?, check)));
        if is_down {
            let (time, check) = failures.max_by_key(|(time, _)| *time)?;
            return Some(Self::LastFailure(time, check));
        }
        let (time, check) = failures.min_by_key(|(time, _)| *time)?;
        Some(Self::Check(time, check))
    }

    async fn of_outage(request: &PageRequest) -> Option<Self> {
        let path = ApiTarget::new("/v1/tribune/services").parameter("service", request.name());
        let summaries: Vec<ServiceSummary> = request.api.get_or_default(path).await;
        let summary = summaries.into_iter().find(|it| it.name.eq_ignore_ascii_case(request.name()))?;
        Some(Self::Write(summary.down_since?.parse().ok()?, summary.down_index?))
    }

    pub(super) fn is_estimate(&self) -> bool {
        matches!(self, Self::LastFailure(..) | Self::LastRemoval)
    }

    pub(super) fn time(&self) -> Option<Timestamp> {
        match self {
            Self::Write(time, _) | Self::Check(time, _) | Self::LastFailure(time, _) => Some(*time),
            Self::LastRemoval => None,
        }
    }

    /// Returns the time and the cursor of the failure. `changes` are those of the service and its nodes, newest first.
    pub(super) fn locate(&self, changes: &[ChangeEntry]) -> Option<(Timestamp, String)> {
        match self {
            // The position after all changes of a log entry is the start of the next one.
            Self::Write(time, index) => Some((*time, format!("{}.0", index.saturating_add(1)))),
            Self::Check(time, check) | Self::LastFailure(time, check) => {
                let is_failure =
                    |it: &&ChangeEntry| it.node == check.node && it.check_id == check.check_id && it.to == check.status;
                Some((*time, changes.iter().find(is_failure)?.cursor.clone()))
            }
            Self::LastRemoval => {
                // Removing a node removes its instances without a record of their own.
                let last = changes.iter().find(|it| !it.service_id.is_empty())?;
                let is_removal = |it: &&ChangeEntry| {
                    it.what == ChangeAction::Removed && it.check_id.is_empty() && it.node == last.node
                };
                let removal = changes.iter().rfind(|it| it.index >= last.index && is_removal(it))?;
                Some((removal.time?, removal.cursor.clone()))
            }
        }
    }
}
