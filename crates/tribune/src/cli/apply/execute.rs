//! Carries out the plans, phase by phase, and keeps the outcome of every change.
//!
//! A failure stops its own datacenter only. No failed write is repeated: the next run reads what has become of it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures::future::{join, join_all};
use futures::{StreamExt as _, stream};
use indicatif::ProgressBar;
use tracing::debug;
use tribune_client::Error;
use tribune_client::txn::{OPERATIONS_MAX, TxnOperation};

use super::ownership::{OwnershipClaim, UnfulfilledClaims};
use super::plan::{ApplyPhase, KEY_BATCH_BYTES, PlannedAction, PlannedChange, SitePlan};
use super::survey::{SurveyRequest, survey};
use crate::cli::directory::kind::{self, key};
use crate::cli::directory::object::{ObjectId, ObjectKind, WantedObjects};
use crate::cli::directory::site::{ApiSite, SITE_REQUESTS_MAX, describe_failure};
use crate::cli::transfer_progress::{start_waiting, waiting_line};
use crate::signals::HandledSignals;

/// Maximum number of requests with keys in flight to one datacenter. They are large, so more of them would wait for a
/// thin line or a busy leader until they time out.
const KEY_WRITES_MAX: usize = 4;

/// The changes of one request.
type ChangeBatch<'a> = Vec<(&'a ObjectId, &'a PlannedChange)>;

/// What has become of a change that was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChangeOutcome {
    Done,
    Failed(String),
    /// It may or may not have been applied.
    Unknown(String),
}

/// What has been done in one datacenter.
#[derive(Debug, Default)]
pub(super) struct SiteOutcome {
    /// A change that is missing here was not sent.
    pub(super) changes: BTreeMap<ObjectId, ChangeOutcome>,
    /// Whether the adoptions and the pending claims have been recorded.
    pub(super) has_begun: bool,
    /// The reason that the record could not be written.
    pub(super) record_failure: Option<String>,
}

/// What has been done, in the order of the plans.
pub(super) struct ApplyOutcome {
    pub(super) sites: Vec<SiteOutcome>,
    pub(super) is_interrupted: bool,
}

struct SiteExecution<'a> {
    site: &'a ApiSite,
    plan: &'a SitePlan,
    outcome: RefCell<SiteOutcome>,
    has_failed: Cell<bool>,
    shared: &'a ExecutionProgress,
}

struct ExecutionProgress {
    line: ProgressBar,
    total: usize,
    done: Cell<usize>,
    is_interrupted: Cell<bool>,
}

/// Executes the plans. After a signal it waits for the requests in flight, and after a second one it does not.
pub(super) async fn execute(plans: &[(&ApiSite, SitePlan)]) -> anyhow::Result<ApplyOutcome> {
    let mut signals = HandledSignals::for_termination()?;
    let shared = ExecutionProgress {
        line: waiting_line("Applying"),
        total: plans.iter().map(|(_, plan)| plan.changes.len()).sum(),
        done: Cell::new(0),
        is_interrupted: Cell::new(false),
    };
    start_waiting(&shared.line);
    let mut sites = Vec::new();
    for (site, plan) in plans {
        let outcome = RefCell::default();
        sites.push(SiteExecution { site, plan, outcome, has_failed: Cell::new(false), shared: &shared });
    }

    let mut work = pin!(run_phases(&sites));
    loop {
        tokio::select! {
            () = &mut work => break,
            _ = signals.next() => {
                if shared.is_interrupted.replace(true) {
                    break;
                }
                shared.line.suspend(|| eprintln!("Waiting for the requests in flight. Press Ctrl-C again to leave."));
            }
        }
    }
    let sites = sites.iter().map(|site| site.outcome.take()).collect();
    Ok(ApplyOutcome { sites, is_interrupted: shared.is_interrupted.get() })
}

