//! Collects the facts for a server's own diagnosis from its memory, which needs neither a token nor a leader.
//!
//! Every server reports on itself and on its links to other datacenters. The datacenter as a whole is the leader's to
//! describe, because only it knows which servers still count. Without a leader, every server describes it.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::time::timeout;
use tribune_api::diagnosis::StatusResponses;
use tribune_api::federation::{FederationBody, FederationDisclosure};
use tribune_api::health::HealthCheck;
use tribune_api::invitation::{EnrolledHostBody, InvitationBody};
use tribune_api::node_lease::{NodeLeaseBody, NodeLeaseRequest};
use tribune_api::operator::{AclReplicationBody, AutopilotState};
use tribune_api::summary::ServiceSummary;
use tribune_api::traffic::TrafficRuleBody;
use tribune_core::federation::ReferenceSearch;
use tribune_core::node_lease::leased_nodes;
use tribune_core::state::{CheckClass, CheckView, NodeClass, ServiceOutline};
use tribune_core::{Authority, DatacenterName, NodeName};
use tribune_http::{AgentOperations, ServerOperations};
use tribune_raft::Replica;

use crate::federation::Federation;
use crate::telemetry::INTERVAL;

/// Reads what `tribune status` would request from this server.
#[derive(Clone)]
pub(crate) struct FactReader {
    pub(crate) node: NodeName,
    pub(crate) datacenter: DatacenterName,
    /// The configured primary datacenter, or `None` without ACLs.
    pub(crate) acl_primary: Option<DatacenterName>,
    pub(crate) replica: Replica,
    pub(crate) federation: Option<Federation>,
    pub(crate) agent: Arc<dyn AgentOperations>,
    pub(crate) server: Arc<dyn ServerOperations>,
}

impl FactReader {
    pub(super) async fn read_facts(&self) -> StatusResponses {
        let replica = &self.replica;
        let own = &self.datacenter;
        // The request of the API would probe quiet links.
        let mut links = match &self.federation {
            Some(federation) => federation.status(),
            None => self.server.federation_status(false).await,
        };
        // Like the stale reads of `tribune status`, this includes what agents have reported without a leader.
        let state = replica.discovery().state();
        let primary =
            self.acl_primary.as_ref().map(|configured| replica.state().federation().primary(configured).clone());
        links.compare_with(&state, own, primary.as_ref() == Some(own));
        let now = SystemTime::now().into();
        let is_secondary = primary.as_ref().is_some_and(|primary| primary != own);
        let caller = &Authority::Unrestricted;
        links.find_unknown_datacenters(ReferenceSearch { state: &state, caller, is_secondary, now });
        let mut responses = StatusResponses {
            datacenter: own.to_string(),
            node: self.node.to_string(),
            has_leader: replica.leader_status().known_leader,
            agent: Some(self.agent.agent_self()),
            federation: Some(FederationBody::new(&links, now, primary.as_ref(), FederationDisclosure::Full)),
            ..StatusResponses::default()
        };
        // A leader that has lost its quorum keeps its last report.
        let report = if responses.has_leader { self.server.autopilot_report() } else { None };
        if responses.has_leader && report.is_none() {
            return responses;
        }

        let view = state.view(&Authority::Unrestricted);
        let critical = view.checks_in(CheckClass::Critical).into_iter();
        let kept = view.checks_in(CheckClass::Kept).into_iter();
        responses.members = self.agent.list_members(false);
        responses.critical = Some(critical.map(describe_check).collect());
        responses.kept = Some(kept.map(describe_check).collect());
        responses.services = state.failing_outlines().iter().map(describe_service).collect();
        responses.traffic_rules = TrafficRuleBody::list(view, own.as_str(), false);
        let Some(report) = report else { return responses };

        let gossip_key = self.server.gossip_key_stage();
        responses.autopilot = Some(AutopilotState { gossip_key, ..AutopilotState::new(&report, &state) });
        responses.acl_replication = self.server.acl_replication().map(AclReplicationBody::from);
        responses.ca = self.server.ca_status();
        responses.stranded = self.server.stranded_instances().await;
        responses.hosts =
            Some(state.acl().hosts().map(|host| EnrolledHostBody::new(host, state.acl(), view)).collect());
        responses.invitations = Some(state.acl().invitations().map(|it| InvitationBody::new(it, now)).collect());
        responses.unmonitored =
            view.nodes_in(&[NodeClass::Unmonitored]).iter().map(|node| node.name().to_string()).collect();
        if leased_nodes(view).next().is_some() {
            responses.leases = list_leases(replica).await.unwrap_or_default();
        }
        responses
    }
}

fn describe_check(CheckView { node, check, service, .. }: CheckView<'_>) -> HealthCheck {
    HealthCheck {
        node: node.value.name.to_string(),
        check_id: check.value.id.to_string(),
        name: check.value.name.to_string(),
        service_name: service.map(|service| service.name.to_string()).unwrap_or_default(),
        service_id: check.value.service_id.as_ref().map(ToString::to_string).unwrap_or_default(),
        notes: check.value.notes.to_string(),
        ..HealthCheck::default()
    }
}

fn describe_service(service: &ServiceOutline) -> ServiceSummary {
    let [passing, warning, critical, maintenance] = <[u32; 4]>::from(service.counts).map(|count| count as usize);
    let name = service.name.to_string();
    ServiceSummary { name, passing, warning, critical, maintenance, ..ServiceSummary::default() }
}

async fn list_leases(replica: &Replica) -> Option<Vec<NodeLeaseBody>> {
    let request = serde_json::to_vec(&NodeLeaseRequest::ListNodeLeases).ok()?;
    let response = timeout(INTERVAL, replica.call_leader(request.into())).await.ok()?.ok()?;
    serde_json::from_slice(&response).ok()
}
