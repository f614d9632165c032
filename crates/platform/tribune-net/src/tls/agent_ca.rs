//! The CA that signs the HTTPS certificates of client agents (`auto_encrypt`), and the names that they may contain.
//!
//! Ordinary TLS clients reject the certificate that an agent shows to servers, because its issuer is not a CA. An agent
//! therefore gets a second one for HTTPS. No node trusts this CA, and its certificates are not valid for client
//! authentication, so the names that a requester chooses give it no role in any datacenter.
//!
//! With `auto_encrypt.builtin_ca`, the nodes do trust this CA, and it also signs the certificates between them. Those
//! for HTTPS still give no role: they never contain the name of a server.

mod imported;
mod rotation;

use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, SubjectPublicKeyInfo};
use rustls_pki_types::DnsName;
use serde::{Deserialize, Serialize};
use tribune_core::acl::AclId;
use tribune_core::{DatacenterName, Index};
use x509_parser::pem::parse_x509_pem;

use crate::tls::ca::{self, AuthorityError, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};
use crate::tls::ca_history::{CaPredecessor, CaVersion};
use crate::tls::identity;
use imported::ImportedChain;

const CA_DAYS: u32 = 3650;

/// The CA is replaced before it expires, so that none of its certificates outlives it.
const CA_REMAINDER_MIN: Duration = Duration::from_secs(30 * 24 * 3600);

/// How far certificates are backdated. They are used at once, so a peer whose clock is further behind would reject
/// connections after every renewal. A start date protects nothing, but browsers refuse a validity of several years.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The CA of a datacenter, with its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentCa {
    /// A UUID that identifies the CA, in all its generations.
    pub id: String,
    /// The root certificate, as PEM.
    pub certificate: String,
    key: String,
    /// How far its rotations have come. This and the next four fields are set only in a built-in CA.
    #[serde(default)]
    pub version: CaVersion,
    /// The names that its constraints permit together with their subdomains.
    #[serde(default)]
    pub permitted_names: Vec<String>,
    /// The names that they permit without their subdomains.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub permitted_hosts: Vec<String>,
    /// The servers for which the last rotation made the key.
    #[serde(default)]
    pub holders: KeyHolders,
    #[serde(default)]
    predecessors: Vec<CaPredecessor>,
    /// Set if version 0.1 has imported it from Consul.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    imported: Option<Box<ImportedChain>>,
    /// Whether it was generated for a copy from `init -restore -rehearse`. The mark is here and not in the state,
    /// because it must reach every server and backup of the copy, and no snapshot may remove it or pass it on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
}

/// The servers of a datacenter at the time when a key was generated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolders {
    /// The IDs of their host records.
    pub servers: Vec<AclId>,
    /// The index of the last expulsion of a server until then. A later one requires a new key.
    pub last_expulsion: Index,
}

impl AgentCa {
    /// Generates a CA with a new key.
    pub fn generate(id: String) -> Result<Self, AuthorityError> {
        let request = CaRequest { days: CA_DAYS, cluster_id: Some(id.clone()), ..CaRequest::default() };
        Ok(Self::new(id, ca::create_ca(&request)?))
    }

    fn new(id: String, CertificateAndKey { certificate, key }: CertificateAndKey) -> Self {
        Self {
            id,
            certificate,
            key,
            version: CaVersion::default(),
            permitted_names: Vec::new(),
            permitted_hosts: Vec::new(),
            holders: KeyHolders::default(),
            predecessors: Vec::new(),
            imported: None,
            is_rehearsal: false,
        }
    }

    /// Returns the start and end of the CA's validity. Fails if the certificate or the key is damaged.
    pub fn validity(&self) -> Result<[SystemTime; 2], AuthorityError> {
        ca::issuer(&self.pem())?;
        let damaged = || AuthorityError::Failed("the CA certificate is damaged".to_owned());
        let (_, pem) = parse_x509_pem(self.certificate.as_bytes()).map_err(|_| damaged())?;
        let parsed = pem.parse_x509().map_err(|_| damaged())?;
        // An imported root may have been signed by an organization's CA.
        if self.imported.is_none() {
            parsed.verify_signature(None).map_err(|_| damaged())?;
        }
        let validity = parsed.validity();
        Ok([validity.not_before, validity.not_after].map(|time| identity::system_time(time.timestamp())))
    }

