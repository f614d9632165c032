//! The point at which each service lost its last usable instance.
//!
//! The current checks do not tell: that instance may have been deregistered since, and a replacement may have been
//! critical from its start. The outages are kept only in memory, so a server does not know the start of one that began
//! before it started, or during a gap.

use std::time::Duration;

use imbl::OrdMap;
use tribune_core::{Authority, Change, FoldedName, HealthStatus, Index, State, Timestamp, Topic};

use crate::batch_queue::AppliedChanges;

/// A service that returns without a usable instance continues its outage, unless it was gone for longer than this. A
/// job that registers once a day has not been down for a day.
const ABSENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum number of services without instances whose outage is remembered. The older half is then forgotten.
const EMPTIED_MAX: usize = 10_000;

/// The start of a service's outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutageStart {
    /// The index of the log entry that left the service without a usable instance.
    pub index: Index,
    /// When this server applied that entry.
    pub time: Timestamp,
}

/// The services without a usable instance. Cloning is O(1).
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceOutages {
    /// The index of the state that the maps describe, or `None` before the first one.
    followed: Option<Index>,
    /// The services whose instances are all critical, with the start of the outage if it is known.
    down: OrdMap<FoldedName, Option<OutageStart>>,
    /// The services whose last instance was deregistered, with the start of the outage and the time of that.
    emptied: OrdMap<FoldedName, (Option<OutageStart>, Timestamp)>,
}

/// Whether a service can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServiceAvailability {
    Usable,
    Down,
    Absent,
}

impl ServiceOutages {
    /// Returns whether [`Self::follow`] needs to see a batch. Most have only keys, sessions or outputs of checks.
    pub(crate) fn is_affected_by(&self, batch: &AppliedChanges) -> bool {
        let mut changes = batch.entries.iter().flat_map(|entry| &entry.changes);
        self.followed.is_none()
            || changes.any(|it| matches!(it, Change::Check { .. } | Change::Instance { .. } | Change::Node { .. }))
    }

    /// Advances to `state`, which results from a batch that was applied at `time`.
    pub(crate) fn follow(&mut self, state: &State, time: Timestamp) {
        match self.followed.and_then(|followed| state.services_changed_after(followed)) {
            Some(services) => {
                for service in services {
                    self.follow_service(state, service, time);
                }
            }
            None => self.reconcile(state),
        }
        self.followed = Some(state.index());

        if self.emptied.len() > EMPTIED_MAX {
            let mut times: Vec<_> = self.emptied.values().map(|(_, emptied)| *emptied).collect();
            let median = *times.select_nth_unstable(EMPTIED_MAX / 2).1;
            self.emptied = self.emptied.clone().into_iter().filter(|(_, (_, emptied))| *emptied > median).collect();
        }
    }

    /// Returns the start of a service's outage in `state`, or `None` if it has none or the start is unknown.
    pub(crate) fn start(&self, state: &State, service: &FoldedName, now: Timestamp) -> Option<OutageStart> {
        if ServiceAvailability::of(state, service) == ServiceAvailability::Usable {
            return None;
        }
        if let Some(start) = self.down.get(service).or(self.emptied.get(service).map(|(start, _)| start)) {
            return *start;
        }
        // A state is published just before it is followed. A provisional one never is.
        let index = state.index_of(&Topic::Service(service.clone()));
        if index > self.followed? && !state.is_provisional() { Some(OutageStart { index, time: now }) } else { None }
    }

    fn follow_service(&mut self, state: &State, service: FoldedName, time: Timestamp) {
        let down = self.down.remove(&service);
        let emptied = self.emptied.remove(&service);
        let start = match (down, emptied) {
            (Some(start), _) => start,
            (None, Some((start, emptied))) if time.duration_since(emptied) <= ABSENCE_MAX => start,
            _ => Some(OutageStart { index: state.index_of(&Topic::Service(service.clone())), time }),
        };
        match ServiceAvailability::of(state, &service) {
            ServiceAvailability::Usable => {}
            ServiceAvailability::Down => drop(self.down.insert(service, start)),
            ServiceAvailability::Absent => drop(self.emptied.insert(service, (start, time))),
        }
    }

    /// Visits all services, because it is not known which have changed, or when.
    fn reconcile(&mut self, state: &State) {
        let known = std::mem::take(&mut self.down);
        for service in state.view(&Authority::Unrestricted).services() {
            let service = service.name().folded();
            self.emptied.remove(&service);
            if ServiceAvailability::of(state, &service) == ServiceAvailability::Down {
                let start = known.get(&service).copied().flatten();
                self.down.insert(service, start);
            }
        }
    }
}

impl ServiceAvailability {
    fn of(state: &State, service: &FoldedName) -> Self {
        let mut availability = Self::Absent;
        for instance in state.view(&Authority::Unrestricted).instances(service.as_str()) {
            if instance.status() != HealthStatus::Critical {
                return Self::Usable;
            }
            availability = Self::Down;
        }
        availability
    }
}