async fn run_phases(sites: &[SiteExecution<'_>]) {
    join_all(sites.iter().map(SiteExecution::begin)).await;
    let changes = sites.iter().flat_map(|site| &site.plan.changes);
    let phases: BTreeSet<ApplyPhase> = changes.map(|(id, change)| change.phase(id)).collect();
    for phase in phases {
        join_all(sites.iter().map(|site| site.run_phase(phase))).await;
    }
    join_all(sites.iter().map(SiteExecution::finish)).await;
}

impl SiteExecution<'_> {
    /// Records the adoptions and what is about to be created.
    async fn begin(&self) {
        let begun = async {
            // These come first, because they may replace pending claims of a concurrent run.
            self.add_claims(self.plan.advance_claims()).await?;
            self.revise_record(self.plan.record_revisions()).await
        };
        match begun.await {
            Ok(()) => self.outcome.borrow_mut().has_begun = true,
            Err(error) => self.fail_record(&error),
        }
    }

    async fn run_phase(&self, phase: ApplyPhase) {
        let changes = self.plan.changes.iter().filter(|(id, change)| change.phase(id) == phase);
        let (keys, others): (Vec<_>, Vec<_>) =
            split_into_batches(changes).into_iter().partition(|batch| batch[0].0.kind == ObjectKind::Key);
        let keys = stream::iter(keys).for_each_concurrent(KEY_WRITES_MAX, |batch| self.run_batch(batch));
        let others = stream::iter(others).for_each_concurrent(SITE_REQUESTS_MAX, |batch| self.run_batch(batch));
        join(keys, others).await;
    }

    async fn run_batch(&self, batch: ChangeBatch<'_>) {
        if self.has_failed.get() || self.shared.is_interrupted.get() {
            return;
        }
        self.set_outcome(&batch, &ChangeOutcome::Unknown("the command was interrupted".to_owned()));
        let outcome = match self.send_batch(&batch).await {
            Ok(()) => ChangeOutcome::Done,
            Err(error @ (Error::OutcomeUnknown(_) | Error::Malformed { .. })) => {
                ChangeOutcome::Unknown(describe_failure(&error))
            }
            Err(error) => ChangeOutcome::Failed(describe_failure(&error)),
        };
        self.set_outcome(&batch, &outcome);
        if outcome != ChangeOutcome::Done {
            self.has_failed.set(true);
            return;
        }
        let ExecutionProgress { line, total, done, .. } = self.shared;
        done.set(done.get() + batch.len());
        line.set_message(format!("Applied {} of {total} changes", done.get()));
    }

    fn set_outcome(&self, batch: &ChangeBatch<'_>, outcome: &ChangeOutcome) {
        self.outcome.borrow_mut().changes.extend(batch.iter().map(|(id, _)| ((*id).clone(), outcome.clone())));
    }

    async fn send_batch(&self, batch: &ChangeBatch<'_>) -> Result<(), Error> {
        let stored = &self.plan.survey.stored;
        if let [(id, change)] = batch[..]
            && !change.is_batched(id)
        {
            return match change.action {
                PlannedAction::Delete => kind::delete_object(self.site, id, &stored[id]).await,
                _ => kind::write_object(self.site, id, &change.content, stored.get(id)).await,
            };
        }

        let mut operations = Vec::new();
        let mut claims = Vec::new();
        for &(id, change) in batch {
            operations.push(match change.action {
                PlannedAction::Delete => key::deletion(&id.name, &stored[id]),
                _ => key::writing(&id.name, &change.content, stored.get(id)),
            });
            if change.action == PlannedAction::Create {
                claims.push(OwnershipClaim::simultaneous(id));
            }
        }
        if !claims.is_empty() {
            operations.push(self.plan.survey.record.add_part(claims));
        }
        self.site.transact(&operations).await
    }

    /// Settles the pending claims, and drops those of deleted objects.
    async fn finish(&self) {
        let needs_revision = self.plan.changes.iter().any(|(id, change)| match change.action {
            PlannedAction::Create => !change.is_batched(id),
            PlannedAction::Update => false,
            PlannedAction::Delete => true,
        });
        let has_begun = self.outcome.borrow().has_begun;
        if needs_revision
            && has_begun
            && let Err(error) = self.settle_record().await
        {
            self.fail_record(&error);
        }
    }

    async fn settle_record(&self) -> Result<(), Error> {
        let mut created = Vec::new();
        let mut unfulfilled = UnfulfilledClaims::Drop;
        for (id, outcome) in &self.outcome.borrow().changes {
            let change = &self.plan.changes[id];
            match outcome {
                ChangeOutcome::Done if change.action == PlannedAction::Create && !change.is_batched(id) => {
                    created.push(id.clone());
                }
                ChangeOutcome::Unknown(_) => unfulfilled = UnfulfilledClaims::Keep,
                ChangeOutcome::Done | ChangeOutcome::Failed(_) => {}
            }
        }

        let directory = self.plan.survey.record.directory();
        let request = SurveyRequest {
            directory,
            is_primary: self.plan.survey.is_primary,
            wanted: WantedObjects::new(),
            also_read: created.clone(),
            needs_record: false,
        };
        let now = survey(self.site, request).await?;
        self.add_claims(now.record.find_unclaimed(&now.stored, &created)).await?;
        self.revise_record(now.record.revise(&now.stored, unfulfilled)).await
    }

    async fn add_claims(&self, claims: Vec<OwnershipClaim>) -> Result<(), Error> {
        for addition in self.plan.survey.record.add(claims) {
            self.site.transact(&[addition]).await?;
        }
        Ok(())
    }

    async fn revise_record(&self, revisions: Vec<TxnOperation>) -> Result<(), Error> {
        for result in join_all(revisions.chunks(1).map(|revision| self.site.transact(revision))).await {
            match result {
                Err(Error::Refused { status: 409, message }) => {
                    debug!(datacenter = self.site.name, message, "another run has revised a part of the record");
                }
                other => other?,
            }
        }
        Ok(())
    }

    fn fail_record(&self, error: &Error) {
        self.has_failed.set(true);
        self.outcome.borrow_mut().record_failure = Some(describe_failure(error));
    }
}

