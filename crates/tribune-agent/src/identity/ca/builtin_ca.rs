//! The CA in a server's data directory. With `auto_encrypt.builtin_ca`, the server signs its own certificate with it,
//! so renewal depends on no other node and works after any time offline.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, error, warn};
use tribune_net::ca::{CertificateHolder, CertificateRequest};
use tribune_net::{AgentCa, AgentKey, TlsCredentials};
use tribune_os::PRIVATE_MODE;

use super::trusted_roots::TrustedRoots;
use crate::config::reset_advice::lost_key_advice;
use crate::config::settings::{NodeTrust, Settings};
use crate::data_dir::{CA_FILE, RejectedDataDir, read_ca_file, write_atomically};
use crate::identity::certificates::renewal::{DUE_CHECK_INTERVAL, RenewalSchedule};

/// Delay after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The datacenter's CA, and the certificates of this server that it signs.
pub(crate) struct BuiltinCa {
    ca: ArcSwap<AgentCa>,
    /// The same CA, for the watchers of the API.
    pub(crate) published: watch::Sender<Option<AgentCa>>,
    /// See [`configured_names`].
    pub(crate) configured_names: Vec<String>,
    /// The lifetime of the certificates between nodes.
    pub(crate) ttl: Duration,
    request: CertificateRequest,
    /// Added to the HTTPS certificate while the CA permits it.
    node_name: Option<String>,
    rpc: TlsCredentials,
    /// `None` if HTTPS has its own certificate.
    https: Option<TlsCredentials>,
    roots: Arc<TrustedRoots>,
    file: PathBuf,
    /// Serializes changes of the CA.
    adopting: Mutex<()>,
    /// Keeps a renewal with the previous key from overtaking one with the current key.
    renewing: Mutex<()>,
}

impl BuiltinCa {
    /// Reads the CA and issues the first certificates. Returns `None` without `auto_encrypt.builtin_ca`.
    pub(crate) fn load(
        settings: &Settings,
        rpc: Option<&TlsCredentials>,
        https: Option<&TlsCredentials>,
        roots: &Arc<TrustedRoots>,
    ) -> anyhow::Result<Option<Self>> {
        let NodeTrust::EnrolledServer { certificate_ttl: ttl, .. } = settings.tls.trust else { return Ok(None) };
        let (Some(rpc), Some(data_dir)) = (rpc, &settings.data_dir) else { return Ok(None) };
        let advice = lost_key_advice(settings);
        let rejected =
            |problem: String| RejectedDataDir(format!("data_dir {}: {problem}. {advice}", data_dir.display()));
        let Some(ca) = read_ca_file(data_dir).map_err(|error| rejected(format!("{error:#}")))? else {
            bail!(rejected(format!("{CA_FILE} is missing, which auto_encrypt.builtin_ca needs")));
        };
        // The server may have stopped between storing a key and storing its root.
        roots.adopt(ca.history()?)?;
        let is_trusted = rpc.authority_certificates().contains(&ca.certificate_der()?);
        ensure!(is_trusted, rejected(format!("the CA in {CA_FILE} is not the one in ca_file")));

        // A name that only a later root permits would make the clients of the earlier `ca.pem` reject the certificate.
        let node_name = Some(settings.identity.name.as_str().to_ascii_lowercase()).filter(|name| ca.permits(name));
        let builtin = Self {
            ca: ArcSwap::from_pointee(ca.clone()),
            published: watch::Sender::new(Some(ca)),
            configured_names: configured_names(settings),
            ttl,
            request: own_request(settings, rpc.domain()),
            node_name,
            rpc: rpc.clone(),
            https: https.filter(|https| !https.has_certificate()).cloned(),
            roots: Arc::clone(roots),
            file: data_dir.join(CA_FILE),
            adopting: Mutex::new(()),
            renewing: Mutex::new(()),
        };
        builtin.renew().context("failed to issue this server's certificate")?;
        Ok(Some(builtin))
    }

    /// Returns the CA that signs.
    pub(crate) fn current(&self) -> AgentCa {
        AgentCa::clone(&self.ca.load())
    }

    /// Returns whether the datacenter is a copy from `init -restore -rehearse`. That never changes.
    pub(crate) fn is_rehearsal(&self) -> bool {
        self.ca.load().is_rehearsal
    }

    pub(crate) fn domain(&self) -> &str {
        self.rpc.domain()
    }

    /// Stores a CA and signs with it. Returns `false` if it does not supersede the current one. Blocks on the disk.
    pub(crate) fn adopt(&self, ca: AgentCa) -> anyhow::Result<bool> {
        let _adopting = self.adopting.lock();
        let previous = self.current();
        let history = ca.history()?;
        ca.validity()?;
        ensure!(ca.id == previous.id, "the CA belongs to another datacenter");
        if !history.supersedes(&previous.history()?) {
            return Ok(false);
        }

        write_atomically(&self.file, serde_json::to_vec(&ca)?, PRIVATE_MODE)?;
        self.roots.adopt(history)?;
        self.ca.store(Arc::new(ca.clone()));
        if ca.certificate != previous.certificate {
            self.renew()?;
            self.published.send_replace(Some(ca));
            metrics::counter!("tribune.ca.rotations").increment(1);
        }
        Ok(true)
    }

