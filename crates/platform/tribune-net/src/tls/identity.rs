//! Extracts a peer's identity from its certificate. Pure: the certificate verifier has already checked authenticity.
//!
//! Only two DNS subject alternative names grant a role: `server.<dc>.<domain>` and `client.<dc>.<domain>`, matched
//! exactly but case-insensitively. Wildcards identify no particular node and common names are free text, so neither
//! does. The certificate of an enrolled host also has the name `<id>.host.<dc>.<domain>`.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tribune_core::DatacenterName;
use tribune_core::acl::AclId;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// A node's role according to its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerRole {
    /// `server.<dc>.<domain>`.
    Server,
    /// `client.<dc>.<domain>`.
    Client,
}

impl PeerRole {
    /// Returns the first label of the certificate name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Client => "client",
        }
    }
}

/// The authenticated identity of a peer. It is attached as an extension to requests from a peer that presented a valid
/// certificate with one of the two role names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The peer's role.
    pub role: PeerRole,
    /// The peer's datacenter, in lowercase.
    pub datacenter: DatacenterName,
    /// The ID of the peer's host record in that datacenter, if the certificate was issued to an enrolled host.
    pub host: Option<AclId>,
    /// The time at which its certificate expires.
    pub expires: SystemTime,
}

impl PeerIdentity {
    /// Returns the record of an enrolled client host. The record of a server decides nothing here: a server can sign
    /// any certificate until the CA is replaced, and consensus must not depend on the state that it replicates.
    pub fn client_host(&self) -> Option<&AclId> {
        match self.role {
            PeerRole::Client => self.host.as_ref(),
            PeerRole::Server => None,
        }
    }
}

/// Returns the name that a node's certificate must contain.
pub(crate) fn certificate_name(role: PeerRole, datacenter: &DatacenterName, domain: &str) -> String {
    format!("{}.{}.{domain}", role.as_str(), datacenter.as_str().to_lowercase())
}

/// Returns the name that binds a certificate to the record of an enrolled host.
pub(crate) fn enrolled_host_name(host: &AclId, datacenter: &DatacenterName, domain: &str) -> String {
    format!("{}.host.{}.{domain}", host.as_str(), datacenter.as_str().to_lowercase())
}

/// Lowercases a domain and strips leading and trailing dots.
pub(crate) fn normalize_domain(domain: &str) -> String {
    domain.trim_matches('.').to_lowercase()
}

/// Returns all identities that a certificate claims. `domain` must be normalized.
pub(crate) fn certificate_claims(certificate: &[u8], domain: &str) -> Vec<PeerIdentity> {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return Vec::new() };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
    // `not_after` is inclusive.
    let expires = system_time(parsed.validity().not_after.timestamp().saturating_add(1));
    let dns = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    });

    // Only the first host name counts, which keeps the work linear in the size of the certificate.
    let enrolled = dns.clone().find_map(|name| parse_enrolled_host(name, domain));
    let mut claims = Vec::new();
    for (role, datacenter) in dns.filter_map(|name| parse_claim(name, domain)) {
        let host = match &enrolled {
            Some((host, home)) if *home == datacenter => Some(host.clone()),
            _ => None,
        };
        claims.push(PeerIdentity { role, datacenter, host, expires });
    }
    claims
}

/// Returns a certificate's lowercase names and addresses, and its expiry time. Falls back to the common name if there
/// are no subject alternative names, as in older certificates.
pub(crate) fn host_names(certificate: &[u8]) -> Option<(Vec<String>, SystemTime)> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let plain = |name: &str| name.trim_end_matches('.').to_ascii_lowercase();
    let names = match parsed.subject_alternative_name().ok()? {
        Some(names) => names
            .value
            .general_names
            .iter()
            .filter_map(|name| match name {
                GeneralName::DNSName(name) => Some(plain(name)),
                GeneralName::IPAddress(bytes) => match **bytes {
                    [a, b, c, d] => Some(IpAddr::from([a, b, c, d]).to_string()),
                    ref other => <[u8; 16]>::try_from(other).ok().map(|bytes| IpAddr::from(bytes).to_string()),
                },
                _ => None,
            })
            .collect(),
        None => parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok()).map(plain).collect(),
    };
    Some((names, system_time(parsed.validity().not_after.timestamp().saturating_add(1))))
}

/// Selects one identity from the claims: in the wanted datacenter if given, otherwise only if all claims name the same
/// datacenter. A peer that claims two datacenters could act for both, so it gets no identity.
pub(crate) fn single_identity(claims: Vec<PeerIdentity>, wanted: Option<&DatacenterName>) -> Option<PeerIdentity> {
    let is_wanted =
        |claim: &PeerIdentity| wanted.is_none_or(|wanted| is_same_datacenter(&claim.datacenter, wanted.as_str()));
    let mut claims: Vec<PeerIdentity> = claims.into_iter().filter(is_wanted).collect();
    claims.sort_by_key(|claim| claim.role);
    let first = claims.first()?.clone();
    claims.iter().all(|claim| claim.datacenter == first.datacenter).then_some(first)
}

