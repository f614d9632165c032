//! Cluster ids, which keep servers of different clusters apart.
//!
//! The first half of a cluster's id is derived from its datacenter and its initial servers, so that an interrupted
//! bootstrap can be recognized and resumed. The second half is random. A server that bootstraps alone uses a random id.
//!
//! A server without a cluster adopts the id of the first cluster that sends it a log entry or requests its vote, and
//! rejects all other clusters from then on.

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::SetOnce;
use tribune_core::federation::ClusterId;

use crate::config::Config;
use crate::data_directory::RaftDataDirectory;
use crate::wire::RaftEnvelope;

/// Number of hash bytes in an id.
const ID_BYTES: usize = 16;

/// The ids by which servers identify each other: datacenter, server and cluster.
#[derive(Debug)]
pub(crate) struct ClusterIdentity {
    datacenter: String,
    server: String,
    cluster: SetOnce<String>,
    store: ClusterIdStore,
}

/// Where the id of the cluster is stored.
#[derive(Debug)]
pub(crate) enum ClusterIdStore {
    /// Not persisted, for in-memory replicas.
    Nowhere,
    /// In the data directory. The mutex serializes writes.
    Directory(Mutex<RaftDataDirectory>),
    #[cfg(feature = "testing")]
    Simulated(crate::simulation::OpenedSimulatedDisk),
}

impl ClusterIdStore {
    fn read(&self) -> Option<String> {
        match self {
            Self::Nowhere => None,
            Self::Directory(directory) => directory.lock().cluster_id().map(str::to_owned),
            #[cfg(feature = "testing")]
            Self::Simulated(disk) => disk.cluster(),
        }
    }

    fn write(&self, cluster: &str) -> Result<(), std::io::Error> {
        match self {
            Self::Nowhere => Ok(()),
            Self::Directory(directory) => directory.lock().mark_used(cluster).map_err(std::io::Error::other),
            #[cfg(feature = "testing")]
            Self::Simulated(disk) => disk.store_cluster(cluster),
        }
    }
}

impl ClusterIdentity {
    pub(crate) fn new(config: &Config, notes: ClusterIdStore) -> Self {
        Self {
            datacenter: config.datacenter.as_str().to_owned(),
            server: config.server.id.clone(),
            cluster: SetOnce::new_with(notes.read()),
            store: notes,
        }
    }

    /// Returns the cluster id, or an empty string if this server has not joined a cluster yet.
    pub(crate) fn cluster(&self) -> &str {
        self.cluster.get().map_or("", String::as_str)
    }

    /// Waits until this server has joined a cluster, and returns its id.
    pub(crate) async fn wait_joined(&self) -> &str {
        self.cluster.wait().await
    }

    /// Returns the id of a new cluster of these servers, or `None` if this server belongs to a cluster of others.
    pub(crate) fn id_to_bootstrap(&self, servers: &[String], nonce: u64) -> Option<String> {
        let mut derived = cluster_id(&self.datacenter, servers);
        derived.truncate(ID_BYTES);
        match self.cluster() {
            "" => Some(format!("{derived}{nonce:016x}")),
            joined => joined.starts_with(&derived).then(|| joined.to_owned()),
        }
    }

    /// Durably records that this server belongs to `cluster` and has a log from now on. Blocks the thread.
    pub(crate) fn join_cluster(&self, cluster: &str) -> Result<(), std::io::Error> {
        self.store.write(cluster)?;
        // Fails if the cluster is already set, which the comparison below handles.
        let _ = self.cluster.set(cluster.to_owned());
        if self.cluster() == cluster {
            Ok(())
        } else {
            Err(std::io::Error::other("the server joined another cluster meanwhile"))
        }
    }

    /// Wraps a call in an envelope that identifies its sender and recipient.
    pub(crate) fn wrap_call<T>(&self, to: &str, payload: T) -> RaftEnvelope<T> {
        RaftEnvelope {
            cluster: self.cluster().to_owned(),
            datacenter: self.datacenter.clone(),
            from: self.server.clone(),
            to: to.to_owned(),
            payload,
        }
    }

