//! The tasks that keep the entries of the catalog cache current. The table decides which of them run.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_core::CallError;
use tribune_core::state::CatalogPosition;

use super::call_pacing::{CallPacing, RefreshOutcome};
use super::entry::{CachedContent, FetchTiming, SliceKey, SliceSubject};
use super::table::{CacheTask, RefreshGroupKey, RefreshJob, SliceTable, WatchEnd};
use crate::calls::{ChangedNamesRequest, ChangedNamesResponse, call_server};
use crate::followed_lookup::Fetched;
use crate::forward::cache_refresher::BACKOFF_MAX;
use crate::forward::error::ForwardError;
use crate::forward::fetcher::DatacenterTransport;

/// Maximum number of concurrent fetches for the entries of one group that are due.
const DUE_FETCHES_MAX: usize = 32;

/// Interval at which idle entries are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The table of a cache and the tasks that work on it.
pub(super) struct SliceRefresher {
    transport: Arc<dyn DatacenterTransport>,
    table: Mutex<SliceTable>,
    /// `None` once the cache has been dropped.
    tasks: Mutex<Option<JoinSet<()>>>,
}

/// A failed fetch, with the error for its callers.
pub(super) enum FetchFailure {
    /// The cached content may still be served as stale.
    Transient(CallError),
    /// The cached content must no longer be served.
    Invalidating(CallError),
}

/// A failed watch of all names.
enum WatchFailure {
    Transient(CallError),
    Final(WatchEnd),
}

impl SliceRefresher {
    pub(super) fn new(transport: Arc<dyn DatacenterTransport>, table: SliceTable) -> Arc<Self> {
        Arc::new(Self { transport, table: Mutex::new(table), tasks: Mutex::new(Some(JoinSet::new())) })
    }

    pub(super) fn transport(&self) -> &dyn DatacenterTransport {
        &*self.transport
    }

