//! Records in the history when a remote datacenter becomes unreachable and when it recovers.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::Request;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_core::{Authority, Command, DatacenterName};
use tribune_raft::Replica;
use tribune_remote::Forwarder;

/// Interval at which the leader probes each datacenter.
const INTERVAL: Duration = Duration::from_secs(2);

/// Probe timeout. Covers any intercontinental round trip and failover to another remote server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Consecutive failed probes before a datacenter counts as unreachable. A single probe may coincide with an election.
const FAILURES_MIN: u32 = 2;

/// Monitors the links of datacenter `own` while this server is its leader, until `stop`.
pub(crate) async fn watch_datacenter_links(
    own: DatacenterName,
    replica: Replica,
    forwarder: Forwarder,
    stop: CancellationToken,
) {
    let mut failures: BTreeMap<DatacenterName, u32> = BTreeMap::new();
    while stop.run_until_cancelled(sleep(INTERVAL)).await.is_some() {
        if !replica.cluster().is_leader {
            failures.clear();
            continue;
        }
        let others = forwarder.datacenters().into_iter().filter(|datacenter| *datacenter != own);
        let asking = join_all(others.map(async |datacenter| (is_reached(&forwarder, &datacenter).await, datacenter)));
        for (is_reached, datacenter) in stop.run_until_cancelled(asking).await.unwrap_or_default() {
            let failures = failures.entry(datacenter.clone()).or_default();
            *failures = if is_reached { 0 } else { *failures + 1 };
            if is_reached || *failures >= FAILURES_MIN {
                note_link(&replica, datacenter, !is_reached).await;
            }
        }
    }
}

async fn is_reached(forwarder: &Forwarder, datacenter: &DatacenterName) -> bool {
    let Ok(request) = Request::get("/v1/status/leader").body(Body::empty()) else { return false };
    let answer = timeout(ANSWER_TIMEOUT, forwarder.answer(datacenter, request)).await;
    answer.is_ok_and(|answer| answer.status().is_success())
}

async fn note_link(replica: &Replica, datacenter: DatacenterName, is_cut: bool) {
    if replica.state().is_cut_off(&datacenter) == is_cut {
        return;
    }
    if is_cut {
        warn!(%datacenter, "remote datacenter unreachable: no server responded");
    } else {
        info!(%datacenter, "remote datacenter reachable again");
    }
    let command = Command::SetDatacenterLink { datacenter, is_cut };
    if let Err(error) = replica.propose(&Authority::Unrestricted, command).await {
        warn!(%error, "failed to record datacenter link change");
    }
}