pub(crate) fn is_same_datacenter(datacenter: &DatacenterName, name: &str) -> bool {
    datacenter.as_str().eq_ignore_ascii_case(name)
}

/// Converts seconds since the epoch to a time. Negative or unrepresentable values become the epoch.
pub(crate) fn system_time(seconds: i64) -> SystemTime {
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    UNIX_EPOCH.checked_add(since).unwrap_or(UNIX_EPOCH)
}

fn parse_enrolled_host(name: &str, domain: &str) -> Option<(AclId, DatacenterName)> {
    let name = name.to_ascii_lowercase();
    let (host, rest) = name.split_once(".host.")?;
    let datacenter = rest.strip_suffix(domain)?.strip_suffix('.')?;
    Some((AclId::new(host).ok()?, DatacenterName::new(datacenter).ok()?))
}

fn parse_claim(name: &str, domain: &str) -> Option<(PeerRole, DatacenterName)> {
    let name = name.to_ascii_lowercase();
    let (role, rest) = name.split_once('.')?;
    let role = match role {
        "server" => PeerRole::Server,
        "client" => PeerRole::Client,
        _ => return None,
    };
    let datacenter = rest.strip_suffix(domain)?.strip_suffix('.')?;
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == '-';
    if datacenter.is_empty() || !datacenter.chars().all(is_plain) {
        return None;
    }
    Some((role, DatacenterName::new(datacenter).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, expected: Option<(PeerRole, &str)>) {
        let found = parse_claim(name, "consul");
        let found = found.as_ref().map(|(role, datacenter)| (*role, datacenter.as_str()));
        assert_eq!(found, expected, "{name}");
    }

    #[test]
    fn only_server_and_client_names_are_identities() {
        check("server.dc1.consul", Some((PeerRole::Server, "dc1")));
        check("Client.DC-1.Consul", Some((PeerRole::Client, "dc-1")));
        check("server.my_dc.consul", Some((PeerRole::Server, "my_dc")));
        for nothing in [
            "server.consul",
            "server..consul",
            "server.dc1.consul.",
            "server.dc1.consul.example",
            "server.dc1.example",
            "server.dc1consul",
            "node.server.dc1.consul",
            "server.a.dc1.consul",
            "*.dc1.consul",
            "server.*.consul",
            "*.consul",
            "servers.dc1.consul",
            "server.dc1.xconsul",
            "server.dc 1.consul",
            "",
        ] {
            check(nothing, None);
        }
        let longer = parse_claim("server.dc1.sd.example.org", "sd.example.org");
        assert_eq!(longer.map(|it| it.1.as_str().to_owned()), Some("dc1".to_owned()));
    }

    #[test]
    fn certificate_for_two_datacenters_is_ambiguous() {
        let claim = |role, name: &str| PeerIdentity {
            role,
            datacenter: DatacenterName::new(name).unwrap(),
            host: None,
            expires: UNIX_EPOCH,
        };
        let both = || vec![claim(PeerRole::Server, "dc1"), claim(PeerRole::Server, "dc2")];
        assert_eq!(single_identity(both(), None), None);
        let dc2 = DatacenterName::new("DC2").unwrap();
        assert_eq!(single_identity(both(), Some(&dc2)), Some(claim(PeerRole::Server, "dc2")));
        let roles = vec![claim(PeerRole::Client, "dc1"), claim(PeerRole::Server, "dc1")];
        assert_eq!(single_identity(roles, None), Some(claim(PeerRole::Server, "dc1")), "the stronger role");
        assert_eq!(single_identity(Vec::new(), None), None);
    }

    #[test]
    fn corrupt_certificate_does_not_panic() {
        use rustls_pki_types::CertificateDer;
        use rustls_pki_types::pem::PemObject;

        use crate::tls::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

        let ca = ca::create_ca(&CaRequest::default()).unwrap();
        let dc1 = DatacenterName::new("dc1").unwrap();
        let request = CertificateRequest::new(CertificateHolder::Server, dc1.clone(), "Consul.");
        let pem = ca::issue_certificate(&ca, &request).unwrap();
        let whole = CertificateDer::from_pem_slice(pem.certificate.as_bytes()).unwrap().to_vec();
        assert_eq!(single_identity(certificate_claims(&whole, "consul"), None).map(|it| it.datacenter), Some(dc1));

        for at in 0..whole.len() {
            assert_eq!(certificate_claims(&whole[..at], "consul"), [], "cut at {at}");
            for bit in [0x01, 0x80, 0xff] {
                let mut damaged = whole.clone();
                damaged[at] ^= bit;
                let _any = certificate_claims(&damaged, "consul");
            }
        }
    }

    #[test]
    fn invalid_certificate_has_no_claims() {
        assert_eq!(certificate_claims(b"garbage", "consul"), []);
        assert_eq!(certificate_claims(b"", "consul"), []);
    }
}
