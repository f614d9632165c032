//! Blocking queries that combine several datacenters. They use a [content index](crate::read::content_index).

use std::sync::Arc;
use std::time::SystemTime;

use tokio::time::Instant;
use tribune_core::federation::RemoteWatch;
use tribune_core::{Authority, FoundRecords, Index, State, WatchedTopics, reauthorize_after};

use crate::error::Error;
use crate::read::content_index::{describes_content, next_content_index};
use crate::read::datacenter_read::DatacenterRead;
use crate::read::parsed_read::ParsedRead;
use crate::read::response_cache::ResponseCacheEntry;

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

/// Returns the index for content that is new to the client.
pub(super) fn issue_content_index(read: &ParsedRead, entry: &ResponseCacheEntry, hash: u64) -> Index {
    let now = read.dc.index_clock.tick_at(SystemTime::now());
    next_content_index(read.options.index, entry.content_index.advance(now, hash), hash)
}
