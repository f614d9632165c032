//! Rules that identify nodes of the local datacenter without a CA-issued role name: hosts whose certificate contains a
//! member's name or address, client agents with a server-issued certificate, and holders of a certificate that covers
//! all nodes.

use std::net::IpAddr;
use std::sync::Arc;

use tribune_core::DatacenterName;

use crate::tls::certificates::TlsCredentials;
use crate::tls::identity::{self, PeerIdentity, PeerRole};

/// Returns the role of the member with one of these names or addresses, or `None` if there is none.
pub type HostRole = Arc<dyn Fn(&[String]) -> Option<PeerRole> + Send + Sync>;

/// Rules for accepting certificates that name no role within one datacenter.
#[derive(Clone)]
pub struct DatacenterRules {
    /// The datacenter of this node.
    pub datacenter: DatacenterName,
    /// Whether this server issues certificates to client agents, and admits agents without one so that they can request
    /// it.
    pub issues_certificates: bool,
    /// Whether this client agent sends no requests until a server has issued its certificate.
    pub awaits_certificate: bool,
    /// Whether the configured CA is this datacenter's own, and so is not trusted for the name of another one.
    pub has_own_ca: bool,
    /// Resolves certificates that name only hosts. `None` requires a role name.
    pub host_role: Option<HostRole>,
}

impl DatacenterRules {
    /// Returns whether a certificate claims a role in another datacenter.
    pub(crate) fn is_foreign(&self, claims: &[PeerIdentity]) -> bool {
        claims.iter().any(|claim| !identity::is_same_datacenter(&claim.datacenter, self.datacenter.as_str()))
    }
}

/// First labels of names in the cluster's domain that denote a role, such as a CLI user, rather than a host.
const ROLE_PREFIXES: [&str; 3] = ["server.", "client.", "cli."];

/// Returns whether the lowercase `names` of a certificate include a member's name or address.
pub fn names_host(names: &[String], node: &str, address: IpAddr) -> bool {
    let node = node.to_lowercase();
    let address = address.to_string();
    // A node name is often the first label of the hostname.
    names.iter().any(|name| *name == node || *name == address || name.split('.').next() == Some(node.as_str()))
}

impl TlsCredentials {
    /// Derives an identity from the host names of a certificate that names no role.
    pub(crate) fn host_identity(&self, certificate: &[u8]) -> Option<PeerIdentity> {
        let rules = self.rules()?;
        // The CA of another datacenter may have signed it, with any other names.
        if rules.is_foreign(&identity::certificate_claims(certificate, self.domain())) {
            return None;
        }
        let (names, expires) = identity::host_names(certificate)?;
        let is_of_ca = || rules.host_role.is_some() && self.is_authority(certificate);
        if names.contains(&self.any_node_name(&rules.datacenter)) || is_of_ca() {
            return Some(PeerIdentity {
                role: PeerRole::Server,
                datacenter: rules.datacenter.clone(),
                host: None,
                expires,
            });
        }

        let host_role = rules.host_role.as_ref()?;
        let own_domain = format!(".{}", self.domain());
        let is_own = |name: &String| name.ends_with(&own_domain);
        if names.iter().any(|name| is_own(name) && ROLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))) {
            return None;
        }

        // Service names from the DNS interface and wildcards do not identify a host.
        let is_shared =
            |name: &String| name.contains('*') || name == "localhost" || is_own(name) && name.contains(".service.");
        let hosts = names.into_iter().filter(|name| !is_shared(name));

        // Members report their own role. If servers have role certificates, a host certificate never grants the server
        // role.
        let own_role = self.identity(&rules.datacenter).map(|own| own.role);
        let role = match host_role(&hosts.collect::<Vec<_>>())? {
            PeerRole::Server if own_role == Some(PeerRole::Server) => PeerRole::Client,
            role => role,
        };
        Some(PeerIdentity { role, datacenter: rules.datacenter.clone(), host: None, expires })
    }

    /// Returns the wildcard that covers `server.<dc>.<domain>`. It grants that name, but only within the datacenter.
    fn any_node_name(&self, datacenter: &DatacenterName) -> String {
        format!("*.{}.{}", datacenter.as_str().to_lowercase(), self.domain())
    }

    fn is_authority(&self, certificate: &[u8]) -> bool {
        self.material().valid_authorities(tribune_clock::now()).any(|authority| **authority == *certificate)
    }

    /// Explains why a certificate that names only hosts was not accepted. Returns `None` if such certificates are never
    /// accepted.
    pub(crate) fn describe_unknown_host(&self, certificate: &[u8]) -> Option<String> {
        let rules = self.rules().filter(|rules| rules.host_role.is_some())?;
        let (names, _) = identity::host_names(certificate)?;
        let names = names.join(", ");
        let datacenter = &rules.datacenter;
        Some(match self.host_identity(certificate) {
            Some(_) => format!(
                "it contains [{names}], which does not grant the server role when servers have certificates with a \
                 role name"
            ),
            None => format!(
                "it contains [{names}], and no member of {datacenter} has such a name or address (wildcards do not \
                 match, except {})",
                self.any_node_name(datacenter)
            ),
        })
    }
}
