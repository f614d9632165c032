//! Redeems invitations: those of hosts on the RPC port, and those of datacenters on the WAN port.
//!
//! Callers have no certificate. A request is judged on this server's own state first, so without the secret of an
//! invitation it costs one hash and never reaches the leader.

mod confirmation;
#[cfg(test)]
mod fuzz;
mod idle_names;

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{debug, info, warn};
use tribune_core::acl::{
    AUTHORITIES_MAX, AclChange, AclRefusal, Applicant, DatacenterApplicant, Enrollment, EnrollmentRefusal,
    HostApplicant, HostCredential, HostPublicKey, InvitedRole, SecretHash,
};
use tribune_core::{Authority, ChangeAuthor, Command, CommandOutcome, CommandRefusal, DatacenterName, LogThrottle};
use tribune_federation::Links;
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_net::{CaHistory, ClientAddress, TlsCredentials};
use tribune_raft::Replica;
use tribune_rpc::NodeCall;

use super::clock_check::DatacenterTime;
use super::enrollment_messages::{
    ApplicantClaims, ConfirmationRequest, EnrollmentRequest, EnrollmentResponse, HostGrant, OfferedAuthorities,
    PortCheckRequest, PortCheckResponse, check_node_labels,
};
use super::host_caller::gossip_addresses;
use super::port_check::{PortReport, ServerPorts};
use super::refused_hosts::RefusedHosts;
use crate::backup::{BackupSecret, read_backup_secret};
use crate::config::settings::Settings;
use crate::identity::ca::builtin_ca::BuiltinCa;
use crate::identity::known_servers::ConfirmedServer;
use crate::membership;
use crate::rpc_message::{RpcRefusal, encode_message, read_message};

/// Why a copy from `init -restore -rehearse` neither invites nor joins another datacenter.
pub(crate) const REHEARSAL_NEVER_FEDERATES: &str = "this is a rehearsal copy, which never connects to another \
    datacenter. To replace a lost datacenter, remove the copy with `tribune reset -force`, and restore the backup \
    without -rehearse";

/// Maximum total size of a datacenter's CA certificates, which every other datacenter stores. An RSA one has 1.5 kB.
const AUTHORITIES_BYTES_MAX: usize = 8 << 10;

/// Limits the sockets that joining hosts make this server open, at two for each check.
static PORT_CHECKS: Semaphore = Semaphore::const_new(64);

/// The port at which a request has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnrollmentPort {
    Rpc,
    Wan,
}

/// A server's side of enrollment.
pub(crate) struct EnrollmentService {
    pub(crate) settings: Arc<Settings>,
    pub(crate) replica: Replica,
    pub(crate) lan_pool: GossipPool,
    /// `None` without a WAN port.
    pub(crate) links: Option<Links>,
    /// `None` without TLS.
    pub(crate) credentials: Option<TlsCredentials>,
    pub(crate) builtin_ca: Option<Arc<BuiltinCa>>,
    pub(crate) refused_hosts: Arc<RefusedHosts>,
    pub(crate) refusal_throttle: Mutex<LogThrottle<Instant>>,
}

impl EnrollmentPort {
    fn check_applicant(self, applicant: &Applicant) -> Result<(), EnrollmentRefusal> {
        match (applicant, self) {
            (Applicant::Host(_), Self::Rpc) | (Applicant::Datacenter(_), Self::Wan) => Ok(()),
            _ => Err(EnrollmentRefusal::Altered),
        }
    }
}

impl EnrollmentService {
    /// Returns the CA certificates that an invitation for `role` vouches for, or what this server lacks to redeem one.
    pub(crate) fn authorities_for(&self, role: &InvitedRole) -> Result<Vec<Vec<u8>>, String> {
        let authorities = self.authorities();
        let primary = self.primary_datacenter();
        let is_host = !matches!(role, InvitedRole::Datacenter { .. });
        if !is_host && self.builtin_ca.as_ref().is_some_and(|builtin| builtin.is_rehearsal()) {
            return Err(REHEARSAL_NEVER_FEDERATES.to_owned());
        }
        let missing = if !self.settings.acl.enabled {
            "acl.enabled".to_owned()
        } else if authorities.is_empty() {
            "a certificate; `tribune init` sets up a datacenter that has one".to_owned()
        } else if !are_within_limits(&authorities) {
            format!("a ca_file with at most {AUTHORITIES_MAX} CAs")
        } else if is_host && !self.lan_pool.is_encrypted() {
            "a gossip key (encrypt)".to_owned()
        } else {
            match role {
                InvitedRole::Client if !self.settings.tls.trust.issues_certificates() => {
                    "auto_encrypt.allow_tls".to_owned()
                }
                InvitedRole::Server if self.builtin_ca.is_none() => {
                    "the built-in CA of `tribune init`; with your own, use `tribune tls cert create -server`".to_owned()
                }
                InvitedRole::Datacenter { .. } if self.links.is_none() => "a WAN port (ports.serf_wan)".to_owned(),
                InvitedRole::Datacenter { .. } if primary != self.settings.datacenter => {
                    format!("a server of the primary, {primary}")
                }
                _ => return Ok(authorities),
            }
        };
        Err(format!("an invitation for a {role} needs {missing}"))
    }

