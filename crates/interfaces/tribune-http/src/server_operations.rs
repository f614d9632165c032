//! The operations that the API needs from a server: forwarding, Raft membership, autopilot and gossip keyrings.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Response;
use tribune_api::acl::{SiteUsage, StrandedInstance, UsageQuery};
use tribune_api::ca::CaStatusBody;
use tribune_api::callers::CallersBody;
use tribune_api::clients::RequestedServiceBody;
use tribune_api::coordinate::CoordinateEntry;
use tribune_api::kv_replication::KvCopyBody;
use tribune_api::operator::{GossipKeyStage, KeyringPool, RaftConfigurationBody};
use tribune_api::servers::{DiskUsageBody, ServersBody};
use tribune_core::acl::{AclReplicationStatus, InvitedRole};
use tribune_core::autopilot::AutopilotReport;
use tribune_core::federation::{FederationStatus, RemoteCatalogs};
use tribune_core::kv_replication::{KvCopyFailure, KvOrigin};
use tribune_core::{Authority, DatacenterName, FoldedName, Index, KvKey, NodeName};

use crate::agent_operations::{AgentCaWatch, OperationError};
use crate::forwarded_call::ForwardedCall;

/// The name of a server, and its response.
type ServerResponse = (String, Result<Response<Bytes>, OperationError>);