    /// Whether the CA is intact and not about to expire.
    pub fn is_usable(&self) -> bool {
        self.usable_until().is_some_and(|end| tribune_clock::now() < end)
    }

    /// Returns when the CA must be replaced, or `None` if it is damaged.
    pub fn usable_until(&self) -> Option<SystemTime> {
        let [_, mut end] = self.validity().ok()?;
        if let Some(chain) = &self.imported {
            end = end.min(chain.signer_expiry()?);
        }
        end.checked_sub(CA_REMAINDER_MIN)
    }

    /// Issues a certificate, in DER, for `client.<dc>.<domain>`, the loopback addresses, and those of `names` that the
    /// policy allows. It is valid for `ttl`. Also returns the names that were omitted.
    pub fn issue(
        &self,
        public_key: &[u8],
        names: &[String],
        policy: &CertificateNamePolicy,
        ttl: Duration,
    ) -> Result<(Vec<u8>, Vec<String>), AuthorityError> {
        let is_permitted = |name: &str| name.parse::<IpAddr>().is_ok() || self.permits(name);
        let (allowed, omitted): (Vec<_>, Vec<_>) =
            names.iter().cloned().partition(|name| policy.allows(name) && is_permitted(name));
        let mut request = CertificateRequest::new(CertificateHolder::Client, policy.datacenter.clone(), &policy.domain);
        request.addresses.push(Ipv6Addr::LOCALHOST.into());
        for name in allowed {
            match name.parse::<IpAddr>() {
                Ok(address) => request.addresses.push(address.to_canonical()),
                Err(_) => request.dns_names.push(normalize_name(&name)),
            }
        }

        let mut params = ca::node_params(&request)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok((self.sign(params, public_key, ttl)?, omitted))
    }

    /// Issues the certificate, in DER, that a node presents to other nodes. It is valid for `ttl`.
    pub fn issue_for_node(
        &self,
        public_key: &[u8],
        request: &CertificateRequest,
        ttl: Duration,
    ) -> Result<Vec<u8>, AuthorityError> {
        self.sign(ca::node_params(request)?, public_key, ttl)
    }

    /// Returns the root certificate in DER.
    pub fn certificate_der(&self) -> Result<Vec<u8>, AuthorityError> {
        let parsed = parse_x509_pem(self.certificate.as_bytes());
        parsed.map(|(_, pem)| pem.contents).map_err(|error| AuthorityError::Ca(error.to_string()))
    }

    fn sign(&self, mut params: CertificateParams, public_key: &[u8], ttl: Duration) -> Result<Vec<u8>, AuthorityError> {
        params.not_before = (tribune_clock::now() - CLOCK_SKEW_MAX).into();
        params.not_after = (tribune_clock::now() + ttl).into();
        // The default is derived from the key, which the requester could reuse.
        params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());

        let public_key = SubjectPublicKeyInfo::from_der(public_key).map_err(ca::generation_error)?;
        let issued = params.signed_by(&public_key, &ca::issuer(&self.pem())?);
        Ok(issued.map_err(ca::generation_error)?.der().to_vec())
    }

    fn pem(&self) -> CertificateAndKey {
        let signer = self.imported.as_ref().map_or(&self.certificate, |chain| &chain.signer);
        CertificateAndKey { certificate: signer.clone(), key: self.key.clone() }
    }
}

impl std::fmt::Debug for AgentCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentCa").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Restricts the names and addresses issued to a requester, so that it cannot impersonate another node to HTTPS
/// clients.
#[derive(Debug, Clone)]
pub struct CertificateNamePolicy {
    /// The datacenter of the issuing server.
    pub datacenter: DatacenterName,
    /// The domain of the names in certificates, which is also that of the DNS interface.
    pub domain: String,
    /// The second domain of the DNS interface.
    pub alt_domain: Option<String>,
    /// The node that the requester was authorized for.
    pub node: String,
    /// Host names and addresses of servers and other members, or `None` to reserve all that are not the requester's.
    pub reserved: Option<Vec<String>>,
    /// The source address of the request. It is allowed even if it is reserved, because nodes can share a host.
    pub source: Option<IpAddr>,
}

