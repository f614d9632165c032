//! The generations of a built-in CA, and the names to which each is constrained.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use rcgen::{CertificateParams, DnType, GeneralSubtree, IsCa};
use rustls_pki_types::DnsName;
use x509_parser::parse_x509_certificate;

use super::{AgentCa, KeyHolders, normalize_name};
use crate::tls::ca::{self, AuthorityError, CaRequest, CertificateAndKey};
use crate::tls::ca_history::{CaHistory, CaPredecessor, CaVersion, PREDECESSORS_MAX, ROOT_BYTES_MAX};

impl AgentCa {
    /// Generates the CA of a new datacenter. It is valid only for `domain`, `localhost`, `names`, the names below
    /// those, and `hosts`. It has the longest possible validity, so that no datacenter fails because nobody has rotated
    /// it.
    pub fn generate_builtin(
        id: String,
        domain: &str,
        names: &[String],
        hosts: &[String],
    ) -> Result<Self, AuthorityError> {
        let request = builtin_request(&id, domain, names);
        let key = ca::fresh_key()?;
        let mut params = ca::authority_params(&request, &key)?;
        let permitted_names = ca::permitted_names(&request);
        let permitted_hosts = permit_hosts(&mut params, hosts, &permitted_names);
        // A start date protects nothing here. It would lock out hosts whose clocks are behind, and this one too if its
        // clock is ahead and is corrected later.
        params.not_before = UNIX_EPOCH.into();
        let root = params.self_signed(&key).map_err(ca::generation_error)?;
        let pem = CertificateAndKey { certificate: root.pem(), key: key.serialize_pem() };
        Ok(Self { permitted_names, permitted_hosts, ..Self::new(id, pem) })
    }

    /// Generates the next generation, with a new key for which this one vouches. The current root stays trusted until
    /// [`AgentCa::retire_predecessors`]. `holders` are the servers that are to get the key.
    pub fn rotate(
        &self,
        domain: &str,
        names: &[String],
        hosts: &[String],
        holders: KeyHolders,
    ) -> Result<Self, AuthorityError> {
        if self.version.overlap() >= PREDECESSORS_MAX {
            return Err(AuthorityError::Failed("too many rotations are in progress; wait until they end".to_owned()));
        }
        let request = builtin_request(&self.id, domain, names);
        let key = ca::fresh_key()?;
        let mut params = ca::authority_params(&request, &key)?;
        let permitted_names = ca::permitted_names(&request);
        let permitted_hosts = permit_hosts(&mut params, hosts, &permitted_names);
        // All generations have the same dates, so a wrong clock cannot produce a CA that the others reject.
        let [start, end] = self.validity()?;
        params.not_before = start.into();
        params.not_after = end.into();
        let root = params.self_signed(&key).map_err(ca::generation_error)?;

        params.use_authority_key_identifier_extension = true;
        let cross = params.signed_by(&key, &ca::issuer(&self.pem())?).map_err(ca::generation_error)?;
        if cross.der().len() > ROOT_BYTES_MAX {
            return Err(AuthorityError::Failed("the servers have too many names in auto_encrypt.dns_san".to_owned()));
        }
        let mut predecessors =
            vec![CaPredecessor { root: self.certificate_der()?, cross_certificate: cross.der().to_vec() }];
        predecessors.extend(self.predecessors.iter().take(PREDECESSORS_MAX - 1).cloned());
        Ok(Self {
            id: self.id.clone(),
            certificate: root.pem(),
            key: key.serialize_pem(),
            version: CaVersion { generation: self.version.generation.saturating_add(1), ..self.version },
            permitted_names,
            permitted_hosts,
            holders,
            predecessors,
            imported: None,
            is_rehearsal: self.is_rehearsal,
        })
    }

    /// Ends the trust in all earlier roots.
    pub fn retire_predecessors(&mut self) {
        self.version.oldest_trusted = self.version.generation;
    }

    /// Returns the public part of this CA.
    pub fn history(&self) -> Result<CaHistory, AuthorityError> {
        Ok(CaHistory { version: self.version, root: self.certificate_der()?, predecessors: self.predecessors.clone() })
    }

    /// Returns a certificate of this CA, followed by those that link it to its root and to the earlier ones.
    pub fn chain_of(&self, certificate: Vec<u8>) -> Vec<Vec<u8>> {
        let links = self.predecessors.iter().map(|predecessor| predecessor.cross_certificate.clone());
        let intermediates = self.imported.iter().flat_map(|chain| chain.links());
        std::iter::once(certificate).chain(intermediates).chain(links).collect()
    }

