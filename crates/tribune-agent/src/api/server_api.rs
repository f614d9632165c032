//! Operator actions on a server: Raft, autopilot, gossip keys and other datacenters.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::join_all;
use http::{Request, Response};
use http_body_util::Full;
use tokio::time::Instant;
use tribune_api::acl::{SiteUsage, StrandedInstance, UsageQuery};
use tribune_api::ca::CaStatusBody;
use tribune_api::callers::CallersBody;
use tribune_api::clients::RequestedServiceBody;
use tribune_api::coordinate::CoordinateEntry;
use tribune_api::error::NO_PATH_TO_DATACENTER;
use tribune_api::kv_replication::KvCopyBody;
use tribune_api::operator::{GossipKeyStage, KeyringPool, RaftConfigurationBody, RaftServerBody};
use tribune_api::servers::{DiskUsageBody, ServersBody};
use tribune_core::acl::{Access, AclReplicationStatus, InvitedRole, Resource};
use tribune_core::autopilot::AutopilotReport;
use tribune_core::coordinate::Coordinate;
use tribune_core::federation::{FederationStatus, RemoteCatalogs};
use tribune_core::kv_replication::{KvCopyFailure, KvOrigin};
use tribune_core::{
    Authority, CallError, DatacenterName, FoldedName, ForeignCatalogs as _, Index, KvKey, NodeName, Timestamp,
};
use tribune_federation::forward_to_consul;
use tribune_gossip::{GossipPool, KeyringError, KeyringReport, MemberStatus};
use tribune_http::{ForwardedCall, InvitationEndpoint, KeyringCommand, OperationError, ServerOperations};
use tribune_net::{BODY_STALL_MAX, NodeTransport as _, REQUEST_TIME_MAX, RemoteBody, collect_body, remote_body};
use tribune_rpc::write_origin;
use tribune_takeover::ConsulDatacenters;

use super::host_error;
use super::invitations::InvitationEndpoints;
use crate::callers::CallerLog;
use crate::federation::kv_replication::status::KvCopyStatus;
use crate::federation::{Federation, NO_FEDERATION, local_status};
use crate::gossip::sync_requests::SyncRequests;
use crate::identity::ca::rotation::{CaRotation, is_held_by_expelled};
use crate::leader::{read_bootstrap_reset, remove_bootstrap_reset};
use crate::membership;
use crate::server::ServerAgent;
use crate::server::disk_usage::measure_disk_usage;
use crate::setup::is_setup_pending;
use crate::token_usage::ask_other_datacenters;

/// Maximum response size of a forwarded call, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The operations that only a server has.
pub(crate) struct ServerApi {
    pub(crate) server: ServerAgent,
    pub(crate) federation: Option<Federation>,
    /// The datacenters that are reached through Consul's API.
    pub(crate) consul_datacenters: Option<Arc<ConsulDatacenters>>,
    /// `None` without the built-in CA.
    pub(crate) ca_rotation: Option<CaRotation>,
    pub(crate) invitations: InvitationEndpoints,
    pub(crate) sync_requests: SyncRequests,
    pub(crate) kv_copies: KvCopyStatus,
    pub(crate) callers: Arc<CallerLog>,
    pub(crate) data_dir: Option<PathBuf>,
    /// The primary until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    pub(crate) has_retry_join_wan: bool,
    pub(crate) is_rehearsal: bool,
}

impl ServerOperations for ServerApi {
    fn is_leader(&self) -> bool {
        self.server.replica.cluster().is_leader
    }

    fn agent_ca(&self) -> Option<tribune_http::AgentCaWatch> {
        self.server.agent_ca.as_ref().map(|store| store.active())
    }

    fn ca_status(&self) -> Option<CaStatusBody> {
        let rotation = self.ca_rotation.as_ref()?;
        let ca = rotation.builtin.current();
        let version = ca.version;
        let datacenters =
            self.federation.as_ref().map(|federation| federation.outdated_datacenters(version.generation));
        Some(CaStatusBody {
            generation: version.generation,
            rotating: version.is_rotating() || is_held_by_expelled(&ca, &rotation.server.replica.state()),
            outdated_hosts: rotation.outdated_hosts(version),
            outdated_datacenters: datacenters.unwrap_or_default(),
        })
    }