impl CertificateNamePolicy {
    fn allows(&self, name: &str) -> bool {
        match name.parse::<IpAddr>() {
            Ok(address) => self.allows_address(address.to_canonical()),
            Err(_) => self.allows_dns_name(name),
        }
    }

    /// `address` must be in canonical form.
    fn allows_address(&self, address: IpAddr) -> bool {
        let is_other = |other: &String| other.parse::<IpAddr>().is_ok_and(|other| other.to_canonical() == address);
        let is_own = self.source.is_some_and(|source| source.to_canonical() == address);
        let is_free = self.reserved.as_ref().is_some_and(|reserved| !reserved.iter().any(is_other));
        is_own || address == std::net::Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST || is_free
    }

    fn allows_dns_name(&self, name: &str) -> bool {
        let name = normalize_name(name);
        // Wildcards are not valid DNS names.
        if DnsName::try_from(name.as_str()).is_err() || name.ends_with('.') {
            return false;
        }

        let datacenter = self.datacenter.as_str().to_lowercase();
        let domains = [Some(&self.domain), self.alt_domain.as_ref()].into_iter().flatten();
        let mut domains = domains.map(|domain| identity::normalize_domain(domain));
        if let Some(labels) = domains.find_map(|domain| name.strip_suffix(&format!(".{domain}"))) {
            let node = self.node.to_lowercase();
            let is_own_node = labels == format!("{node}.node") || labels == format!("{node}.node.{datacenter}");
            return labels == format!("client.{datacenter}") || is_own_node && !self.is_reserved(&node);
        }
        // Other datacenters may use another domain for `server.<dc>.<domain>`.
        name == "localhost" || self.reserved.is_some() && !name.starts_with("server.") && !self.is_reserved(&name)
    }

    /// A node's name is often the first label of its host's name.
    fn is_reserved(&self, name: &str) -> bool {
        let first_label = name.split('.').next().unwrap_or_default();
        self.reserved
            .iter()
            .flatten()
            .any(|other| other.eq_ignore_ascii_case(name) || other.eq_ignore_ascii_case(first_label))
    }
}

fn normalize_name(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_servers_and_other_nodes_are_not_allowed() {
        let policy = CertificateNamePolicy {
            datacenter: DatacenterName::new("dc1").unwrap(),
            domain: "consul.".to_owned(),
            alt_domain: Some("sd.example.".to_owned()),
            node: "Web1".to_owned(),
            reserved: Some(["s1", "registry.example.com", "10.0.0.1", "10.0.0.2"].map(str::to_owned).to_vec()),
            source: Some([10, 0, 0, 2].into()),
        };

        let allowed =
            "web1.example.com web1.node.consul WEB1.node.dc1.sd.example. client.dc1.consul localhost 10.0.0.2 fd00::7";
        for name in allowed.split(' ') {
            assert!(policy.allows(name), "{name}");
        }

        let omitted = "server.dc1.consul SERVER.dc1.consul. server.dc1.consul.. s1.server.dc1.consul server.dc2.other \
                       client.dc2.consul cli.dc1.consul *.dc1.consul *.example.com consul.service.consul s1.node.consul \
                       web1.node.dc2.consul consul.service.sd.example s1 S1.example.com registry.example.com 10.0.0.1 \
                       ::ffff:10.0.0.1 10.0.0.1. a\0.example ";
        for name in omitted.split(' ') {
            assert!(!policy.allows(name), "{name}");
        }

        let only_own = CertificateNamePolicy { reserved: None, ..policy.clone() };
        let lost: Vec<_> = allowed.split(' ').filter(|name| !only_own.allows(name)).collect();
        assert_eq!(lost, ["web1.example.com", "fd00::7"]);
        assert!(!omitted.split(' ').any(|name| only_own.allows(name)));
        assert!(!CertificateNamePolicy { node: "s1".to_owned(), ..policy }.allows("s1.node.consul"));
    }
}
