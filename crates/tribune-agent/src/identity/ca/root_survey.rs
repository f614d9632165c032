//! Asks all remembered servers for the roots of the built-in CA, without sending a secret.
//!
//! A server that has left may still respond at its address. With the old key, it can deny a rotation or invent one, so
//! the first response is not enough.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tribune_core::DatacenterName;
use tribune_net::{CaHistory, NodeClient, NodeClientConfig, NodeEndpoint, TlsCredentials};
use tribune_rpc::NodeCall;

use crate::identity::certificates::calls::CaReport;
use crate::identity::known_servers::KnownServers;

/// Collects the histories among which [`CaHistory::prevailing`] decides.
pub(crate) struct RootSurvey {
    pub(crate) tls: TlsCredentials,
    pub(crate) source_address: Option<IpAddr>,
    pub(crate) datacenter: DatacenterName,
    pub(crate) known: Arc<KnownServers>,
}

impl RootSurvey {
    /// Returns the histories that arrive within `wait`, or until a majority of the servers has sent the same one.
    pub(crate) async fn collect(&self, wait: Duration) -> Vec<CaHistory> {
        let deadline = Instant::now() + wait;
        let mut calls = FuturesUnordered::new();
        for address in self.known.addresses() {
            calls.push(Box::pin(self.proven_history(address, deadline)));
        }

        let majority = calls.len() / 2 + 1;
        let mut histories: Vec<CaHistory> = Vec::new();
        while let Some(response) = calls.next().await {
            let Some(history) = response else { continue };
            let votes = 1 + histories.iter().filter(|other| **other == history).count();
            histories.push(history);
            if votes >= majority {
                break;
            }
        }
        histories
    }

    /// Returns the history of a server that has the key of its root. Anyone could attach a false version to that root.
    async fn proven_history(&self, address: SocketAddr, deadline: Instant) -> Option<CaHistory> {
        let trusted = self.tls.authority_certificates();
        let claimed = self.ask(address, self.tls.clone(), deadline).await?;
        let root = vec![claimed.root.clone()];
        if trusted == root {
            return Some(claimed);
        }
        let tls = TlsCredentials::trusting(&root, self.tls.domain()).ok()?;
        self.ask(address, tls, deadline).await.filter(|proven| proven.root == claimed.root)
    }

    async fn ask(&self, address: SocketAddr, tls: TlsCredentials, deadline: Instant) -> Option<CaHistory> {
        let client = uncertified_client(tls, self.source_address);
        let endpoint = NodeEndpoint { address, datacenter: self.datacenter.clone() };
        let call = client.call(&endpoint, NodeCall::CaHistory.path(), &(), deadline);
        let report: CaReport = Box::pin(call).await.ok()?;
        Some(report.history)
    }
}

/// Returns a client that always verifies servers with `tls`, and presents no certificate.
pub(crate) fn uncertified_client(tls: TlsCredentials, source_address: Option<IpAddr>) -> NodeClient {
    let config = NodeClientConfig { source_address, ..NodeClientConfig::default() };
    NodeClient::tls(tls, true).with_config(config).without_certificate()
}