    fn rotate_ca(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async move {
            let rotation = self.ca_rotation.as_ref().ok_or_else(OperationError::no_builtin_ca)?;
            rotation.start().await.map_err(|error| OperationError::Failed(format!("{error:#}")))
        })
    }

    fn prepare_server_expulsion<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move { self.server.local.prepare_expulsion(node).await.map_err(OperationError::BadRequest) })
    }

    fn invitation_endpoint(&self, role: &InvitedRole) -> Result<InvitationEndpoint, OperationError> {
        self.invitations.describe(role)
    }

    fn consul_datacenters(&self) -> Vec<DatacenterName> {
        self.consul_datacenters.iter().flat_map(|datacenters| datacenters.names()).collect()
    }

    fn awaits_setup(&self) -> bool {
        self.data_dir.as_deref().is_some_and(is_setup_pending)
    }

    fn forward_to_leader(&self, call: ForwardedCall) -> BoxFuture<'_, Result<Response<Bytes>, OperationError>> {
        Box::pin(async move {
            let server = &self.server;
            let leader = server.replica.cluster().leader;
            let leader = leader.ok_or_else(|| OperationError::NoLeader("this server knows no leader".to_owned()))?;
            let is_read = call.method.is_safe();
            let request = build_request(call)?;
            let deadline = Instant::now() + REQUEST_TIME_MAX;
            match server.local.rpc_client.send(&server.local.current_endpoint(&leader), request, deadline).await {
                Ok(response) => collect_response(response).await,
                Err(CallError::NotSent(reason)) => Err(OperationError::NoLeader(reason)),
                Err(CallError::Unknown(reason)) if is_read => Err(OperationError::NoLeader(reason)),
                Err(error) => Err(host_error(error)),
            }
        })
    }

    fn query_other_servers(
        &self,
        call: ForwardedCall,
        timeout: Duration,
    ) -> BoxFuture<'_, Vec<(String, Result<Response<Bytes>, OperationError>)>> {
        Box::pin(async move {
            let server = &self.server;
            let members = self.server.local.pool.members();
            let cluster = server.replica.cluster();
            let others = cluster.servers.iter().map(|it| &it.server).filter(|it| it.id != server.local.own_info.id);
            let deadline = Instant::now() + timeout;
            let responses = others.map(async |other| {
                let member = members.iter().find(|member| member.id == other.id);
                let response = async {
                    if member.is_some_and(|member| member.status == MemberStatus::Failed) {
                        return Err(host_error("gossip lists the server as failed"));
                    }
                    let request = build_request(call.clone())?;
                    let sent =
                        server.local.rpc_client.send(&server.local.current_endpoint(other), request, deadline).await;
                    collect_response(sent.map_err(host_error)?).await
                };
                let response = tokio::time::timeout_at(deadline, response).await;
                let response = response.unwrap_or_else(|_| Err(host_error(format!("no response within {timeout:?}"))));
                (member.map_or(&other.id, |member| &member.name).clone(), response)
            });
            join_all(responses).await
        })
    }

    fn recent_clients(&self, service: Option<&FoldedName>) -> Vec<RequestedServiceBody> {
        self.callers.recent_clients(service)
    }

    fn list_callers<'a>(&'a self, service: &'a FoldedName, timeout: Duration) -> BoxFuture<'a, CallersBody> {
        Box::pin(self.callers.list_callers(&self.server.local, service, timeout))
    }

    fn token_usage<'a>(&'a self, query: &'a UsageQuery) -> BoxFuture<'a, SiteUsage> {
        Box::pin(self.server.token_usage.list(query, |_| true))
    }

    fn remote_token_usage<'a>(&'a self, query: &'a UsageQuery) -> BoxFuture<'a, Vec<SiteUsage>> {
        Box::pin(async move {
            let transport = self.federation.as_ref().map(|federation| federation.forwarder.datacenter_transport());
            let status = self.federation_status(false).await;
            ask_other_datacenters(transport.as_deref(), &status, query).await
        })
    }

    fn stranded_instances(&self) -> BoxFuture<'_, Vec<StrandedInstance>> {
        Box::pin(self.server.token_usage.list_stranded())
    }

    fn gossip_key_stage(&self) -> Option<GossipKeyStage> {
        Some(self.server.key_rotation.as_ref()?.stage())
    }

    fn list_servers(&self, caller: &Authority) -> ServersBody {
        let members = self.server.local.pool.members();
        let mut body = ServersBody::default();
        let present = members.iter().filter(|member| member.status != MemberStatus::Left);
        for member in present.filter(|member| caller.allows(Resource::Node, &member.name, Access::Read)) {
            *body.versions.entry(membership::release(member).to_owned()).or_default() += 1;
            body.servers.extend(membership::is_server(member).then(|| membership::api_server(member)));
        }
        body
    }

    fn disk_usage(&self) -> BoxFuture<'_, Option<(String, DiskUsageBody)>> {
        Box::pin(async move {
            let data_dir = self.data_dir.clone()?;
            Some((self.server.local.own_info.name.to_string(), measure_disk_usage(data_dir).await?))
        })
    }

    fn has_agent(&self, node: &NodeName) -> bool {
        self.sync_requests.member_of_node(node).is_some()
    }

    fn request_full_sync<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.sync_requests.send_sync_request(node).await;
        })
    }

    fn forward_to_datacenter<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        call: ForwardedCall,
    ) -> BoxFuture<'a, Result<Response<Bytes>, OperationError>> {
        Box::pin(async move {
            if let Some(on_consul) = &self.consul_datacenters
                && on_consul.contains(datacenter)
            {
                let request = build_request(call.clone())?.map(Body::from);
                let replica = &self.server.replica;
                let send = |request| forward_to_consul(replica, request, |it| on_consul.forward(datacenter, it));
                if let Ok(response) = Box::pin(on_consul.send_unless_linked(datacenter, request, send)).await {
                    return collect_response(response.map(remote_body)).await;
                }
            }
            let federation = self.federation.as_ref().ok_or_else(|| host_error(NO_PATH_TO_DATACENTER))?;
            let request = build_request(call)?.map(Full::new);
            collect_response(federation.forwarder.handle(datacenter, request).await).await
        })
    }

    fn remote_catalogs(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        Some(Arc::new(self.federation.as_ref()?.mirror.clone()))
    }

    fn remote_catalogs_for_inspection(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        Some(Arc::new(self.federation.as_ref()?.mirror.for_inspection()))
    }

    fn remote_catalogs_for_delta_bases(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        Some(Arc::new(self.federation.as_ref()?.mirror.for_delta_bases()))
    }

    fn federation_status(&self, waits: bool) -> BoxFuture<'_, FederationStatus> {
        Box::pin(async move {
            let Some(federation) = &self.federation else {
                let local = &self.server.local;
                let mut status = local_status(local.datacenter.clone(), &local.pool, &local.own_info.id);
                status.join_failure = self.has_retry_join_wan.then(|| NO_FEDERATION.to_owned());
                status.is_rehearsal = self.is_rehearsal;
                status.consul_datacenters = self.consul_datacenters();
                return status;
            };
            federation.links.check(waits).await;
            federation.status()
        })
    }

    fn acl_replication(&self) -> Option<AclReplicationStatus> {
        let primary = self.server.replica.state().federation().primary(&self.configured_primary).clone();
        if primary == self.server.local.datacenter || self.server.authorizer.default_policy().is_none() {
            return None;
        }
        if self.is_rehearsal {
            return None;
        }
        let status = self.federation.as_ref().map(|federation| federation.acl_replication.load());
        Some(status.unwrap_or_else(|| AclReplicationStatus {
            last_error: Some((Timestamp(0), NO_FEDERATION.to_owned())),
            ..AclReplicationStatus::new(primary)
        }))
    }

    fn sync_acl_replica(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match &self.federation {
                Some(federation) if self.acl_replication().is_some() => federation.acl_replication.sync().await,
                _ => true,
            }
        })
    }

    fn find_objections_to_primary<'a>(
        &'a self,
        chosen: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Vec<String>, OperationError>> {
        Box::pin(async move {
            let Some(federation) = &self.federation else { return Ok(Vec::new()) };
            let replica = &self.server.replica;
            let own = &federation.own_datacenter;
            federation.forwarder.find_objections_to_primary(chosen, own, replica).await.map_err(host_error)
        })
    }

    fn list_kv_copies(&self) -> Vec<KvCopyBody> {
        self.kv_copies.describe_kv_copies()
    }

    fn fetch_kv_origin<'a>(
        &'a self,
        source: &'a DatacenterName,
        prefix: &'a KvKey,
    ) -> BoxFuture<'a, Result<KvOrigin, KvCopyFailure>> {
        Box::pin(async move {
            self.federation.as_ref().ok_or(KvCopyFailure::NotFederated)?.forwarder.fetch_kv_origin(source, prefix).await
        })
    }

    fn raft_membership(&self) -> RaftConfigurationBody {
        let server = &self.server;
        let cluster = server.replica.cluster();
        let members = self.server.local.pool.members();
        let name_of = |id: &str| members.iter().find(|member| member.id == id).map(|member| member.name.clone());
        let servers = cluster.servers.iter().map(|it| RaftServerBody {
            id: it.server.id.clone(),
            node: name_of(&it.server.id).unwrap_or_else(|| "(unknown)".to_owned()),
            address: server.local.current_endpoint(&it.server).address.to_string(),
            leader: cluster.leader.as_ref().is_some_and(|leader| leader.id == it.server.id),
            protocol_version: "3".to_owned(),
            voter: it.voter,
            last_index: it.last_log.map(|index| index.0),
        });
        RaftConfigurationBody { servers: servers.collect(), index: 0 }
    }

    fn remove_peer<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move { self.server.replica.admin().remove_server(id).await.map_err(host_error) })
    }

    fn transfer_leader<'a>(&'a self, to: Option<&'a str>) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move { self.server.replica.admin().transfer_leader(to).await.map_err(host_error) })
    }

    fn autopilot_report(&self) -> Option<AutopilotReport> {
        let report = self.server.health_report.load_full()?;
        Some(AutopilotReport::clone(&report))
    }

    fn bootstrap_reset(&self) -> BoxFuture<'_, Option<Index>> {
        Box::pin(async move {
            let data_dir = self.data_dir.clone()?;
            read_bootstrap_reset(&data_dir).await
        })
    }

    fn remove_bootstrap_reset(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(data_dir) = &self.data_dir {
                remove_bootstrap_reset(data_dir).await;
            }
        })
    }

    /// Applies only to the LAN pool. Traffic between datacenters uses mTLS and has no keys of its own. Clients expect a
    /// WAN pool with the same keys, so the result is also reported as that.
    fn run_keyring_command<'a>(
        &'a self,
        operation: &'a KeyringCommand,
    ) -> BoxFuture<'a, Result<Vec<KeyringPool>, OperationError>> {
        Box::pin(async move {
            let datacenter = self.server.local.datacenter.to_string();
            match (apply_keyring_command(&self.server.local.pool, operation).await, operation) {
                // A partial listing reports the unresponsive members along with the keys of the others.
                (Ok(report), _) | (Err(KeyringError::Partial { report, .. }), KeyringCommand::List) => {
                    let lan = pool_keys(datacenter, report);
                    Ok(vec![KeyringPool { wan: true, ..lan.clone() }, lan])
                }
                (Err(KeyringError::NotEncrypted), _) => {
                    let reason = "Keyring is empty (encryption not enabled)".to_owned();
                    let messages = BTreeMap::from([(self.server.local.own_info.name.to_string(), reason)]);
                    Err(keyring_failure(&datacenter, "1/1 nodes reported failure", &messages))
                }
                (Err(error), _) => Err(keyring_failure(&datacenter, &error.to_string(), error.messages())),
            }
        })
    }

    fn server_coordinates(&self) -> Vec<(DatacenterName, CoordinateEntry)> {
        let entry = |node: &str, coordinate: Coordinate| CoordinateEntry {
            node: node.to_owned(),
            segment: String::new(),
            coord: (&coordinate).into(),
        };
        let own = self.server.local.datacenter.clone();
        let Some(federation) = &self.federation else {
            return vec![(own, entry(self.server.local.own_info.name.as_str(), Coordinate::unknown()))];
        };
        let located = |member: &tribune_gossip::GossipMember| {
            let suffix = format!(".{}", member.datacenter);
            let node = member.name.strip_suffix(&suffix).unwrap_or(&member.name);
            let coordinate = wan_coordinate(member.datacenter == own, member.round_trip)?;
            Some((member.datacenter.clone(), entry(node, coordinate)))
        };
        federation.members().iter().filter_map(located).collect()
    }
}

