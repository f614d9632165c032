//! Describes this datacenter in an invitation: where its servers are, and which CAs they have.

use std::net::SocketAddr;
use std::sync::Arc;

use tracing::debug;
use tribune_core::acl::InvitedRole;
use tribune_http::{InvitationEndpoint, OperationError};
use tribune_net::authorities_hash;

use crate::identity::hosts::enrollment_service::EnrollmentService;
use crate::membership;

/// The facts that an invitation carries.
pub(crate) struct InvitationEndpoints {
    pub(crate) enrollment: Arc<EnrollmentService>,
    /// The address at which other datacenters reach this server.
    pub(crate) wan_address: Option<SocketAddr>,
}

impl InvitationEndpoints {
    /// Returns how the holder of an invitation for `role` finds and verifies this datacenter.
    pub(super) fn describe(&self, role: &InvitedRole) -> Result<InvitationEndpoint, OperationError> {
        let EnrollmentService { settings, replica, .. } = &*self.enrollment;
        let ca_hash = authorities_hash(&self.enrollment.authorities_for(role).map_err(OperationError::Failed)?);

        let mut addresses: Vec<String> = match role {
            InvitedRole::Datacenter { .. } => self.wan_addresses(),
            _ => replica.cluster().servers.iter().map(|it| it.server.address.to_string()).collect(),
        };
        addresses.sort();
        addresses.dedup();
        let domain = settings.dns.zone.domain.to_string().trim_matches('.').to_owned();
        Ok(InvitationEndpoint { domain, addresses, ca_hash })
    }

    fn wan_addresses(&self) -> Vec<String> {
        let EnrollmentService { settings, lan_pool, links, .. } = &*self.enrollment;
        if let Some((host, own)) = settings.network.advertise_wan_host.as_ref().zip(self.wan_address) {
            return vec![format!("{host}:{}", own.port())];
        }
        let entry = links.as_ref().and_then(|links| links.entry(&settings.datacenter));
        let members = lan_pool.members();
        let mut addresses = Vec::from_iter(self.wan_address);
        for (name, server) in entry.iter().flat_map(|entry| entry.gateways()) {
            // A server announces a new address at the WAN addresses of the others. Behind a load balancer that need
            // not reach this one, whose entry then stays outdated until the datacenter federates.
            let member = members.servers().iter().find(|member| member.name == *name);
            if member.is_some_and(|member| membership::has_changed_wan_address(member, &server.tags)) {
                debug!(server = %name, address = %server.address, "omitting a former address from an invitation");
                continue;
            }
            addresses.push(server.address);
        }
        addresses.iter().map(ToString::to_string).collect()
    }
}
