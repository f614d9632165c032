//! Notices the services whose last instance has disappeared although nobody has deregistered it.
//!
//! The diagnosis cannot see them, because such a service no longer exists, or has only instances in maintenance. Each
//! server compares its state with that of the previous round, and looks up in its history how the instances were
//! removed. It keeps the result in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::debug;
use tribune_api::diagnosis::{Problem, ProblemKind, ProblemSeverity};
use tribune_core::check::is_maintenance_check;
use tribune_core::ephemeral::is_ephemeral;
use tribune_core::state::{InstanceView, LIVENESS_CHECK};
use tribune_core::{Authority, Change, ChangeKind, FoldedName, RecordChange, State};
use tribune_history::{History, HistoryCursor, HistoryFilter, PastChange, PastEvent};
use tribune_local::EXPIRY_MARK_PREFIX;
use tribune_raft::Replica;

use super::causes::{AlertCause, is_in_maintenance, is_in_operation, service_owner};

/// How long a lost service is a problem. After that it counts as removed.
const LOSS_DURATION: Duration = Duration::from_secs(24 * 3600);
/// How long a loss is remembered after that, so that the end of its alert can be posted.
const END_ALLOWANCE: Duration = Duration::from_secs(3600);
/// Maximum number of remembered services, which is that of the open alerts. Those that were deregistered go first.
const LOSSES_MAX: usize = 8192;
/// How long a round waits for the history, which is normally milliseconds behind the state.
const HISTORY_WAIT: Duration = Duration::from_secs(1);
/// The size and the maximum number of the pages of history that one round reads.
const PAGE_CHANGES: usize = 1000;
const PAGES_MAX: usize = 100;

/// The services that this server has seen disappear.
pub(super) struct LostServices {
    started: Instant,
    /// The state of the previous round, and a position in the history that is not after it.
    previous: Option<(Arc<State>, HistoryCursor)>,
    losses: BTreeMap<FoldedName, ServiceLoss>,
}

struct ServiceLoss {
    at: Instant,
    name: String,
    owner: Option<String>,
    /// The node of an instance that was not deregistered on request, if there was one.
    unasked_on: Option<String>,
}

/// What the history says about the removals of one round.
#[derive(Default)]
struct RecordedRemovals {
    /// The nodes that a client has removed from the catalog, or put into maintenance.
    requested_nodes: BTreeSet<FoldedName>,
    /// The same for instances, by node and ID.
    requested_instances: BTreeSet<(FoldedName, FoldedName)>,
    /// The instances that their agents have removed for being critical for too long.
    expired_instances: BTreeSet<(FoldedName, FoldedName)>,
    /// The instances that were removed on their own, rather than with their node.
    removed_instances: BTreeSet<(FoldedName, FoldedName)>,
}

impl LostServices {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, previous: None, losses: BTreeMap::new() }
    }

    /// Takes note of the services that have disappeared or returned since the last call.
    pub(super) async fn follow(&mut self, replica: &Replica) {
        let history = replica.history().clone();
        let cursor = history.end();
        let state = replica.state();
        let Some((previous, since)) = self.previous.replace((state.clone(), cursor)) else { return };
        let mut removals = RecordedRemovals::default();
        if !find_missing(&previous, &state).is_empty() {
            history.wait_recorded(state.index(), Instant::now() + HISTORY_WAIT).await;
            let recorded = spawn_blocking(move || RecordedRemovals::read(&history, since)).await.ok().flatten();
            // A follower that has received a snapshot has a gap. The leader has seen those removals.
            if recorded.is_none() && !replica.cluster().is_leader {
                return;
            }
            removals = recorded.unwrap_or_default();
        }
        self.compare(&previous, &state, &removals, Instant::now());
    }

    /// Returns a cause for each service that was lost unasked.
    pub(super) fn causes(&self, now: Instant) -> Vec<AlertCause> {
        let mut causes = Vec::new();
        for ServiceLoss { name, owner, unasked_on, .. } in self.losses.values().filter(|it| now - it.at < LOSS_DURATION)
        {
            let Some(node) = unasked_on else { continue };
            let what = format!("Service {name} has lost its last instance, which was on {node}.");
            let next = "To see why, run: tribune history";
            let problem = Problem::critical(ProblemKind::ServicesDown, name, &what, next);
            let problem = Problem { severity: ProblemSeverity::Warning, ..problem };
            causes.push(AlertCause {
                is_service: true,
                may_be_deployment: true,
                owner: owner.clone(),
                ..problem.into()
            });
        }
        causes
    }

    /// Returns whether [`Self::causes`] would list an absent service if it were a problem. It may have been lost before
    /// this server started.
    pub(super) fn explains(&self, service: &str, now: Instant) -> bool {
        self.losses.contains_key(&FoldedName::new(service)) || now - self.started >= LOSS_DURATION
    }

    fn compare(&mut self, previous: &State, state: &State, removals: &RecordedRemovals, now: Instant) {
        let before = previous.view(&Authority::Unrestricted);
        for name in find_missing(previous, state) {
            let unasked = before.instances(&name).find(|instance| removals.is_unasked(instance, state));
            let unasked_on = unasked.map(|instance| instance.node.value.name.to_string());
            debug!(service = ?name, ?unasked_on, "a service has lost its last instance");
            let owner = service_owner(before, &name);
            self.losses.insert(FoldedName::new(&name), ServiceLoss { at: now, name, owner, unasked_on });
        }

        let view = state.view(&Authority::Unrestricted);
        self.losses
            .retain(|_, loss| !is_in_operation(view, &loss.name) && now - loss.at < LOSS_DURATION + END_ALLOWANCE);
        if self.losses.len() > LOSSES_MAX {
            let mut losses: Vec<_> = std::mem::take(&mut self.losses).into_iter().collect();
            losses.sort_by_key(|(_, loss)| (loss.unasked_on.is_some(), loss.at));
            self.losses = losses.into_iter().rev().take(LOSSES_MAX).collect();
        }
    }
}