    /// Like [`AgentCa::chain_of`], for HTTPS, whose clients may use any TLS library.
    pub fn https_chain_of(&self, certificate: Vec<u8>) -> Result<Vec<Vec<u8>>, AuthorityError> {
        let mut chain = self.chain_of(certificate);
        if let [previous, _, ..] = self.predecessors.as_slice() {
            chain.push(self.root_hint(&previous.root)?);
        }
        Ok(chain)
    }

    /// Issues a certificate that only tells GnuTLS which trusted roots to try: the current and the previous one.
    ///
    /// GnuTLS looks for roots under the issuer and the subject of the last certificate that it gets. From the second
    /// rotation on, that would be a link between two earlier roots. A shorter chain, or one that contains the current
    /// root, would instead lock out the OpenSSL clients that still have an earlier `ca.pem`.
    ///
    /// The certificate vouches for nothing: it is not a CA, has no DNS name, and its key is discarded.
    fn root_hint(&self, previous_root: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        let damaged = || AuthorityError::Ca("the previous root is damaged".to_owned());
        let (_, previous) = parse_x509_certificate(previous_root).map_err(|_| damaged())?;
        let name = previous.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let [start, end] = self.validity()?;

        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name.ok_or_else(damaged)?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.not_before = start.into();
        params.not_after = end.into();
        let hint = params.signed_by(&ca::fresh_key()?, &ca::issuer(&self.pem())?).map_err(ca::generation_error)?;
        Ok(hint.der().to_vec())
    }

    /// Returns whether the name constraints allow a DNS name. A single other name invalidates a whole certificate.
    pub fn permits(&self, name: &str) -> bool {
        let Some(subtree) = subtree_of(name) else { return false };
        self.permitted_names.is_empty()
            || self.permitted_names.iter().any(|permitted| is_within(&subtree, permitted))
            || self.permitted_hosts.contains(&normalize_name(name))
    }
}

fn builtin_request(id: &str, domain: &str, names: &[String]) -> CaRequest {
    CaRequest {
        days: ca::DAYS_MAX,
        domain: domain.to_owned(),
        common_name: None,
        cluster_id: Some(id.to_owned()),
        name_constraints: Some(names.iter().filter_map(|name| subtree_of(name)).collect()),
    }
}

/// Adds constraints that permit `hosts` but no name below them, and returns the hosts that were added.
///
/// A host's name may also be the domain of other hosts, as `internal` is, and a constraint permits all subdomains. An
/// exclusion with a leading dot takes those away again. RFC 5280 does not define that form, but TLS libraries agree on it.
fn permit_hosts(params: &mut CertificateParams, hosts: &[String], permitted_names: &[String]) -> Vec<String> {
    let Some(constraints) = &mut params.name_constraints else { return Vec::new() };
    let hosts: BTreeSet<String> = hosts.iter().filter_map(|host| subtree_of(host)).collect();
    let mut added = Vec::new();
    for host in &hosts {
        let is_permitted = permitted_names.iter().any(|permitted| is_within(host, permitted));
        // An exclusion overrides every permission.
        let would_exclude = permitted_names.iter().chain(&hosts).any(|other| other != host && is_within(other, host));
        if !is_permitted && !would_exclude {
            constraints.permitted_subtrees.push(GeneralSubtree::DnsName(host.clone()));
            constraints.excluded_subtrees.push(GeneralSubtree::DnsName(format!(".{host}")));
            added.push(host.clone());
        }
    }
    added
}

/// Returns whether a name is `domain` or below it.
fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

/// Returns the constraint that allows a name or a wildcard, or `None` for an address or a malformed name.
fn subtree_of(name: &str) -> Option<String> {
    let name = normalize_name(name.strip_prefix("*.").unwrap_or(name));
    let is_valid = DnsName::try_from(name.as_str()).is_ok() && !name.ends_with('.');
    is_valid.then_some(name)
}

#[cfg(test)]
mod tests {
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
    use tribune_core::DatacenterName;
    use tribune_trust_store::TrustedCertificates;

    use super::*;
    use crate::tls::ca::{CertificateHolder, CertificateRequest};
    use crate::tls::certificates::TlsCredentials;

    const SERVER: &str = "server.dc1.consul";

    fn first(id: &str) -> AgentCa {
        let hosts = ["Internal", "consul", "example"].map(str::to_owned);
        AgentCa::generate_builtin(id.to_owned(), "consul.", &["*.registry.example".to_owned()], &hosts).unwrap()
    }

    fn next(ca: &AgentCa) -> AgentCa {
        let mut next = ca.rotate("consul", &ca.permitted_names, &ca.permitted_hosts, KeyHolders::default()).unwrap();
        next.retire_predecessors();
        next
    }