    /// Responds to [`NodeCall::Enroll`], or to one of the calls with which `join` prepares it.
    pub(crate) async fn respond(
        &self,
        call: NodeCall,
        port: EnrollmentPort,
        request: Request,
    ) -> Result<Vec<u8>, RpcRefusal> {
        if request.method() != Method::POST {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "calls between nodes must use POST".to_owned()));
        }
        if call == NodeCall::Authorities {
            // An invitation from before a rotation has the hash of an earlier root.
            let certificates = self.rotated_ca().map_or_else(|| self.authorities(), |history| history.roots());
            let is_confirmed = self.replica.cluster().servers.iter().filter(|it| it.voter).count() >= 3;
            let time = tribune_clock::agreed_time().ok().map(|now| DatacenterTime { now, is_confirmed });
            return encode_message(&OfferedAuthorities { certificates, time });
        }

        let source = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let key = request.extensions().get::<HostPublicKey>().cloned();
        if call == NodeCall::CheckPorts {
            let request: PortCheckRequest = read_message(call, request).await?;
            let claims = request.enrollment.applicant.clone();
            let response = Box::pin(self.check_ports(request, key.clone())).await;
            if let Ok(Err(refusal)) = &response {
                self.report_refusal(refusal, &claims, key.as_ref(), source);
            }
            return encode_message(&response);
        }
        if call == NodeCall::ConfirmEnrollment {
            let request: ConfirmationRequest = read_message(call, request).await?;
            let claims = request.enrollment.applicant.clone();
            let response = Box::pin(self.confirm(request, key.clone(), port, source)).await;
            // The other refusals are ordinary answers to this question.
            if let Ok(Err(refusal @ EnrollmentRefusal::Altered)) = &response {
                self.report_refusal(refusal, &claims, key.as_ref(), source);
            }
            return encode_message(&response);
        }
        let request: EnrollmentRequest = read_message(call, request).await?;
        let claims = request.applicant.clone();
        let response = self.enroll(request, key.clone(), port, source).await;
        if let Ok(Err(refusal)) = &response {
            self.report_refusal(refusal, &claims, key.as_ref(), source);
        }
        encode_message(&response)
    }

    fn report_refusal(
        &self,
        refusal: &EnrollmentRefusal,
        claims: &ApplicantClaims,
        key: Option<&HostPublicKey>,
        source: Option<IpAddr>,
    ) {
        // A restore deletes all invitations, so no warning about one explains why the new hosts of a group fail.
        if let (EnrollmentRefusal::Unknown(_), ApplicantClaims::Host { node, is_server: false, .. }) = (refusal, claims)
            && let (Some(key), Some(address)) = (key, source)
        {
            self.refused_hosts.note(node.as_str(), key, address, self.replica.state().acl());
        }
        metrics::counter!("tribune.enrollment.refused", "reason" => refusal.label()).increment(1);
        let admitted = self.refusal_throttle.lock().admit((), Instant::now());
        if let Some(more) = admitted {
            warn!(?source, reason = %refusal, more, "rejected an invitation");
        }
    }

    async fn check_ports(&self, request: PortCheckRequest, key: Option<HostPublicKey>) -> PortCheckResponse {
        tribune_clock::agreed_time().map_err(|error| error.to_string())?;
        if let Err(refusal) = self.check(request.enrollment, key, EnrollmentPort::Rpc).await {
            return Ok(Err(refusal));
        }
        // The wait is limited by the lifetime of a connection without a certificate.
        let _permit = PORT_CHECKS.acquire().await.map_err(|error| error.to_string())?;
        let closed = request.ports.find_closed(self.settings.network.lan.ip()).await;
        debug!(?closed, "checked the ports of a joining host");

        let in_raft = gossip_addresses(&self.replica, &self.lan_pool);
        let members = self.lan_pool.members();
        let mut reporter = None;
        let mut other_servers = Vec::new();
        for member in members.servers().iter().filter(|member| member.status == MemberStatus::Alive) {
            let Some(server) = membership::server_info(member) else { continue };
            let ports = ServerPorts { rpc: server.address, gossip: member.address };
            if member.name == self.settings.identity.name.as_str() {
                reporter = Some(ports);
            } else if in_raft.contains(&member.address) {
                other_servers.push(ports);
            }
        }
        let reporter = reporter.ok_or("the server is leaving its datacenter")?;
        Ok(Ok(PortReport { closed, reporter, other_servers }))
    }

    async fn enroll(
        &self,
        request: EnrollmentRequest,
        key: Option<HostPublicKey>,
        port: EnrollmentPort,
        source: Option<IpAddr>,
    ) -> EnrollmentResponse {
        // The applicant retries, so a caller without a credential is not held here.
        tribune_clock::agreed_time().map_err(|error| error.to_string())?;
        let enrollment = match self.check(request, key, port).await {
            Ok(enrollment) => enrollment,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let role = enrollment.applicant.role();
        let name = enrollment.applicant.name().to_owned();
        let invitation = enrollment.invitation.clone();

        // A repeated request stays out of the log, but is decided on a state that has every revocation.
        let unavailable = |error: tribune_raft::Error| error.to_string();
        let is_new = self.replica.confirmed_state().await.map_err(unavailable)?.check_enrollment(&enrollment);
        if is_new != Ok(true) {
            return Ok(is_new.map(|_| self.grant(&role)));
        }

        let author = ChangeAuthor { address: source, ..ChangeAuthor::default() };
        let command = Command::Acl(Box::new(AclChange::Enroll(Box::new(enrollment))));
        let outcome = self.replica.propose_by(Some(author), &Authority::Unrestricted, command).await;
        match outcome.map_err(unavailable)? {
            CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Enrollment(refusal))) => return Ok(Err(refusal)),
            CommandOutcome::Applied => {
                metrics::counter!("tribune.enrollment.accepted").increment(1);
                info!(name, %role, %invitation, ?source, "accepted an invitation");
            }
            CommandOutcome::Unchanged => {}
            other => return Err(format!("unexpected outcome: {other:?}")),
        }
        Ok(Ok(self.grant(&role)))
    }

    /// Returns the enrollment to propose, unless this server can already tell that it fails.
    async fn check(
        &self,
        request: EnrollmentRequest,
        key: Option<HostPublicKey>,
        port: EnrollmentPort,
    ) -> Result<Enrollment, EnrollmentRefusal> {
        let mut enrollment = to_enrollment(request, key, &self.settings.datacenter)?;
        port.check_applicant(&enrollment.applicant)?;
        Box::pin(self.free_name_in_idle_copy(&enrollment)).await;
        self.replica.state().check_enrollment(&enrollment)?;

        let authorities = self.authorities_for(&enrollment.applicant.role()).map_err(EnrollmentRefusal::Invalid)?;
        if let Applicant::Datacenter(site) = &mut enrollment.applicant {
            TlsCredentials::trusting(&site.authorities, "")
                .ok()
                .filter(|parsed| parsed.authority_certificates() == site.authorities)
                .ok_or_else(|| EnrollmentRefusal::Invalid("the datacenter's CA certificate is invalid".to_owned()))?;
            site.is_name_alive = self.reaches(&site.name);
            // All datacenters take this record, so during a rotation it must still cover the old certificates.
            let oldest = self.rotated_ca().and_then(|history| history.trusted_roots().pop());
            site.primary_authorities = oldest.map_or(authorities, |root| vec![root]);
            site.is_primary_ca_shared = self.builtin_ca.is_none();
        }
        Ok(enrollment)
    }

    fn reaches(&self, datacenter: &DatacenterName) -> bool {
        let mut all = self.links.iter().flat_map(|links| links.status().datacenters);
        all.any(|status| status.entry.name == *datacenter && status.state.is_reachable())
    }

    fn grant(&self, role: &InvitedRole) -> Option<HostGrant> {
        let ca = match role {
            InvitedRole::Datacenter { .. } => return None,
            InvitedRole::Server => self.builtin_ca.as_ref().map(|builtin| builtin.current()),
            InvitedRole::Client => None,
        };
        let primary_datacenter = self.primary_datacenter();
        let confirmed = if self.builtin_ca.is_some() { ConfirmedServer::all_of(&self.replica) } else { Vec::new() };
        let data_dir = if ca.is_some() { self.settings.data_dir.as_deref() } else { None };
        let replaced = self.replica.state().backup_secret().cloned().map(BackupSecret);
        let backup_secret = data_dir.and_then(|dir| replaced.or_else(|| read_backup_secret(dir).ok()));
        Some(HostGrant {
            primary_datacenter,
            gossip_key: self.lan_pool.primary_key()?,
            servers: gossip_addresses(&self.replica, &self.lan_pool),
            confirmed,
            ca,
            backup_secret,
        })
    }

    fn rotated_ca(&self) -> Option<CaHistory> {
        self.builtin_ca.as_ref()?.current().history().ok().filter(|history| history.version.generation > 0)
    }

    fn authorities(&self) -> Vec<Vec<u8>> {
        if let Some(history) = self.rotated_ca() {
            return vec![history.root];
        }
        self.credentials.as_ref().map(TlsCredentials::authority_certificates).unwrap_or_default()
    }

    fn primary_datacenter(&self) -> DatacenterName {
        self.replica.state().federation().primary(&self.settings.primary_datacenter).clone()
    }
}