/// Puts keys together into transactions, which leave room for a part of the record, and anything else on its own.
fn split_into_batches<'a>(changes: impl Iterator<Item = (&'a ObjectId, &'a PlannedChange)>) -> Vec<ChangeBatch<'a>> {
    let mut batches = Vec::new();
    let mut keys = ChangeBatch::new();
    let mut bytes = 0;
    for (id, change) in changes {
        if !change.is_batched(id) {
            batches.push(vec![(id, change)]);
            continue;
        }
        if keys.len() == OPERATIONS_MAX - 1 || bytes + change.batch_bytes(id) > KEY_BATCH_BYTES {
            batches.push(std::mem::take(&mut keys));
            bytes = 0;
        }
        keys.push((id, change));
        bytes += change.batch_bytes(id);
    }
    if !keys.is_empty() {
        batches.push(keys);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::directory::object::ObjectContent;

    fn batch_sizes(keys: usize, value_bytes: usize) -> Vec<usize> {
        let content = ObjectContent { value: vec![0; value_bytes].into(), ..ObjectContent::default() };
        let change = PlannedChange { action: PlannedAction::Create, content, fields: Vec::new() };
        let ids: Vec<_> = (0..keys).map(|number| ObjectId::new(ObjectKind::Key, number.to_string())).collect();
        split_into_batches(ids.iter().map(|id| (id, &change))).iter().map(Vec::len).collect()
    }

    #[test]
    fn keys_share_transactions_within_the_limits() {
        assert_eq!(batch_sizes(5000, 100).len(), 40);
        assert_eq!(batch_sizes(128, 1), [127, 1]);
        assert_eq!(batch_sizes(3, 70 << 10), [2, 1]);
        assert_eq!(batch_sizes(2, 500 << 10), [1, 1]);
    }
}