    fn root(ca: &AgentCa) -> Vec<u8> {
        ca.certificate_der().unwrap()
    }

    /// Returns whether a TLS client that trusts one CA accepts what the key of another signs for `name`.
    fn accepts(trusted: &AgentCa, signer: &AgentCa, name: &'static str) -> bool {
        let mut request =
            CertificateRequest::new(CertificateHolder::Server, DatacenterName::new("dc1").unwrap(), "consul");
        request.dns_names.push(name.to_owned());
        let issued = ca::issue_certificate(&signer.pem(), &request).unwrap();
        let issued = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap();
        let chain: Vec<_> =
            signer.https_chain_of(issued.to_vec()).unwrap().into_iter().map(CertificateDer::from).collect();

        let mut roots = TrustedCertificates::default();
        roots.add([CertificateDer::from(root(trusted))]);
        let name = ServerName::try_from(name).unwrap();
        roots.into_verifier().unwrap().verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn recent_roots_verify_a_new_key_and_no_root_an_earlier_key() {
        let all: Vec<_> = std::iter::successors(Some(first("a")), |ca| Some(next(ca))).take(8).collect();
        let (newest, earlier) = all.split_last().unwrap();
        assert!(accepts(newest, newest, SERVER));
        for (generation, ca) in earlier.iter().enumerate() {
            assert_eq!(accepts(ca, newest, SERVER), generation > 0, "{generation}");
            assert_eq!(newest.history().unwrap().descends_from(&root(ca)), generation > 0, "{generation}");
            assert!(!accepts(newest, ca, SERVER));
            assert!(!ca.history().unwrap().descends_from(&root(newest)));
        }
    }

    #[test]
    fn a_signing_key_vouches_for_no_name_outside_the_cluster() {
        for ca in [first("a"), next(&first("a"))] {
            for name in ["web.service.consul", "localhost", "s1.registry.example", "internal"] {
                assert!(ca.permits(name) && accepts(&ca, &ca, name), "{name}");
            }
            for name in ["login.bank.example", "notconsul", "consul.example", "myregistry.example", "git.internal"] {
                assert!(!ca.permits(name) && !accepts(&ca, &ca, name), "{name}");
            }
        }
    }

    #[test]
    fn a_retired_key_cannot_name_a_successor() {
        let stolen = first("a");
        let current = next(&stolen);
        let mut forged = next(&stolen).history().unwrap();
        assert!(!forged.descends_from(&root(&current)));

        // The genuine links are public.
        forged.predecessors.extend(next(&current).predecessors);
        assert!(!forged.descends_from(&root(&current)));
        forged.predecessors.remove(0);
        assert!(!forged.descends_from(&root(&current)));
    }

    #[test]
    fn a_departed_server_can_neither_deny_a_rotation_nor_outbid_it() {
        let stolen = first("a");
        let current = next(&stolen).history().unwrap();
        let invented = next(&next(&stolen)).history().unwrap();
        let mut denial = stolen.history().unwrap();
        denial.version = invented.version;

        assert_eq!(CaHistory::prevailing(&[denial.clone(), denial, current.clone()]), Some(current.clone()));
        assert_eq!(CaHistory::prevailing(&[invented.clone(), current.clone()]), None);
        assert_eq!(CaHistory::prevailing(&[invented, current.clone(), current.clone()]), Some(current));
    }

    #[test]
    fn a_retirement_supersedes_any_rotation_that_still_trusts_the_root() {
        let rotate = |ca: &AgentCa| ca.rotate("consul", &[], &[], KeyHolders::default()).unwrap();
        let old = first("a");
        assert!(next(&old).history().unwrap().supersedes(&rotate(&rotate(&old)).history().unwrap()));
    }

    #[test]
    fn a_history_replaces_only_the_roots_of_its_own_ca() {
        let old = first("a");
        let other = first("b");
        let tls = TlsCredentials::trusting(&[root(&old), root(&other)], "consul").unwrap();
        let mut new = old.rotate("consul", &[], &[], KeyHolders::default()).unwrap();
        tls.follow_ca(&new.history().unwrap()).unwrap();
        assert_eq!(tls.authority_certificates(), [root(&other), root(&new), root(&old)]);

        new.retire_predecessors();
        tls.follow_ca(&new.history().unwrap()).unwrap();
        tls.follow_ca(&next(&first("c")).history().unwrap()).unwrap();
        assert_eq!(tls.authority_certificates(), [root(&other), root(&new)]);
    }
}
