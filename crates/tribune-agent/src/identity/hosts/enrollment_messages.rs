//! The messages with which a host or a datacenter redeems an invitation.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclId, EnrollmentRefusal, TokenSecret};
use tribune_core::{DatacenterName, NodeName};
use tribune_net::AgentCa;

use crate::backup::backup_secret::BackupSecret;
use crate::identity::known_servers::ConfirmedServer;

use super::clock_check::DatacenterTime;
use super::port_check::{ApplicantPorts, PortReport};

/// What a server tells anyone who asks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OfferedAuthorities {
    /// The CA certificates, in DER.
    pub(crate) certificates: Vec<Vec<u8>>,
    /// `None` while the server has no agreed time.
    pub(crate) time: Option<DatacenterTime>,
}

/// Asks a server to connect back to a host, provided that it would accept its enrollment.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PortCheckRequest {
    pub(crate) enrollment: EnrollmentRequest,
    pub(crate) ports: ApplicantPorts,
}

/// The outer error is why this server cannot tell.
pub(crate) type PortCheckResponse = Result<Result<PortReport, EnrollmentRefusal>, String>;

/// Asks whether an applicant that has joined before can do without its invitation. The response is an
/// [`EnrollmentResponse`] without a grant, or [`EnrollmentRefusal::Invalid`] with the reason why it cannot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmationRequest {
    pub(crate) enrollment: EnrollmentRequest,
    /// The RPC addresses at which a client host would look for the servers. Empty if they do not matter.
    pub(crate) known_servers: Vec<SocketAddr>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EnrollmentRequest {
    pub(crate) invitation: AclId,
    pub(crate) secret: TokenSecret,
    pub(crate) applicant: ApplicantClaims,
}

/// What an applicant says about itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ApplicantClaims {
    /// The host's key is that of the connection.
    Host {
        node: NodeName,
        is_server: bool,
        token: TokenSecret,
        /// See [`HostApplicant::is_returning`](tribune_core::acl::HostApplicant::is_returning).
        is_returning: bool,
    },
    Datacenter {
        name: DatacenterName,
        is_restricted: bool,
        authorities: Vec<Vec<u8>>,
    },
}

/// What a host needs to start its agent. A datacenter receives nothing.
#[derive(Serialize, Deserialize)]
pub(crate) struct HostGrant {
    pub(crate) primary_datacenter: DatacenterName,
    pub(crate) gossip_key: String,
    /// The gossip addresses of the servers.
    pub(crate) servers: Vec<SocketAddr>,
    /// With the built-in CA, the same servers as Raft lists them.
    pub(crate) confirmed: Vec<ConfirmedServer>,
    /// The CA with its key, only for a server.
    pub(crate) ca: Option<AgentCa>,
    /// Likewise.
    pub(crate) backup_secret: Option<BackupSecret>,
}

pub(crate) type EnrollmentDecision = Result<Option<HostGrant>, EnrollmentRefusal>;

/// The error is why the outcome is unknown, such as the loss of the leader.
pub(crate) type EnrollmentResponse = Result<EnrollmentDecision, String>;

/// Refuses a node name with an empty label, because `web1.` would pass for `web1` in DNS and in certificates.
pub(crate) fn check_node_labels(node: &NodeName) -> Result<(), EnrollmentRefusal> {
    if node.as_str().split('.').any(str::is_empty) {
        let reason = "a node name must not start or end with a dot, or have two in a row: set -node";
        return Err(EnrollmentRefusal::Invalid(reason.to_owned()));
    }
    Ok(())
}
