//! Blocking queries that involve other datacenters. A read of one cached datacenter uses that datacenter's index if ACLs
//! are disabled. Other reads use a [content index](crate::read::content_index).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::response::Response;
use tokio::time::{Instant, timeout_at};
use tribune_api::ApiError;
use tribune_api::error::REMOTE_DC_UNREACHABLE;
use tribune_core::federation::{RemoteCatalogs, RemoteWatch};
use tribune_core::{Authority, FoundRecords, Index, State, WatchedTopics, reauthorize_after};

use crate::error::Error;
use crate::read::blocking::WaitingQuery;
use crate::read::content_index::{describes_content, next_content_index};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::federated::FederatedResponse;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_cache::{RenderedJson, ResponseCacheEntry};

/// Maximum wait of a client whose index is ahead of the cache. The cache lags by a second at most, so after this time
/// the index must be from before the datacenter was rebuilt, and the client needs the current data.
pub(super) const CACHE_CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Interval at which a query checks stale data that will exceed its `Cache-Control` during its wait.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of evaluating a read that combines several datacenters.
pub(crate) struct FederatedEvaluation<T> {
    pub(crate) output: T,
    /// A hash of the content, which is the same on every server.
    pub(crate) hash: u64,
    pub(crate) entry: Arc<ResponseCacheEntry>,
    pub(crate) local: LocalDependency,
    pub(crate) watch: RemoteWatch,
}

/// The local data that a result depends on.
pub(crate) struct LocalDependency {
    topics: WatchedTopics,
    /// The authority that the data was read with. A prepared query may have its own token.
    authority: Authority,
    index: Index,
}

/// A blocking query that waits for the cached data of one other datacenter.
struct RemoteCacheWait {
    /// The client's index.
    known: Index,
    /// The body and the signal that the client has, once the cache has been at its index.
    seen: Option<(Arc<RenderedJson>, u64)>,
    started: Instant,
    wait: Duration,
    _counted: WaitingQuery,
}

impl RemoteCacheWait {
    fn new(read: &ParsedRead) -> Self {
        let wait = read.dc.jitter.add_to(read.options.wait);
        Self { known: read.options.index, seen: None, started: Instant::now(), wait, _counted: read.dc.count_waiting() }
    }

    /// Returns the end of the wait while the cache is at `index`.
    fn deadline(&self, index: Index) -> Instant {
        self.started + if index < self.known { self.wait.min(CACHE_CATCH_UP_MAX) } else { self.wait }
    }

    /// Returns whether the response at `index` is new to the client. The index may advance without changing it.
    fn is_new(&mut self, response: &FederatedResponse, index: Index) -> bool {
        let json = &response.shared.rendered.json;
        if self.seen.is_none() && index == self.known {
            self.seen = Some((Arc::clone(json), response.signal));
        }
        self.seen
            .as_ref()
            .map_or(index > self.known, |(seen, signal)| *signal != response.signal || !seen.same_as(json))
    }
}

impl LocalDependency {
    /// Returns the local records, versioned by `topics`, and the dependency on them.
    pub(crate) fn on_records(
        read: &DatacenterRead,
        topics: WatchedTopics,
        state: Arc<State>,
        authority: Authority,
    ) -> (FoundRecords, Self) {
        let view = state.view(&authority);
        let version = Some(state.cache_version(topics.data_index(view)));
        let index = topics.visible_index(view);
        let records = FoundRecords::new(read.dc.config.name.clone(), state, authority.clone());
        (FoundRecords { version, ..records }, Self { topics, authority, index })
    }

