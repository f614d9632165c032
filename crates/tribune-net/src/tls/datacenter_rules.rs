//! Who counts as a node inside its own datacenter, although no CA has issued it a certificate with the name of a role:
//! a host whose certificate bears the name or the address of a member, a client agent to which a server has given a
//! certificate, and whoever shows one that stands for all nodes.

use std::sync::Arc;
use std::time::SystemTime;

use tribune_core::DatacenterName;

use crate::tls::certificates::TlsCredentials;
use crate::tls::identity::{self, PeerIdentity, PeerRole};

/// What the member is that has one of these names or addresses; `None` when nobody has.
pub type HostRole = Arc<dyn Fn(&[String]) -> Option<PeerRole> + Send + Sync>;

/// What counts inside one datacenter besides certificates that name a role.
#[derive(Clone)]
pub struct DatacenterRules {
    /// The datacenter of this node.
    pub datacenter: DatacenterName,
    /// Whether this server gives certificates to client agents that have none, and lets them in to ask for one.
    pub issues_certificates: bool,
    /// Whether this client agent calls nobody until a server has given it a certificate.
    pub awaits_certificate: bool,
    /// Whom a certificate belongs to that names hosts and no role; `None` where the name of a role is needed.
    pub host_role: Option<HostRole>,
}

/// First labels of names in our own domain that say what somebody is, for instance a person with a command line, and not on
/// which host.
const ROLE_PREFIXES: [&str; 3] = ["server.", "client.", "cli."];

impl TlsCredentials {
    /// Who the holder of a certificate without the name of a role is, by the names of its host.
    pub(crate) fn host_identity(&self, certificate: &[u8]) -> Option<PeerIdentity> {
        let rules = self.rules()?;
        let (names, expires) = identity::host_names(certificate)?;
        let is_of_ca = || rules.host_role.is_some() && self.is_authority(certificate);
        if names.contains(&self.any_node_name(&rules.datacenter)) || is_of_ca() {
            return Some(PeerIdentity { role: PeerRole::Server, datacenter: rules.datacenter.clone(), expires });
        }
        let host_role = rules.host_role.as_ref()?;
        let own_domain = format!(".{}", self.domain());
        let is_own = |name: &String| name.ends_with(&own_domain);
        if names.iter().any(|name| is_own(name) && ROLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))) {
            return None;
        }
        // The names that our DNS gives to services belong to no host, and neither does a wildcard.
        let is_shared =
            |name: &String| name.contains('*') || name == "localhost" || is_own(name) && name.contains(".service.");
        let hosts = names.into_iter().filter(|name| !is_shared(name));
        // What a member is, it says itself. Where the servers have certificates that say so too, nobody becomes one without.
        let own_role = self.identity(&rules.datacenter).map(|own| own.role);
        let role = match host_role(&hosts.collect::<Vec<_>>())? {
            PeerRole::Server if own_role == Some(PeerRole::Server) => PeerRole::Client,
            role => role,
        };
        Some(PeerIdentity { role, datacenter: rules.datacenter.clone(), expires })
    }

    /// Whether our own certificate stands for all nodes of a datacenter: it bears the wildcard for their names, or is that
    /// of the CA itself, whose holder could make himself any other.
    pub fn stands_for_all_nodes(&self, datacenter: &DatacenterName) -> bool {
        self.own_certificate().is_some_and(|own| {
            let names = identity::host_names(&own.cert[0]).map(|(names, _)| names).unwrap_or_default();
            names.contains(&self.any_node_name(datacenter)) || self.is_authority(&own.cert[0])
        })
    }

    /// The wildcard that covers `server.<dc>.<domain>`. Who was given it was given that name, and only inside the
    /// datacenter does it count.
    fn any_node_name(&self, datacenter: &DatacenterName) -> String {
        format!("*.{}.{}", datacenter.as_str().to_lowercase(), self.domain())
    }

    fn is_authority(&self, certificate: &[u8]) -> bool {
        self.material().valid_authorities(SystemTime::now()).any(|authority| **authority == *certificate)
    }

    /// Why a certificate that names only hosts makes nobody a node; `None` where none does.
    pub(crate) fn describe_unknown_host(&self, certificate: &[u8]) -> Option<String> {
        let rules = self.rules().filter(|rules| rules.host_role.is_some())?;
        let (names, _) = identity::host_names(certificate)?;
        let (names, datacenter) = (names.join(", "), &rules.datacenter);
        Some(match self.host_identity(certificate) {
            Some(_) => format!(
                "it bears [{names}], which makes nobody a server where servers have certificates with that name"
            ),
            None => format!(
                "it bears [{names}], and no member of {datacenter} has such a name or address (a wildcard is none, except {})",
                self.any_node_name(datacenter)
            ),
        })
    }
}
