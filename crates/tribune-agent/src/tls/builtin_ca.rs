//! The CA in a server's data directory. With `auto_encrypt.builtin_ca`, the server signs its own certificate with it,
//! so renewal depends on no other node and works after any time offline.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio::time::sleep;
use tracing::{debug, error};
use tribune_net::ca::{CertificateHolder, CertificateRequest};
use tribune_net::{AgentCa, AgentKey, TlsCredentials};

use super::agent_certificate::{DUE_CHECK_INTERVAL, RenewalSchedule};
use crate::config::settings::Settings;
use crate::data_dir::{CA_FILE, RejectedDataDir};

/// Delay after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The datacenter's CA, and the certificates of this server that it signs.
pub(crate) struct BuiltinCa {
    pub(crate) ca: AgentCa,
    /// The lifetime of the certificates between nodes.
    pub(crate) ttl: Duration,
    request: CertificateRequest,
    credentials: Vec<TlsCredentials>,
}

impl BuiltinCa {
    /// Reads the CA and issues the first certificates. Returns `None` without `auto_encrypt.builtin_ca`.
    pub(crate) fn load(
        settings: &Settings,
        rpc: Option<&TlsCredentials>,
        https: Option<&TlsCredentials>,
    ) -> anyhow::Result<Option<Self>> {
        let (Some(ttl), Some(rpc), Some(data_dir)) = (settings.tls.builtin_ca_ttl, rpc, &settings.data_dir) else {
            return Ok(None);
        };
        let advice = "Empty the data directory, and run `tribune join` with a new invitation for a server";
        let rejected =
            |problem: String| RejectedDataDir(format!("data_dir {}: {problem}. {advice}", data_dir.display()));
        let Some(ca) = read_ca_file(data_dir).map_err(|error| rejected(format!("{error:#}")))? else {
            bail!(rejected(format!("{CA_FILE} is missing, which auto_encrypt.builtin_ca needs")));
        };
        let is_trusted = rpc.authority_certificates().contains(&ca.certificate_der()?);
        ensure!(is_trusted, rejected(format!("the CA in {CA_FILE} is not the one in ca_file")));

        let credentials = [Some(rpc), https.filter(|https| !https.has_certificate())];
        let credentials = credentials.into_iter().flatten().cloned().collect();
        let builtin = Self { ca, ttl, request: own_request(settings, rpc.domain()), credentials };
        builtin.renew().context("failed to issue this server's certificate")?;
        Ok(Some(builtin))
    }

    /// Renews this server's certificates halfway through their lifetime. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            let schedule = RenewalSchedule::new(self.credentials[0].expiry(), tribune_clock::now());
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
        let key = AgentKey::generate()?;
        let certificate = self.ca.issue_for_node(&key.public_key(), &self.request, self.ttl)?;
        for credentials in &self.credentials {
            credentials.install_certificate(&key, vec![certificate.clone()])?;
        }
        Ok(())
    }
}

/// Reads the CA in a data directory. Returns `None` if there is none, and fails if it is damaged.
pub(crate) fn read_ca_file(data_dir: &Path) -> anyhow::Result<Option<AgentCa>> {
    let file = data_dir.join(CA_FILE);
    let read = || {
        let ca: AgentCa = serde_json::from_slice(&std::fs::read(&file)?)?;
        ca.validity()?;
        anyhow::Ok(ca)
    };
    file.exists().then(read).transpose().with_context(|| format!("{} cannot be read", file.display()))
}

/// Lists the names at which HTTPS clients may reach this server.
fn own_request(settings: &Settings, domain: &str) -> CertificateRequest {
    let network = &settings.network;
    let mut request = CertificateRequest::new(CertificateHolder::Server, settings.datacenter.clone(), domain);
    request.addresses = vec![network.advertise, network.advertise_wan];
    request.addresses.dedup();

    // A name with dots could be the role name of another datacenter.
    let is_label = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    request.dns_names.extend(Some(settings.identity.name.to_string()).filter(|name| is_label(name)));
    for name in &settings.tls.requested_names {
        match name.parse() {
            Ok(address) => request.addresses.push(address),
            Err(_) => request.dns_names.push(name.clone()),
        }
    }
    request
}
