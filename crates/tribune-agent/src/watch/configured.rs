//! Runs an agent's configured watches. Each has its own task, so a hung handler delays only its own watch.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, error, warn};
use tribune_client::{ApiQueryResponse, InProcessAgent};
use tribune_local::ProbeCredentials;

use super::definition::WatchDefinition;
use super::format::WatchFormat;

/// How long a watch may fail before a warning is logged. Covers a leader election.
const OUTAGE_TOLERATED: Duration = Duration::from_secs(5);

/// Failures further apart than this are separate outages. Longer than any retry delay.
const OUTAGE_GAP: Duration = Duration::from_secs(120);

/// The configured watches, shared between clones.
#[derive(Debug, Clone)]
pub(crate) struct ConfiguredWatches(Arc<watch::Sender<Vec<WatchDefinition>>>);

impl ConfiguredWatches {
    pub(crate) fn new(definitions: Vec<WatchDefinition>) -> Self {
        Self(Arc::new(watch::Sender::new(definitions)))
    }

    /// Replaces the set of watches. Unchanged watches keep running without interruption.
    pub(crate) fn replace(&self, definitions: Vec<WatchDefinition>) {
        self.0.send_replace(definitions);
    }

    /// Runs the watches until `stop`, which also aborts running handlers. `trust` verifies the certificates of HTTP
    /// handlers.
    pub(crate) async fn run(&self, agent: InProcessAgent, trust: ProbeCredentials, stop: CancellationToken) {
        let mut desired = self.0.subscribe();
        let mut running = Vec::<(WatchDefinition, DropGuard)>::new();
        let mut tasks = JoinSet::new();
        loop {
            let mut before = std::mem::take(&mut running);
            let definitions = desired.borrow_and_update().clone();
            for definition in definitions {
                let known = before.iter().position(|(known, _)| *known == definition);
                if let Some(at) = known {
                    running.push(before.swap_remove(at));
                    continue;
                }
                let stop = CancellationToken::new();
                let watch = definition.clone();
                tasks.spawn(follow_changes(watch, agent.clone(), trust.clone(), desired.clone(), stop.clone()));
                running.push((definition, stop.drop_guard()));
            }

            // The remaining watches were removed. Dropping them stops them once their handlers finish.
            drop(before);
            tokio::select! {
                () = stop.cancelled() => break,
                // The channel cannot close while `self` holds the sender.
                _ = desired.changed() => {}
                Some(Err(broken)) = tasks.join_next() => error!(%broken, "watch task failed; restart the agent to run it again"),
            }
        }
        tasks.shutdown().await;
    }
}

/// Runs a watch's handler initially and on each change. Changes during a run are coalesced.
async fn follow_changes(
    watch: WatchDefinition,
    agent: InProcessAgent,
    trust: ProbeCredentials,
    desired: watch::Receiver<Vec<WatchDefinition>>,
    stop: CancellationToken,
) {
    let (client, query) = match (watch.build_client(agent), watch.build_query()) {
        (Ok(client), Ok(query)) => (client, query),
        (Err(error), _) => return error!(%error, handler = watch.handler.name(), "failed to start watch"),
        (_, Err(error)) => return error!(%error, handler = watch.handler.name(), "failed to start watch"),
    };
    let mut changes = client.watch(query);
    let mut format = watch.subject.output_format();
    let mut outage = Outage::default();
    while let Some(Some(change)) = stop.run_until_cancelled(changes.next()).await {
        match change {
            // `stop` is canceled only shortly after the configuration changes.
            Ok(_) if !desired.borrow().contains(&watch) => return,
            Ok(response) => run_handler(&watch, &trust, &mut format, response).await,
            Err(error) if outage.is_new(Instant::now()) => {
                warn!(watch_type = watch.subject.kind, %error, "Watch errored: retrying with backoff");
            }
            Err(error) => debug!(watch_type = watch.subject.kind, %error, "Watch errored"),
        }
    }
}

/// A run of consecutive failures. Successful queries without a change are not reported, so a gap ends the run.
#[derive(Debug, Default)]
struct Outage(Option<(Instant, Instant)>);

impl Outage {
    /// Records a failure and returns whether to log a warning.
    fn is_new(&mut self, now: Instant) -> bool {
        let same = self.0.filter(|(_, last)| now - *last < OUTAGE_GAP);
        let started = same.map_or(now, |(started, _)| started);
        self.0 = Some((started, now));
        now - started >= OUTAGE_TOLERATED
    }
}

async fn run_handler(
    watch: &WatchDefinition,
    trust: &ProbeCredentials,
    format: &mut WatchFormat,
    response: ApiQueryResponse<Box<RawValue>>,
) {
    let watch_handler = watch.handler.name();
    let ended = match format.format_response(response.value.get()) {
        Ok(json) => watch.handler.run(trust, response.index, &json).await,
        Err(error) => Err(error.to_string()),
    };
    match ended {
        Ok(output) => debug!(watch_handler, output, "watch handler output"),
        Err(error) => error!(watch_handler, error, "Failed to run watch handler"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_outages_are_reported() {
        let started = Instant::now();
        let mut outage = Outage::default();
        let mut is_new = |second| outage.is_new(started + Duration::from_secs(second));
        assert_eq!([0, 2, 6, 36, 600, 601, 610].map(&mut is_new), [false, false, true, true, false, false, true]);
    }
}