/// Validates a request and hashes its secrets. `key` is the one that its connection has presented.
fn to_enrollment(
    request: EnrollmentRequest,
    key: Option<HostPublicKey>,
    own: &DatacenterName,
) -> Result<Enrollment, EnrollmentRefusal> {
    let invalid = |reason: &str| Err(EnrollmentRefusal::Invalid(reason.to_owned()));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if let ApplicantClaims::Host { node, .. } = &request.applicant {
        check_node_labels(node)?;
    }
    let applicant = match request.applicant {
        ApplicantClaims::Host { node, .. } if !node.as_str().chars().all(is_plain) => {
            return invalid("a node name may contain only letters, digits, '-', '_' and '.': set -node");
        }
        ApplicantClaims::Host { token, .. } if !token.is_uuid() || !token.is_of_host() => {
            return invalid("the token is not one that a host derives from its key");
        }
        ApplicantClaims::Host { node, is_server, token, is_returning } => {
            let Some(key) = key else { return invalid("a host must present its key") };
            let credential = HostCredential { key, token: SecretHash::of(&token) };
            Applicant::Host(HostApplicant { node, is_server, credential, is_returning })
        }
        ApplicantClaims::Datacenter { authorities, .. } if !are_within_limits(&authorities) => {
            return invalid(&format!("a datacenter needs a ca_file with one to {AUTHORITIES_MAX} CAs"));
        }
        ApplicantClaims::Datacenter { name, is_restricted, authorities } => {
            Applicant::Datacenter(DatacenterApplicant {
                name,
                is_restricted,
                authorities,
                primary_authorities: Vec::new(),
                is_primary_ca_shared: false,
                is_name_alive: false,
            })
        }
    };
    let secret = SecretHash::of(&request.secret);
    let now = tribune_clock::now().into();
    Ok(Enrollment { invitation: request.invitation, secret, applicant, datacenter: own.clone(), now })
}

fn are_within_limits(authorities: &[Vec<u8>]) -> bool {
    (1..=AUTHORITIES_MAX).contains(&authorities.len()) && authorities.concat().len() <= AUTHORITIES_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use tribune_core::NodeName;
    use tribune_core::acl::{AclId, TokenSecret};

    use super::*;

    #[test]
    fn a_node_name_with_an_empty_label_is_refused() {
        for (name, is_valid) in [("n22", true), ("n22.lan", true), ("n22.", false), (".n22", false), ("a..b", false)] {
            let secret = TokenSecret::for_host([7; 16]);
            let node = NodeName::new(name).unwrap();
            let applicant =
                ApplicantClaims::Host { node, is_server: false, token: secret.clone(), is_returning: false };
            let request = EnrollmentRequest { invitation: AclId::from_bytes([1; 16]), secret, applicant };
            assert_eq!(
                to_enrollment(request, Some(HostPublicKey(vec![1])), &DatacenterName::new("dc1").unwrap()).is_ok(),
                is_valid,
                "{name}"
            );
        }
    }
}