/// Operations on the server, implemented by the binary. Methods marked "Leader only" are called only on the leader: the
/// API forwards requests that need them.
pub trait ServerOperations: Send + Sync + 'static {
    /// Returns whether this server is the leader of its datacenter.
    fn is_leader(&self) -> bool;

    /// Returns the CA that signs the HTTPS certificates of client agents, or `None` if this node issues none.
    fn agent_ca(&self) -> Option<AgentCaWatch> {
        None
    }

    /// Returns the progress of the last rotation of the built-in CA, or `None` without that CA. Leader only.
    fn ca_status(&self) -> Option<CaStatusBody> {
        None
    }

    /// Starts a rotation of the built-in CA. Leader only.
    fn rotate_ca(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async { Err(OperationError::no_builtin_ca()) })
    }

    /// Makes sure that a server does not lead, and that the others have a quorum without it.
    fn prepare_server_expulsion<'a>(&'a self, _node: &'a NodeName) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async { Err(OperationError::no_builtin_ca()) })
    }

    /// Forwards a request to the leader and returns its response, whatever the status. Returns
    /// [`OperationError::NoLeader`] if there is no leader or it is unreachable.
    fn forward_to_leader(&self, call: ForwardedCall) -> BoxFuture<'_, Result<Response<Bytes>, OperationError>>;

    /// Sends a request to every other server in this datacenter. Returns each server's name and response, whatever the
    /// status. The result is an error for a server that takes longer than `timeout` or that gossip lists as failed.
    fn query_other_servers(&self, call: ForwardedCall, timeout: Duration) -> BoxFuture<'_, Vec<ServerResponse>>;

    /// Returns the rates of lookups that this server knows: of one service with its clients, or of all without them.
    fn recent_clients(&self, service: Option<&FoldedName>) -> Vec<RequestedServiceBody>;

    /// Returns this datacenter's part of the callers of a service. A server that takes longer than `timeout` is a gap.
    fn list_callers<'a>(&'a self, service: &'a FoldedName, timeout: Duration) -> BoxFuture<'a, CallersBody>;

    /// Returns what the servers of this datacenter know about the use of tokens.
    fn token_usage<'a>(&'a self, _query: &'a UsageQuery) -> BoxFuture<'a, SiteUsage> {
        Box::pin(async { SiteUsage::unanswered("this server keeps no record of tokens".to_owned()) })
    }

    /// Returns what each other datacenter knows about the use of global tokens.
    fn remote_token_usage<'a>(&'a self, _query: &'a UsageQuery) -> BoxFuture<'a, Vec<SiteUsage>> {
        Box::pin(async { Vec::new() })
    }

    /// Returns the instances whose token is gone, sorted.
    fn stranded_instances(&self) -> BoxFuture<'_, Vec<StrandedInstance>> {
        Box::pin(async { Vec::new() })
    }

    /// Returns how far this server, as the leader, has rotated the gossip key, or `None` if it never rotates it.
    fn gossip_key_stage(&self) -> Option<GossipKeyStage> {
        None
    }

    /// Describes the gossip members whose nodes `caller` may read, without their disk usage.
    fn list_servers(&self, caller: &Authority) -> ServersBody;

    /// Returns this server's name and disk usage, or `None` if it has no data directory or cannot measure it promptly.
    fn disk_usage(&self) -> BoxFuture<'_, Option<(String, DiskUsageBody)>>;

    /// Returns whether gossip lists an agent for a node, and that agent has not left.
    fn has_agent(&self, node: &NodeName) -> bool;

    /// Asks the agent of a node to start a full sync. Delivery is not guaranteed. The caller bounds the wait.
    fn request_full_sync<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, ()>;

    /// Forwards a request to any server of another datacenter.
    fn forward_to_datacenter<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        call: ForwardedCall,
    ) -> BoxFuture<'a, Result<Response<Bytes>, OperationError>>;

    /// Returns the access to the services of other datacenters, or `None` if this server cannot federate.
    fn remote_catalogs(&self) -> Option<Arc<dyn RemoteCatalogs>>;

    /// Like [`ServerOperations::remote_catalogs`], for reads that other datacenters must not count as uses of a
    /// service.
    fn remote_catalogs_for_inspection(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        self.remote_catalogs()
    }

    /// Like [`ServerOperations::remote_catalogs`], for stale reads that must neither wait nor cause any call. `None` if
    /// there are no such reads.
    fn remote_catalogs_for_delta_bases(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        None
    }

    /// Returns the status of all datacenters, and checks the links that have been quiet for a few seconds. If `waits`,
    /// the status includes the results of those checks.
    fn federation_status(&self, waits: bool) -> BoxFuture<'_, FederationStatus>;

    /// Returns the status of ACL replication, or `None` in the primary datacenter or if ACLs are disabled. Leader only.
    fn acl_replication(&self) -> Option<AclReplicationStatus>;

    /// Waits until the ACL replica has everything that the primary had before this call, or replication is refused.
    /// Returns `false` if this server is not the one that replicates, or stops being it. The caller bounds the wait.
    fn sync_acl_replica(&self) -> BoxFuture<'_, bool>;

    /// Describes the reasons not to make `chosen` the primary of this datacenter, such as ACL changes that it lacks.
    fn find_objections_to_primary<'a>(
        &'a self,
        chosen: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Vec<String>, OperationError>>;

    /// Describes the prefixes that this datacenter copies. Only the leader knows their lag and their failures.
    fn list_kv_copies(&self) -> Vec<KvCopyBody>;

    /// Returns the origin of another datacenter's keys, if it would let this one copy the prefix now.
    fn fetch_kv_origin<'a>(
        &'a self,
        source: &'a DatacenterName,
        prefix: &'a KvKey,
    ) -> BoxFuture<'a, Result<KvOrigin, KvCopyFailure>>;

    /// Returns the Raft membership as known to this server.
    fn raft_membership(&self) -> RaftConfigurationBody;

    /// Removes a server from the Raft cluster, whether or not it is alive. Leader only.
    fn remove_peer<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), OperationError>>;

    /// Transfers leadership to the given server, or to the one with the longest log. Leader only.
    fn transfer_leader<'a>(&'a self, to: Option<&'a str>) -> BoxFuture<'a, Result<(), OperationError>>;

    /// Returns the latest server health report of [`tribune_core::autopilot::Autopilot`], or `None` before its first
    /// round. Leader only.
    fn autopilot_report(&self) -> Option<AutopilotReport>;

    /// Lists or changes the gossip keys on all members of the LAN pool, the only pool with keys. Returns the result per
    /// pool.
    fn run_keyring_command<'a>(
        &'a self,
        operation: &'a KeyringCommand,
    ) -> BoxFuture<'a, Result<Vec<KeyringPool>, OperationError>>;

    /// Returns how a host that is invited in `role` reaches and verifies this datacenter. If the servers cannot enroll
    /// such a host, the error names the missing setting.
    fn invitation_endpoint(&self, role: &InvitedRole) -> Result<InvitationEndpoint, OperationError>;

    /// Returns the other datacenters that are reached through Consul's API, or are listed in `takeover.datacenter`.
    fn consul_datacenters(&self) -> Vec<DatacenterName> {
        Vec::new()
    }

    /// Returns whether this server was initialized with a management token that it has not written to the log yet.
    /// ACL bootstrap is refused meanwhile.
    fn awaits_setup(&self) -> bool {
        false
    }

    /// Returns the index in the ACL bootstrap reset file, if that file exists. Leader only.
    fn bootstrap_reset(&self) -> BoxFuture<'_, Option<Index>>;

    /// Removes the ACL bootstrap reset file. Leader only.
    fn remove_bootstrap_reset(&self) -> BoxFuture<'_, ()>;

    /// Returns the servers of all datacenters with their network coordinates, as measured by this server. Names have no
    /// datacenter suffix.
    fn server_coordinates(&self) -> Vec<(DatacenterName, CoordinateEntry)>;
}

/// The part of an invitation that describes the inviting datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationEndpoint {
    /// The domain in the certificates of the servers.
    pub domain: String,
    /// The servers that redeem the invitation, each as `host:port`. Only the first
    /// [`tribune_api::invitation::INVITATION_ADDRESSES_MAX`] are used.
    pub addresses: Vec<String>,
    /// The hash of the datacenter's CA certificates.
    pub ca_hash: [u8; 32],
}

/// An operation on the gossip keyring. Keys are base64-encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyringCommand {
    /// Lists the keys.
    List,
    /// Installs a key for decrypting packets.
    Install(String),
    /// Makes an installed key the primary key, which encrypts packets.
    Use(String),
    /// Removes a key.
    Remove(String),
}