    /// Renews this server's certificates halfway through their lifetime. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            let schedule = RenewalSchedule::new(self.rpc.expiry(), tribune_clock::now());
            while !schedule.is_due(tribune_clock::now()) {
                sleep(DUE_CHECK_INTERVAL).await;
            }
            while let Err(error) = self.renew() {
                error!(error = format!("{error:#}"), "failed to renew this server's certificate; retrying");
                sleep(RETRY_PAUSE).await;
            }
            debug!("renewed this server's certificate");
        }
    }

    fn renew(&self) -> anyhow::Result<()> {
        let _renewing = self.renewing.lock();
        let ca = self.current();
        let issue = |dns_names: Vec<String>| -> anyhow::Result<(AgentKey, Vec<u8>)> {
            let key = AgentKey::generate()?;
            let request = CertificateRequest { dns_names, ..self.request.clone() };
            let certificate = ca.issue_for_node(&key.public_key(), &request, self.ttl)?;
            Ok((key, certificate))
        };

        // Other nodes may verify this one with an earlier root, which need not permit the configured names.
        let (key, certificate) = issue(Vec::new())?;
        self.rpc.install_certificate(&key, ca.chain_of(certificate))?;
        let Some(https) = &self.https else { return Ok(()) };
        let (mut names, omitted): (Vec<_>, Vec<_>) =
            self.request.dns_names.iter().cloned().partition(|name| ca.permits(name));
        if !omitted.is_empty() {
            warn!(
                ?omitted,
                "the CA does not permit some names of this server; run `tribune tls ca rotate` to add them"
            );
        }
        let node_name = self.node_name.clone().filter(|name| ca.permits(name) && !names.contains(name));
        names.extend(node_name);
        let (key, certificate) = issue(names)?;
        Ok(https.install_certificate(&key, ca.https_chain_of(certificate)?)?)
    }
}

/// Returns the names besides the cluster's domain for which a root that this server generates is valid, together with
/// their subdomains.
pub(crate) fn configured_names(settings: &Settings) -> Vec<String> {
    let alt_domain = settings.dns.zone.alt_domain.as_ref().map(ToString::to_string);
    settings.tls.requested_names.iter().cloned().chain(alt_domain).collect()
}

/// Lists the names at which HTTPS clients may reach this server.
fn own_request(settings: &Settings, domain: &str) -> CertificateRequest {
    let network = &settings.network;
    let mut request = CertificateRequest::new(CertificateHolder::Server, settings.datacenter.clone(), domain);
    request.addresses = vec![network.advertise, network.advertise_wan];
    request.addresses.dedup();

    request.dns_names.push(format!("{}.node.{domain}", settings.identity.name));
    for name in &settings.tls.requested_names {
        match name.parse() {
            Ok(address) => request.addresses.push(address),
            Err(_) => request.dns_names.push(name.clone()),
        }
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::fixtures::{TEST_CERTIFICATE_TTL, TestCredentials, generate_ca};
    use crate::supervisor::fixtures::{eventually, while_running};

    #[tokio::test(start_paused = true)]
    async fn each_certificate_is_renewed_halfway_through_its_lifetime() {
        let server = TestCredentials::generate();
        while_running(server.builtin.run(), async {
            for _ in 0..2 {
                let certificate = server.certificate();
                sleep(TEST_CERTIFICATE_TTL * 2 / 5).await;
                assert_eq!(server.certificate(), certificate);
                eventually("the certificate is renewed", || server.certificate() != certificate).await;
            }
        })
        .await;
    }

    #[test]
    fn a_new_key_renews_the_certificate_and_a_retirement_does_not() {
        let server = TestCredentials::generate();
        let first = server.certificate();
        let mut ca = server.next_ca();
        assert!(server.builtin.adopt(ca.clone()).unwrap());
        let second = server.certificate();
        assert_ne!(second, first);

        ca.retire_predecessors();
        assert!(server.builtin.adopt(ca.clone()).unwrap());
        assert_eq!(server.certificate(), second);
        assert_eq!(read_ca_file(server.data_dir.path()).unwrap(), Some(ca));
    }

    #[test]
    fn an_earlier_ca_and_that_of_another_datacenter_are_not_adopted() {
        let server = TestCredentials::generate();
        let earlier = server.builtin.current();
        let later = server.next_ca();
        assert!(server.builtin.adopt(later.clone()).unwrap());
        assert!(!server.builtin.adopt(earlier).unwrap());
        assert!(server.builtin.adopt(generate_ca()).is_err());
        assert_eq!(server.builtin.current(), later);
    }
}
