//! Reads the voters' clocks for `tribune-clock`. Every server does so itself, so that it needs no leader. No decision
//! of Raft depends on the result.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};
use tribune_clock::{ClockAgreement, ClockRound};
use tribune_core::ClockReading;
use tribune_core::autopilot::ServerVitals;

use super::Replica;
use crate::config::ServerInfo;
use crate::transport::RaftMethod;
use crate::wire::VitalsCall;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_secs(3);
/// Time between two rounds while there is no agreed time, for which requests may be waiting.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a voter may take to respond, which also bounds the error of its reading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Replica {
    /// Keeps the clock of this process at the time on which the voters agree. Never returns.
    pub async fn keep_time(&self) {
        let mut agreement = ClockAgreement::default();
        loop {
            let voters = self.latest_voters();
            let mut round = ClockRound::start();
            let mut calls = FuturesUnordered::new();
            for voter in &voters {
                calls.push(self.read_clock(voter));
            }
            while let Some(response) = calls.next().await {
                let Some(reading) = response else { continue };
                round.record(reading);
            }
            round.finish(&mut agreement, voters.len());

            let offset_ms = tribune_clock::own_reading().and_then(ClockReading::offset_ms);
            metrics::gauge!("tribune.clock.agreed").set(f64::from(u8::from(offset_ms.is_some())));
            metrics::gauge!("tribune.clock.offset_seconds").set(offset_ms.unwrap_or_default() as f64 / 1e3);
            sleep(if offset_ms.is_some() { INTERVAL } else { RETRY_PAUSE }).await;
        }
    }

    /// Includes uncommitted changes. After a restart, the committed membership can be an old one with a single voter.
    fn latest_voters(&self) -> Vec<ServerInfo> {
        let metrics = self.0.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().filter_map(|id| self.server_info(id, membership.get_node(&id)?)).collect()
    }

    async fn read_clock(&self, voter: &ServerInfo) -> Option<ClockReading> {
        if voter.id == self.0.config.server.id {
            return tribune_clock::own_reading();
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let vitals: ServerVitals = self.0.client.call(voter, RaftMethod::Vitals, VitalsCall, deadline).await.ok()?;
        vitals.clock
    }
}