impl RecordedRemovals {
    /// Reads the changes after a position, or returns `None` if some are missing. May read files.
    fn read(history: &History, mut after: HistoryCursor) -> Option<Self> {
        let kinds = vec![ChangeKind::Node, ChangeKind::Instance, ChangeKind::Check];
        let filter = HistoryFilter { kinds, ..HistoryFilter::everything(Authority::Unrestricted) };
        let mut removals = Self::default();
        for _ in 0..PAGES_MAX {
            let page = match history.read_after(Some(after), &filter, PAGE_CHANGES) {
                Ok(page) => page,
                Err(error) => {
                    debug!(%error, "failed to read how instances were removed");
                    return None;
                }
            };
            page.changes.iter().for_each(|change| removals.add(change));
            after = page.cursor;
            if page.is_latest {
                break;
            }
        }
        Some(removals)
    }

    fn add(&mut self, PastChange { event, author, .. }: &PastChange) {
        let PastEvent::Change(change) = event else { return };
        match change {
            Change::Node { node, what: RecordChange::Removed, .. } if author.is_some() => {
                self.requested_nodes.insert(node.folded());
            }
            Change::Instance { node, instance, what: RecordChange::Removed, .. } => {
                self.removed_instances.insert((node.folded(), instance.folded()));
                if author.is_some() {
                    self.requested_instances.insert((node.folded(), instance.folded()));
                }
            }
            // The previous state does not have maintenance that began just before the removal.
            Change::Check { node, check, owner, to: Some(_), .. } if is_maintenance_check(check.as_str()) => {
                match owner {
                    Some((instance, _)) => self.requested_instances.insert((node.folded(), instance.folded())),
                    None => self.requested_nodes.insert(node.folded()),
                };
            }
            Change::Check { node, check, owner: Some((instance, _)), .. }
                if check.as_str().starts_with(EXPIRY_MARK_PREFIX) =>
            {
                self.expired_instances.insert((node.folded(), instance.folded()));
            }
            _ => {}
        }
    }

    /// Returns whether an instance has disappeared from `state` without being deregistered on request.
    fn is_unasked(&self, instance: &InstanceView<'_>, state: &State) -> bool {
        let node = &instance.node.value;
        let service = &instance.service.value;
        let id = (node.name.folded(), service.id.folded());
        let mut remaining = state.view(&Authority::Unrestricted).instances(service.name.as_str());
        let remains = remaining.any(|it| (it.node.value.name.folded(), it.service.value.id.folded()) == id);
        if remains || is_in_maintenance(instance) {
            return false;
        }
        if self.requested_nodes.contains(&id.0) {
            return false;
        }
        // The Kubernetes sync removes the instance of a pod that has gone, for whatever reason.
        if service.meta.get("external-source").is_some_and(|source| source == "kubernetes") {
            return true;
        }
        if self.requested_instances.contains(&id) {
            return false;
        }
        // An ephemeral instance ends with its application.
        if self.expired_instances.contains(&id) || is_ephemeral(service) {
            return true;
        }
        match state.view(&Authority::Unrestricted).node(node.name.as_str()) {
            // Its host has left or its lease has expired, unless its agent had just deregistered it.
            None => !self.removed_instances.contains(&id),
            // The host was reinstalled.
            Some(current) if current.node().value.id != node.id => true,
            // An agent removes any other instance on request. Without an agent, the leader has done it.
            Some(current) => current.check(LIVENESS_CHECK).is_none() && self.removed_instances.contains(&id),
        }
    }
}

/// Returns the names of the services that are in operation only in `previous`.
fn find_missing(previous: &State, state: &State) -> Vec<String> {
    let [before, view] = [previous, state].map(|state| state.view(&Authority::Unrestricted));
    let mut missing = Vec::new();
    for service in before.services() {
        let name = service.name().as_str();
        if !is_in_operation(view, name) && is_in_operation(before, name) {
            missing.push(name.to_owned());
        }
    }
    missing
}