    /// Waits for a change here or in another datacenter. Returns `false` if the wait ended without one, at `until` or
    /// because the server is stopping.
    async fn wait(
        &self,
        read: &DatacenterRead,
        watch: &RemoteWatch,
        generation: u64,
        until: Instant,
    ) -> Result<bool, Error> {
        let remote = async {
            match read.remote_instances() {
                Some(remote) => remote.wait_for_change(watch, generation).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            outcome = read.dc.watch(&self.topics, &read.options, &self.authority, self.index, until) => {
                let outcome = outcome?;
                let index = self.topics.visible_index(outcome.state.view(&outcome.authority));
                Ok(index > self.index || outcome.authority != self.authority)
            }
            () = remote => Ok(true),
        }
    }
}

/// Evaluates a read that combines several datacenters, starting from `state`. A blocking query is evaluated again after
/// each change, until its content differs from the client's or its time is up. Returns the result and its index.
pub(crate) async fn wait_for_content<T, F>(
    read: &DatacenterRead,
    mut state: Arc<State>,
    evaluate: impl Fn(Arc<State>, Authority) -> F,
) -> Result<(T, Index), Error>
where
    F: Future<Output = Result<FederatedEvaluation<T>, Error>>,
{
    let known = read.options.index;
    let mut caller = read.context.authority.clone();
    let until = Instant::now() + read.dc.jitter.add_to(read.options.wait);
    let mut first_hash = None;
    let mut is_over = false;
    let mut _kept;
    let mut waiting = None;
    loop {
        let generation = read.server.remote_catalogs().map_or(0, |remote| remote.generation());
        caller = read.dc.current_authority(&state, &caller).await?;
        let FederatedEvaluation { output, hash, entry, local, watch } =
            Box::pin(evaluate(state, caller.clone())).await?;
        if read.have_rights_changed(&caller).await? || read.have_rights_changed(&local.authority).await? {
            state = read.read_state().await?;
            continue;
        }

        if !describes_content(known, hash) || *first_hash.get_or_insert(hash) != hash {
            return Ok((output, issue_content_index(read, &entry, hash)));
        }

        if is_over || Instant::now() >= until {
            return Ok((output, known));
        }

        // A waiting query must not keep old states alive.
        drop(output);
        _kept = entry.keep_for(&read.options.client)?;
        waiting.get_or_insert_with(|| read.dc.count_waiting());
        let wait = Box::pin(local.wait(read, &watch, generation, until));
        let (has_changed, renewed) = reauthorize_after(&*read.dc.authorizer, &caller, wait).await?;
        is_over = has_changed.transpose()? == Some(false);
        caller = renewed;
        state = read.read_state().await?;
    }
}

/// Responds to a read of one other datacenter. `evaluate` renders the cached data for a caller, and returns it with its
/// index there. The local state is not read, so this needs no leader.
pub(crate) async fn respond_from_remote_cache<F>(
    read: &ParsedRead,
    remote: &dyn RemoteCatalogs,
    mut watch: RemoteWatch,
    evaluate: impl Fn(Authority) -> F,
) -> Result<Response, Error>
where
    F: Future<Output = Result<(FederatedResponse, Index), Error>>,
{
    let known = read.options.index;
    let mut caller = read.options.authority.clone();
    let mut waiting = None;
    let mut _kept;
    loop {
        let generation = remote.generation();
        let (federated, index) = evaluate(caller.clone()).await?;
        if read.have_rights_changed(&caller).await? {
            caller = read.dc.authorizer.renew(&caller).await?;
            continue;
        }
        if federated.age.is_some_and(|age| !read.accepts_stale(age)) {
            return Err(ApiError::server_error(REMOTE_DC_UNREACHABLE).into());
        }

        let index = cached_index(read, &federated, index);
        let age = federated.age.unwrap_or_default();
        if waiting.is_none() && index > known {
            return Ok(federated.into_copy_response(read, index, age).await);
        }

        let wait = waiting.get_or_insert_with(|| RemoteCacheWait::new(read));
        let mut until = wait.deadline(index);
        if wait.is_new(&federated, index) || Instant::now() >= until {
            return Ok(federated.into_copy_response(read, index, age).await);
        }
        if federated.age.is_some_and(|age| !read.accepts_stale(age + wait.wait)) {
            until = until.min(Instant::now() + EXPIRY_CHECK_INTERVAL);
        }
        _kept = federated.shared.source.keep_for(&read.options.client)?;
        drop(federated);
        watch.caller = caller.clone();
        let change = timeout_at(until, remote.wait_for_change(&watch, generation));
        caller = Box::pin(reauthorize_after(&*read.dc.authorizer, &caller, change)).await?.1;
    }
}

/// Returns the index of a response whose data has the index `at_source` in its datacenter.
fn cached_index(read: &ParsedRead, federated: &FederatedResponse, at_source: Index) -> Index {
    if read.dc.authorizer.default_policy().is_none() {
        // Never 0, which clients interpret as a non-blocking query.
        return at_source.clamp(Index(1), Index::MAX);
    }
    // A change of permissions changes the response, but not the index at the source.
    let known = read.options.index;
    let hash = federated.content_hash();
    match describes_content(known, hash) {
        true => known,
        false => issue_content_index(read, &federated.shared.entry, hash),
    }
}

/// Returns the index for content that is new to the client.
fn issue_content_index(read: &ParsedRead, entry: &ResponseCacheEntry, hash: u64) -> Index {
    let now = read.dc.index_clock.tick_at(SystemTime::now());
    next_content_index(read.options.index, entry.content_index.advance(now, hash), hash)
}
