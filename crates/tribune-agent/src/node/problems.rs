//! A server's own diagnosis, which it exports as the gauge `tribune.problems`, and from which it announces its findings.
//!
//! The facts come from the server's memory, so this needs neither a token nor a leader. Every server reports on itself
//! and on its links to other datacenters. The datacenter as a whole is the leader's to describe, because only it knows
//! which servers still count. Without a leader, every server describes it.

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tribune_api::diagnosis::{
    AgentFinding, ClusterStatus, DISK_HUNG_MS, ProblemKind, ProblemSeverity, StatusResponses, diagnose,
};
use tribune_api::federation::{FederationBody, FederationDisclosure};
use tribune_api::health::HealthCheck;
use tribune_api::invitation::{EnrolledHostBody, InvitationBody};
use tribune_api::node_lease::{NodeLeaseBody, NodeLeaseRequest};
use tribune_api::operator::{AclReplicationBody, AutopilotState};
use tribune_api::summary::ServiceSummary;
use tribune_core::membership::{AGENT_META_KEY, KEPT_KIND};
use tribune_core::node_lease::lease_ttl;
use tribune_core::state::{CheckView, LIVENESS_CHECK, NodeView, ServiceOutline};
use tribune_core::{Authority, HealthStatus, Index};
use tribune_http::{AgentOperations as _, ServerOperations as _};
use tribune_raft::{DISK_STALL_MAX, Replica};

use super::RunningNode;
use crate::backup::BackupSource;
use crate::telemetry::{self, INTERVAL};

const _: () = assert!(DISK_STALL_MAX.as_millis() == DISK_HUNG_MS as u128);

/// The series that exist from the start, one for each shipped alert, so that health differs from missing data.
const INITIAL_SERIES: [(ProblemKind, ProblemSeverity); 4] = [
    (ProblemKind::DiskFull, ProblemSeverity::Critical),
    (ProblemKind::SlowDisk, ProblemSeverity::Warning),
    (ProblemKind::BackupFailed, ProblemSeverity::Warning),
    (ProblemKind::NodesUnreachable, ProblemSeverity::Warning),
];

impl RunningNode {
    /// Keeps the gauge and the tag with the findings current. Returns only on a client agent.
    pub(crate) async fn export_problems(&self) {
        let Ok(server) = self.require_server() else { return };
        let mut counts = BTreeMap::from(INITIAL_SERIES.map(|series| (series, 0_u32)));
        let mut lags = BTreeMap::new();
        loop {
            sleep(INTERVAL).await;
            self.export_service_counts(&server.replica);
            self.export_kv_copies(&mut lags);
            // A series would keep its last value until it expires.
            counts.values_mut().for_each(|count| *count = 0);
            let mut tag = None;
            // While Consul is in charge, this server's state describes nothing.
            if !self.parts.takeover.is_idle() {
                let mut status = ClusterStatus::from(self.read_facts(&server.replica).await);
                // Each server reports its own, so that an alert names the right host, and no finding is passed around.
                status.findings.retain(|agent, _| *agent == status.node);
                let problems = diagnose(&status, jiff::Timestamp::now());
                for problem in &problems {
                    *counts.entry((problem.kind, problem.severity)).or_default() += 1;
                }
                tag = AgentFinding::to_tag(&status.findings.remove(&status.node).unwrap_or_default(), &problems);
            }
            for ((kind, severity), count) in &counts {
                metrics::gauge!("tribune.problems", "kind" => label(kind), "severity" => label(severity)).set(*count);
            }
            server.local.announce_tag(AgentFinding::TAG, tag).await;
        }
    }

    /// Exports the instances by service and status on the leader, and withdraws them on any other server.
    fn export_service_counts(&self, replica: &Replica) {
        // A leader that has lost its quorum knows no leader.
        let is_leading = replica.cluster().is_leader && replica.leader_status().known_leader;
        let mut services = Vec::new();
        if is_leading && !self.parts.takeover.is_idle() {
            services = replica.state().summaries_after(Index(0), |_| true).unwrap_or_default().changed;
        }
        telemetry::metrics().replace_service_counts(services);
    }