    /// Rejects calls from other clusters or datacenters, and calls addressed to other servers. The error contains the
    /// reason.
    pub(crate) fn check_envelope<T>(&self, envelope: &RaftEnvelope<T>) -> Result<(), String> {
        let RaftEnvelope { cluster, datacenter, from, to, .. } = envelope;
        if *datacenter != self.datacenter {
            return Err(format!(
                "server {from} belongs to datacenter {datacenter:?}, this one to {:?}; servers of different datacenters use the WAN port",
                self.datacenter
            ));
        }
        if *to != self.server {
            return Err(format!(
                "the call is for server {to}, but this is server {}: the address has been reassigned",
                self.server
            ));
        }

        if cluster.is_empty() {
            return Err(format!("server {from} belongs to no cluster yet"));
        }
        match self.cluster() {
            "" => Ok(()),
            own if own == cluster => Ok(()),
            own => Err(format!(
                "server {from} belongs to cluster {cluster}, this one to {own}; first decide which cluster has the data \
                 to keep, and then move the data directories of the other aside, so that its servers can join"
            )),
        }
    }
}

/// Returns an id that is derived from a datacenter and its servers.
pub(crate) fn cluster_id(datacenter: &str, servers: &[String]) -> String {
    let mut servers: Vec<_> = servers.iter().map(String::as_str).collect();
    servers.sort_unstable();
    let text = format!("cluster\n{datacenter}\n{}\n", servers.join("\n"));
    let digest = Sha256::digest(text.as_bytes());
    hex::encode(&digest[..ID_BYTES])
}

/// Returns the new id of a cluster whose membership was manually reset to these servers. It differs from the old id, so
/// that excluded servers can no longer participate. It counts the recoveries, so that others can tell which is the latest.
pub(crate) fn recovered_cluster_id(cluster: &str, servers: &[String]) -> String {
    let recoveries = ClusterId(cluster.into()).rebuild().saturating_add(1);
    let derived = ClusterId(cluster_id(&format!("recovered from {cluster}"), servers).into());
    derived.with_rebuild(recoveries).to_string()
}

#[cfg(test)]
mod tests {
    use tribune_core::NodeName;

    use super::*;
    use crate::config::{ReplicaStorage, ServerInfo};

    /// A server of `dc1` that belongs to this cluster, or to none.
    fn identity(server: &str, cluster: Option<&str>) -> ClusterIdentity {
        let name = NodeName::new(server).unwrap();
        let info = ServerInfo { id: server.to_owned(), name, address: ([127, 0, 0, 1], 8300).into() };
        let identity = ClusterIdentity::new(&Config::new(ReplicaStorage::Memory, info), ClusterIdStore::Nowhere);
        cluster.map(|cluster| identity.join_cluster(cluster)).transpose().unwrap();
        identity
    }

    #[test]
    fn envelope_check_rejects_wrong_sender_or_recipient() {
        let check = |from: &ClusterIdentity, to: &str, at: &ClusterIdentity| {
            at.check_envelope(&from.wrap_call(to, ())).map_err(|mismatch| mismatch.to_string())
        };
        let one = identity("one", Some("aa"));
        let two = identity("two", Some("aa"));
        assert_eq!(check(&one, "two", &two), Ok(()));
        assert_eq!(check(&one, "two", &identity("two", None)), Ok(()), "a new server is accepted");

        let refused = |from: &ClusterIdentity, to: &str, at: &ClusterIdentity, cause: &str| {
            let reason = check(from, to, at).unwrap_err();
            assert!(reason.contains(cause), "{reason}");
        };
        refused(&identity("new", None), "two", &two, "server new belongs to no cluster yet");
        refused(&one, "three", &two, "the call is for server three, but this is server two");
        refused(&identity("odd", Some("bb")), "two", &two, "server odd belongs to cluster bb, this one to aa");
        let far = ClusterIdentity { datacenter: "dc2".to_owned(), ..identity("far", Some("aa")) };
        refused(&far, "two", &two, "server far belongs to datacenter \"dc2\", this one to \"dc1\"");
    }

    #[test]
    fn a_rebuilt_cluster_gets_a_new_id_and_an_interrupted_bootstrap_keeps_its_own() {
        let servers = ["one", "two", "three"].map(str::to_owned);
        let first = identity("one", None).id_to_bootstrap(&servers, 1).unwrap();
        assert_ne!(identity("one", None).id_to_bootstrap(&servers, 2).unwrap(), first);
        let interrupted = identity("one", Some(&first));
        assert_eq!(interrupted.id_to_bootstrap(&servers, 2), Some(first));
        assert_eq!(interrupted.id_to_bootstrap(&servers[..2], 1), None);
    }

    #[tokio::test]
    async fn cluster_id_cannot_change_after_joining() {
        let server = identity("one", None);
        assert_eq!(server.cluster(), "");
        let (joined, ()) = tokio::join!(server.wait_joined(), async { server.join_cluster("aa").unwrap() });
        assert_eq!(joined, "aa");
        assert!(server.join_cluster("aa").is_ok() && server.join_cluster("bb").is_err());
        assert_eq!(server.cluster(), "aa");
    }
}
