//! `/v1/operator/…`, and what the API needs of the whole server: forwarding requests to other servers, changing the
//! Raft membership, the autopilot's report, the keyrings of gossip.

mod autopilot;
mod keyring;
mod raft;

use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use bytes::Bytes;
use http::Response;
use tribune_api::coordinate::CoordinateEntry;
use tribune_api::operator::{KeyringPool, RaftConfigurationBody};
use tribune_core::acl::AclReplicationStatus;
use tribune_core::autopilot::AutopilotReport;
use tribune_core::{DatacenterName, Index};

use crate::agent_operations::OperationError;
use crate::extract::Guarded;
use crate::forwarding::ForwardedCall;
use crate::server_context::ServerContext;

/// Operations of the server behind the API; the program implements them. Methods marked "on the leader" are called
/// there only: the API forwards requests that need them to the leader.
#[async_trait]
pub trait ServerOperations: Send + Sync + 'static {
    /// Whether this server leads its datacenter.
    fn is_leader(&self) -> bool;

    /// The CA that signs the HTTPS certificates of client agents; `None` if this node issues none.
    fn agent_ca(&self) -> Option<crate::AgentCaWatch> {
        None
    }

    /// Forwards a request to the leader and returns its response, whatever the status. [`OperationError::Failed`] with
    /// Consul's text when there is no leader or it cannot be reached.
    async fn forward_to_leader(&self, call: ForwardedCall) -> Result<Response<Bytes>, OperationError>;

    /// Sends a request to each other server of this datacenter. With the name of each comes its response, whatever the
    /// status.
    async fn ask_other_servers(&self, call: ForwardedCall) -> Vec<(String, Result<Response<Bytes>, OperationError>)>;

    /// Forwards a request to any server of another datacenter.
    async fn forward_to_datacenter(
        &self,
        datacenter: &DatacenterName,
        call: ForwardedCall,
    ) -> Result<Response<Bytes>, OperationError>;

    /// All known datacenters with this one, the nearest first. With each the median of the round trips to its servers,
    /// zero for this one; those of which none was measured come last.
    fn datacenter_distances(&self) -> Vec<(DatacenterName, Option<Duration>)>;

    /// Whether another datacenter is known to have no instance of a service that is passing or warning. `false`
    /// when that is not certain.
    fn has_no_healthy_instance(&self, datacenter: &DatacenterName, service: &str) -> bool;

    /// How the copy of the primary datacenter's access control is doing; `None` where there is nothing to copy: in the
    /// primary datacenter, and without access control. On the leader.
    fn acl_replication(&self) -> Option<AclReplicationStatus>;

    /// The members of the Raft cluster as this server knows them.
    fn raft_membership(&self) -> RaftConfigurationBody;

    /// Removes a server from the Raft cluster, dead or alive. On the leader.
    async fn remove_peer(&self, id: &str) -> Result<(), OperationError>;

    /// Transfers the leadership to the given server, or to the one with the longest log. On the leader.
    async fn transfer_leader(&self, to: Option<&str>) -> Result<(), OperationError>;

    /// The last report of [`tribune_core::autopilot::Autopilot`] on the health of the servers; `None` before its first
    /// round. On the leader.
    fn autopilot_report(&self) -> Option<AutopilotReport>;

    /// Lists or changes the keys of gossip on all members of the LAN pool; there are no others. Returns the result of
    /// each pool.
    async fn run_keyring_command(&self, operation: &KeyringCommand) -> Result<Vec<KeyringPool>, OperationError>;

    /// The number in the file that allows another first token, if there is such a file. On the leader.
    async fn bootstrap_reset(&self) -> Option<Index>;

    /// Removes that file. On the leader.
    async fn remove_bootstrap_reset(&self);

    /// The servers of all datacenters with their network coordinates, as this server measures them. Their names are
    /// without the datacenter.
    fn server_coordinates(&self) -> Vec<(DatacenterName, CoordinateEntry)>;
}

/// What to do with the keys of gossip. Keys are given in base64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyringCommand {
    /// List them.
    List,
    /// Add one that decrypts packets.
    Install(String),
    /// Make an installed one the primary key, which encrypts packets.
    Use(String),
    /// Remove one.
    Remove(String),
}

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    raft::routes().merge(autopilot::routes()).merge(keyring::routes())
}
