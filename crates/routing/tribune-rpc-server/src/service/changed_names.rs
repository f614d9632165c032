//! Serves the form of `/rpc/slice` that waits until any name changes that the caller may read.

use std::time::Duration;

use http::Response;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::state::{CatalogPosition, ChangedNames};
use tribune_core::{
    Authority, AuthorizeError, Index, ReadConsistency, Topic, UNKNOWN_INDEX_WAIT_MAX, UpdatePacer, Watch, WatchOutcome,
    WatchedTopics,
};
use tribune_net::mark_behind;
use tribune_rpc::calls::{ChangedNamesResponse, WAIT_MAX};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::RpcService;
use crate::response::{refuse_caller, result_response};

/// Interval at which one call examines sustained changes that its caller may not see.
const HIDDEN_CHANGE_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of such changes that it examines without that interval.
const HIDDEN_CHANGE_BURST_MAX: u32 = 64;

impl RpcService {
    pub(super) async fn handle_changed_names(
        &self,
        known: CatalogPosition,
        wait: Duration,
        caller: Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let changes = match self.wait_for_names(known, wait.min(WAIT_MAX), caller).await {
            Ok(changes) => changes,
            Err(error) => return refuse_caller(error),
        };
        let is_behind = changes.position.index() < known.index();
        let mut response = result_response(Ok(changes))?;
        if is_behind {
            debug!("marking the changed names as behind because their caller is ahead");
            mark_behind(&mut response);
        }
        Ok(response)
    }

    async fn wait_for_names(
        &self,
        mut known: CatalogPosition,
        wait: Duration,
        caller: Authority,
    ) -> Result<ChangedNamesResponse, AuthorizeError> {
        let until = Instant::now() + wait;
        let mut topics = WatchedTopics::new(Topic::Catalog);
        let mut read = self.read_now(&Topic::Catalog, ReadConsistency::Stale, caller).await?;
        // The position may come from a server that is slightly ahead.
        if !read.state.has_reached(known.index()) {
            let before = Index(known.index().0 - 1);
            read = self.wait_after(&topics, read, before, wait.min(UNKNOWN_INDEX_WAIT_MAX)).await?;
        }

        topics.add_topic(Topic::Config);
        let mut pacer = UpdatePacer::new(HIDDEN_CHANGE_INTERVAL, HIDDEN_CHANGE_BURST_MAX);
        loop {
            let view = read.state.view(&read.authority);
            let position = view.catalog_position(&self.own);
            let changed = view.names_changed_since(&known, &self.own);
            if Instant::now() >= until || !changed.as_ref().is_some_and(ChangedNames::is_empty) {
                return Ok(ChangedNamesResponse { position, changed, staleness_secs: self.staleness_secs() });
            }

            let seen = topics.visible_index(view);
            if let Some(pause) = pacer.pause_after_update(Instant::now()) {
                sleep(pause).await;
            }
            read = self.wait_after(&topics, read, seen, until.saturating_duration_since(Instant::now())).await?;
            // A wait that ends without a change is not repeated, because the server may be stopping.
            let view = read.state.view(&read.authority);
            if topics.visible_index(view) == seen && view.catalog_position(&self.own) == position {
                return Ok(ChangedNamesResponse { position, changed, staleness_secs: self.staleness_secs() });
            }
            // Changes that the caller may not see do not end its wait.
            known = position;
        }
    }

    async fn wait_after(
        &self,
        topics: &WatchedTopics,
        WatchOutcome { state, authority }: WatchOutcome,
        after: Index,
        wait: Duration,
    ) -> Result<WatchOutcome, AuthorizeError> {
        // The wait must not keep an old state alive.
        drop(state);
        let consistency = ReadConsistency::Stale;
        let watch = Watch { catalog: &*self.discovery, authorizer: &*self.authorizer, topics, consistency };
        watch.wait(&authority, after, wait).await
    }
}
