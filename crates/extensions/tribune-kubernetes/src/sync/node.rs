//! The node that holds a cluster's instances: whom it belongs to, and its lease.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::anyhow;
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use tokio::time::sleep;
use tracing::warn;
use tribune_client::catalog::{self, DeregistrationBody, NodeBody};
use tribune_client::txn::TxnOperation;
use tribune_client::{ApiQueryResponse, Client, health};
use tribune_core::node_lease::LEASE_TTL_KEY;
use tribune_core::state::LIVENESS_CHECK;

use super::RETRY_PAUSE;
use super::instances::{SOURCE, SOURCE_KEY};
use super::status::SyncStatus;
use crate::cluster::describe_error;

/// The node metadata that identifies the cluster, by the UID of its namespace `kube-system`.
pub(super) const CLUSTER_KEY: &str = "external-k8s-cluster";

/// Maximum interval between renewals of the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct SyncNode {
    registry: Client,
    pub(super) name: String,
    cluster_id: OnceLock<String>,
}

pub(super) enum ClaimError {
    /// The node belongs to an agent or to another cluster.
    Rejected(String),
    /// A later attempt may succeed.
    Failed(anyhow::Error),
}

impl From<tribune_client::Error> for ClaimError {
    fn from(error: tribune_client::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl SyncNode {
    pub(super) fn new(registry: Client, name: String) -> Self {
        Self { registry, name, cluster_id: OnceLock::new() }
    }

    /// Reads the identity of the cluster, retrying until that succeeds.
    pub(super) async fn identify_cluster(&self, cluster: &kube::Client) {
        loop {
            match Api::<Namespace>::all(cluster.clone()).get("kube-system").await {
                Ok(namespace) => return drop(self.cluster_id.set(namespace.metadata.uid.unwrap_or_default())),
                Err(error) => warn!(error = describe_error(&error), "failed to read the namespace kube-system"),
            }
            sleep(2 * RETRY_PAUSE).await;
        }
    }

    /// Returns the identity of the cluster, which is empty until it has been read.
    pub(super) fn cluster_id(&self) -> &str {
        self.cluster_id.get().map_or("", String::as_str)
    }

    pub(super) fn is_own(&self, node: &NodeBody) -> bool {
        node.meta.get(CLUSTER_KEY).is_some_and(|id| id == self.cluster_id())
    }

    /// Reads the node without its instances. The index changes with them too.
    pub(super) async fn read(&self) -> Result<ApiQueryResponse<Option<NodeBody>>, tribune_client::Error> {
        let response = self.registry.query(&catalog::node(&self.name).filter(r#"ID == """#).consistent()).await?;
        Ok(response.map(|found| found.map(|found| found.node)))
    }

    /// Creates the node, or adopts one that no other cluster has marked, such as that of Consul's sync.
    pub(super) async fn claim(&self) -> Result<(), ClaimError> {
        let new = || NodeBody { node: self.name.clone(), address: "127.0.0.1".to_owned(), ..NodeBody::default() };
        let mut node = self.read_if_free().await?.unwrap_or_else(new);
        if self.is_own(&node) {
            return Ok(());
        }
        node.meta.extend([(SOURCE_KEY, SOURCE), (CLUSTER_KEY, self.cluster_id())].map(|(k, v)| (k.into(), v.into())));
        match self.registry.transact(&[TxnOperation::compare_and_set_node(&node)]).await?.pop() {
            Some(failure) => {
                Err(ClaimError::Failed(anyhow!("failed to register node {}: {}", self.name, failure.what)))
            }
            None => Ok(()),
        }
    }

    /// Deregisters the node if it belongs to this cluster.
    pub(super) async fn remove(&self) -> anyhow::Result<()> {
        match self.read_if_free().await {
            Ok(None) => println!("Node {} is not registered, or the token may not read it", self.name),
            Ok(Some(node)) if self.is_own(&node) => {
                self.registry
                    .deregister_external(&DeregistrationBody { node: node.node, ..Default::default() })
                    .await?;
                println!("Deregistered node {} with all its instances", self.name);
            }
            Ok(Some(_)) => anyhow::bail!("node {} was not written by the sync of this cluster", self.name),
            Err(ClaimError::Rejected(reason)) => anyhow::bail!(reason),
            Err(ClaimError::Failed(error)) => return Err(error),
        }
        Ok(())
    }

    async fn read_if_free(&self) -> Result<Option<NodeBody>, ClaimError> {
        let Some(node) = self.read().await?.value else { return Ok(None) };
        let liveness = health::node(&self.name).filter(format!("CheckID == {LIVENESS_CHECK}")).consistent();
        let has_agent = !self.registry.query(&liveness).await?.value.is_empty();
        let owner = if has_agent {
            "an agent (it has a serfHealth check)".to_owned()
        } else if let Some(other) = node.meta.get(CLUSTER_KEY)
            && !self.is_own(&node)
        {
            format!("another cluster ({CLUSTER_KEY} is {other})")
        } else {
            return Ok(Some(node));
        };
        Err(ClaimError::Rejected(format!("node {} belongs to {owner}: choose another -cluster or -node", self.name)))
    }

    /// Renews the lease, or releases it if `ttl` is zero. This needs neither the lock nor the API server, because the
    /// instances must outlast an outage of the cluster's control plane.
    pub(super) async fn keep_lease(&self, ttl: Duration, status: &SyncStatus) -> Infallible {
        let interval = if ttl.is_zero() { RENEWAL_INTERVAL } else { RENEWAL_INTERVAL.min(ttl / 4) };
        loop {
            let renewal = async {
                let Some(node) = self.read().await?.value else { return Ok(false) };
                let has_lease = node.meta.contains_key(LEASE_TTL_KEY);
                let is_unverified = self.cluster_id().is_empty() && node.meta.contains_key(CLUSTER_KEY);
                match (self.is_own(&node), ttl.is_zero()) {
                    (true, true) if has_lease => self.registry.release_lease(&self.name).await?,
                    (true, true) => {}
                    (is_own, false) if is_own || (is_unverified && has_lease) => {
                        self.registry.renew_lease(&self.name, ttl).await?
                    }
                    _ => return Ok(false),
                }
                Ok::<_, tribune_client::Error>(true)
            };

            // One slow request must not use up the lease.
            let outcome = tokio::time::timeout(interval * 2, renewal).await;
            let outcome =
                outcome.map_or_else(|_| Err("timed out".to_owned()), |it| it.map_err(|error| error.to_string()));
            if let Err(error) = &outcome {
                status.record_failure(error);
                warn!(node = self.name, error, "failed to renew the lease");
            }
            sleep(if outcome == Ok(true) { interval } else { RETRY_PAUSE }).await;
        }
    }
}