    /// Keeps the status of this server's backups in memory, so that a hung disk stalls neither the gauge nor
    /// `/v1/agent/self`. Returns only if this agent cannot have backups.
    pub(crate) async fn follow_backups(&self) {
        let settings = self.settings.load_full();
        let Some(data_dir) = settings.data_dir.as_ref().filter(|_| settings.cluster.is_server()) else { return };
        loop {
            let data_dir = data_dir.clone();
            let node_id = self.record.id.clone();
            let status = spawn_blocking(move || BackupSource::open(&data_dir, node_id.as_str())?.status()).await;
            *self.backup.lock() = status.ok().and_then(Result::ok);
            sleep(INTERVAL).await;
        }
    }

    pub(super) async fn read_facts(&self, replica: &Replica) -> StatusResponses {
        let own = self.settings.load().datacenter.clone();
        // The request of the API would probe quiet links.
        let mut links = match self.federation() {
            Some(federation) => federation.status(),
            None => self.federation_status(false).await,
        };
        // Like the stale reads of `tribune status`, this includes what agents have reported without a leader.
        let state = replica.discovery().state();
        let primary = self.parts.authorizer.default_policy().map(|_| self.primary_datacenter());
        links.compare_with(&state, &own, primary.as_ref() == Some(&own));
        let now = SystemTime::now().into();
        let mut responses = StatusResponses {
            datacenter: own.to_string(),
            node: self.record.name.to_string(),
            has_leader: replica.leader_status().known_leader,
            agent: Some(self.agent_self()),
            federation: Some(FederationBody::new(&links, now, primary.as_ref(), FederationDisclosure::Full)),
            ..StatusResponses::default()
        };
        // A leader that has lost its quorum keeps its last report.
        let report = self.autopilot_report().filter(|_| responses.has_leader);
        if responses.has_leader && report.is_none() {
            return responses;
        }

        let view = state.view(&Authority::Unrestricted);
        let critical = view.checks().filter(|it| it.check.value.status == HealthStatus::Critical);
        let kept = view.checks().filter(|it| it.check.value.kind == KEPT_KIND);
        responses.members = self.list_members(false);
        responses.critical = Some(critical.map(describe_check).collect());
        responses.kept = Some(kept.map(describe_check).collect());
        let services = state.summaries_after(Index(0), |_| true).unwrap_or_default().changed;
        responses.services = services.iter().map(describe_service).collect();
        let Some(report) = report else { return responses };

        let gossip_key = self.gossip_key_stage();
        responses.autopilot = Some(AutopilotState { gossip_key, ..AutopilotState::new(&report, &state) });
        responses.acl_replication = self.acl_replication().map(AclReplicationBody::from);
        responses.ca = self.ca_status();
        responses.hosts =
            Some(state.acl().hosts().map(|host| EnrolledHostBody::new(host, state.acl(), view)).collect());
        responses.invitations = Some(state.acl().invitations().map(|it| InvitationBody::new(it, now)).collect());
        responses.unmonitored = view.nodes().filter(is_unmonitored).map(|node| node.name().to_string()).collect();
        if view.nodes().any(|node| lease_ttl(node).is_some()) {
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

fn is_unmonitored(node: &NodeView<'_>) -> bool {
    node.check(LIVENESS_CHECK).is_none() && node.node().value.meta.iter().any(|(key, _)| key.as_str() == AGENT_META_KEY)
}

async fn list_leases(replica: &Replica) -> Option<Vec<NodeLeaseBody>> {
    let request = serde_json::to_vec(&NodeLeaseRequest::ListNodeLeases).ok()?;
    let response = timeout(INTERVAL, replica.call_leader(request.into())).await.ok()?.ok()?;
    serde_json::from_slice(&response).ok()
}

/// Returns the name that a kind or a severity has in JSON.
pub(super) fn label(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}