/// Returns the coordinate of a datacenter's servers. The local ones are the origin; others need a measurement.
fn wan_coordinate(is_local: bool, round_trip: Option<Duration>) -> Option<Coordinate> {
    round_trip.map(Coordinate::at_distance).or_else(|| is_local.then(Coordinate::unknown))
}

fn build_request(call: ForwardedCall) -> Result<Request<Bytes>, OperationError> {
    let mut request = Request::new(call.body);
    *request.method_mut() = call.method;
    *request.uri_mut() = call.path_and_query.parse().map_err(host_error)?;
    *request.headers_mut() = call.headers;
    // Servers of this datacenter get the request as it is; the forwarder to other datacenters reads the extension.
    write_origin(request.headers_mut(), &call.origin);
    request.extensions_mut().insert(call.origin);
    Ok(request)
}

async fn collect_response(response: Response<RemoteBody>) -> Result<Response<Bytes>, OperationError> {
    let (head, body) = response.into_parts();
    let body = collect_body(body, RESPONSE_BYTES_MAX, BODY_STALL_MAX).await.map_err(host_error)?;
    let mut reply = Response::new(body);
    *reply.status_mut() = head.status;
    *reply.headers_mut() = head.headers;
    Ok(reply)
}

async fn apply_keyring_command(pool: &GossipPool, operation: &KeyringCommand) -> Result<KeyringReport, KeyringError> {
    match operation {
        KeyringCommand::List => pool.keyring_list().await,
        KeyringCommand::Install(key) => pool.keyring_install(key).await,
        KeyringCommand::Use(key) => pool.keyring_use(key).await,
        KeyringCommand::Remove(key) => pool.keyring_remove(key).await,
    }
}

/// Formats a keyring error and the per-member errors in Consul's multi-error format.
fn keyring_failure(datacenter: &str, error: &str, messages: &BTreeMap<String, String>) -> OperationError {
    let all = [format!("{datacenter} (LAN) error: {error}")].into_iter();
    let all = all.chain(messages.iter().map(|(node, reason)| format!("{node}: {reason}")));
    let count = if messages.is_empty() { "1 error".to_owned() } else { format!("{} errors", messages.len() + 1) };
    host_error(format!("{count} occurred:\n{}\n", all.map(|line| format!("\t* {line}\n")).collect::<String>()))
}

fn pool_keys(datacenter: String, report: KeyringReport) -> KeyringPool {
    let KeyringReport { nodes, keys, primary_keys, messages, .. } = report;
    KeyringPool { datacenter, messages, keys, primary_keys, num_nodes: nodes, ..KeyringPool::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmeasured_datacenter_has_no_coordinate() {
        let far = Duration::from_millis(80);
        assert_eq!(wan_coordinate(false, Some(far)), Some(Coordinate::at_distance(far)));
        assert_eq!(wan_coordinate(false, None), None);
        assert_eq!(wan_coordinate(true, None), Some(Coordinate::unknown()));
    }
}