    /// Returns the table for an operation that starts no task.
    pub(super) fn table(&self) -> MutexGuard<'_, SliceTable> {
        self.table.lock()
    }

    /// Changes the table, and starts the tasks that it then asks for.
    pub(super) fn edit<T>(self: &Arc<Self>, edit: impl FnOnce(&mut SliceTable) -> T) -> T {
        let mut table = self.table.lock();
        let result = edit(&mut table);
        let new_tasks = table.take_new_tasks();
        drop(table);
        for (task, cancel) in new_tasks {
            self.start(task, cancel);
        }
        result
    }

    /// Aborts all tasks, which would otherwise keep each other alive.
    pub(super) fn stop(&self) {
        let tasks = self.tasks.lock().take();
        drop(tasks);
    }

    fn start(self: &Arc<Self>, task: CacheTask, cancel: CancellationToken) {
        let refresher = self.clone();
        let running = match task {
            CacheTask::Follow(key, ticket, timing) => refresher.follow(key, ticket, timing).boxed(),
            CacheTask::Watch(group, position) => refresher.watch_names(group, position).boxed(),
            CacheTask::FetchDue(group, queued) => refresher.fetch_due(group, queued).boxed(),
            CacheTask::Sweep => refresher.sweep().boxed(),
        };
        let mut tasks = self.tasks.lock();
        let Some(tasks) = tasks.as_mut() else { return };
        while tasks.try_join_next().is_some() {}
        tasks.spawn(cancel.run_until_cancelled_owned(running).map(drop));
    }

    /// Refreshes one entry with a blocking call, for as long as it is followed.
    async fn follow(self: Arc<Self>, key: Arc<SliceKey>, ticket: u64, mut timing: FetchTiming) {
        let mut pacing = CallPacing::new();
        while let Some(mut job) = self.edit(|table| table.next_refresh(&key, ticket, Instant::now())) {
            let sent = Instant::now();
            let outcome = self.refresh(&mut job, timing).await;
            pacing.pause(sent, outcome).await;
            timing = self.timing_after(outcome);
        }
    }

    fn timing_after(&self, outcome: RefreshOutcome) -> FetchTiming {
        match outcome {
            RefreshOutcome::Changed | RefreshOutcome::Unchanged => FetchTiming::OnChange(self.table().refresh_wait()),
            RefreshOutcome::Failed => FetchTiming::Immediate,
        }
    }

    /// Fetches the next version of an entry, and stores the outcome.
    async fn refresh(self: &Arc<Self>, job: &mut RefreshJob, timing: FetchTiming) -> RefreshOutcome {
        let known = job.known.as_ref().and_then(CachedContent::version);
        let fetched = Box::pin(job.key.fetch(self.transport(), job.known.take(), timing)).await;
        match classify(&job.key, fetched) {
            Ok(content) => {
                let is_same = content.version() == known;
                self.edit(|table| table.update(job, content, Instant::now()));
                if is_same { RefreshOutcome::Unchanged } else { RefreshOutcome::Changed }
            }
            Err(FetchFailure::Invalidating(error)) => {
                debug!(subject = %job.key, error = error.reason(), "dropping cached records that are no longer valid");
                self.edit(|table| table.invalidate(job));
                RefreshOutcome::Changed
            }
            Err(FetchFailure::Transient(error)) => {
                self.edit(|table| table.mark_lost(job, &error));
                RefreshOutcome::Failed
            }
        }
    }

    /// Fetches the entries of a group as they become due.
    async fn fetch_due(self: Arc<Self>, group: RefreshGroupKey, queued: Arc<Notify>) {
        let mut fetches = FuturesUnordered::new();
        loop {
            while fetches.len() < DUE_FETCHES_MAX
                && let Some((job, timing)) = self.edit(|table| table.next_due(&group))
            {
                fetches.push(self.refresh_or_requeue(job, timing));
            }
            tokio::select! {
                Some(()) = fetches.next() => {}
                () = queued.notified() => {}
            }
        }
    }

    async fn refresh_or_requeue(self: &Arc<Self>, mut job: RefreshJob, timing: FetchTiming) {
        if self.refresh(&mut job, timing).await == RefreshOutcome::Failed {
            // The pause holds a place, so an outage costs no more calls for more entries.
            sleep(BACKOFF_MAX).await;
            self.edit(|table| table.retry(&job, Instant::now()));
        }
    }

    /// Watches all names of a group with one blocking call.
    async fn watch_names(self: Arc<Self>, group: RefreshGroupKey, mut known: CatalogPosition) {
        let mut pacing = CallPacing::new();
        let mut outcome = RefreshOutcome::Unchanged;
        loop {
            let sent = Instant::now();
            let request = ChangedNamesRequest::new(known, self.timing_after(outcome).wait());
            outcome = match self.request_names(&group, &request).await {
                Ok(report) => {
                    let before = std::mem::replace(&mut known, report.position);
                    self.edit(|table| table.apply_report(&group, before, report, Instant::now()));
                    if known == before { RefreshOutcome::Unchanged } else { RefreshOutcome::Changed }
                }
                Err(WatchFailure::Transient(error)) => {
                    self.edit(|table| table.mark_watch_lost(&group, known, &error));
                    RefreshOutcome::Failed
                }
                Err(WatchFailure::Final(end)) => {
                    self.edit(|table| table.end_watch(&group, known, end, Instant::now()));
                    return;
                }
            };
            pacing.pause(sent, outcome).await;
        }
    }

    async fn request_names(
        &self,
        group: &RefreshGroupKey,
        request: &ChangedNamesRequest,
    ) -> Result<ChangedNamesResponse, WatchFailure> {
        match call_server(self.transport(), &group.datacenter, request, &group.authority).await {
            Ok((Ok(report), _)) => Ok(report),
            Ok((Err(error), _)) => Err(WatchFailure::Transient(unavailable(&CallError::from(error)))),
            Err(ForwardError::Refused(StatusCode::BAD_REQUEST, _)) => Err(WatchFailure::Final(WatchEnd::Unsupported)),
            Err(error) if error.is_refusal() => Err(WatchFailure::Final(WatchEnd::Refused)),
            Err(error) => Err(WatchFailure::Transient(unavailable(&error))),
        }
    }

    async fn sweep(self: Arc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.edit(|table| table.sweep(Instant::now()));
        }
    }
}

/// Decides what the result of a fetch means for the cached content, and which error the callers get.
///
/// Only an unknown datacenter or sameness group is a rejection. After any other failure the records may exist.
pub(super) fn classify(key: &SliceKey, fetched: Fetched<CachedContent>) -> Result<CachedContent, FetchFailure> {
    let failure = match fetched {
        Ok(Ok(content)) => return Ok(content),

        // The server responded with an error.
        Ok(Err(error @ CallError::Refused(_))) if key.is_remote_name() => FetchFailure::Invalidating(error),
        Ok(Err(error @ CallError::NotSent(_))) => FetchFailure::Transient(unavailable(&error)),
        Ok(Err(error)) => match key.subject {
            // The server no longer has the instances that are cached, and may not know whether there are others.
            SliceSubject::Lookup(_) => FetchFailure::Invalidating(unavailable(&error)),
            SliceSubject::Topic(_) => FetchFailure::Transient(unavailable(&error)),
        },

        // The call itself failed.
        Err(error @ ForwardError::UnknownDatacenter) => {
            FetchFailure::Invalidating(CallError::Refused(error.to_string()))
        }
        Err(error) if error.is_refusal() => FetchFailure::Invalidating(unavailable(&error)),
        // The entry has become too large to refresh.
        Err(error @ ForwardError::Refused(StatusCode::PAYLOAD_TOO_LARGE, _)) => {
            FetchFailure::Invalidating(unavailable(&error))
        }
        Err(error) => FetchFailure::Transient(unavailable(&error)),
    };
    Err(failure)
}

fn unavailable(error: &impl ToString) -> CallError {
    CallError::NotSent(error.to_string())
}
