//! A node's certificates, and the TLS setup of its clients and listeners.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{debug, warn};
use tribune_core::acl::DefaultPolicy;
use tribune_gossip::GossipPool;
use tribune_local::{ProbeCertificate, ProbeCredentials, TrustedAuthorities};
use tribune_net::{
    Acceptor, CaHistory, ClientAuth, DatacenterRules, HostKey, HostRole, NodeClient, NodeClientConfig, PeerRefusals,
    TlsCredentials, TlsError, TlsFiles,
};

use super::ca::builtin_ca::BuiltinCa;
use super::ca::root_survey::{RootSurvey, uncertified_client};
use super::ca::trusted_roots::TrustedRoots;
use super::certificates::renewal::CertificateRenewal;
use super::credential_client::CredentialClient;
use super::known_servers::KnownServers;
use super::verified_servers::VerifiedServers;
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::reset_advice::lost_key_advice;
use crate::config::settings::{self, NodeTrust, Settings};
use crate::data_dir::host_file::HostKeyFile;
use crate::data_dir::{HOST_KEY_FILE, RejectedDataDir};
use crate::membership::{self, CERTIFICATE_END_TAG};

/// How long silent servers may delay the start of an enrolled host.
const STARTUP_SURVEY_WAIT: Duration = Duration::from_secs(1);

/// A node's TLS credentials, shared between clones.
#[derive(Clone)]
pub(crate) struct NodeSecurity {
    pub(crate) trust: NodeTrust,
    /// Credentials for traffic between nodes. `None` means plaintext.
    pub(crate) rpc: Option<TlsCredentials>,
    https: Option<TlsCredentials>,
    /// The CA that signs this server's certificates, with `auto_encrypt.builtin_ca`.
    pub(crate) builtin_ca: Option<Arc<BuiltinCa>>,
    /// The roots of the built-in CA after a rotation.
    pub(crate) roots: Arc<TrustedRoots>,
    /// The certificates that connecting nodes must present.
    rpc_client_auth: ClientAuth,
    https_client_auth: ClientAuth,
    /// Why other nodes will reject the certificate that was loaded last.
    certificate_problem: Arc<Mutex<Option<String>>>,
    /// See [`CertificateRenewal::omitted_names`].
    omitted_names: Arc<Mutex<Vec<String>>>,
    /// Other nodes with which this one has no connection, and why.
    pub(crate) refusals: PeerRefusals,
    /// The servers whose certificate this node has verified, if it is a client agent.
    pub(crate) verified_servers: Arc<VerifiedServers>,
    pub(crate) known_servers: Arc<KnownServers>,
    /// The key of a host that `init` or `join` has set up.
    pub(crate) host_key: Option<HostKey>,
    /// See [`CredentialClient::has_lost_name`].
    pub(crate) has_lost_name: watch::Sender<bool>,
    /// The trusted CAs and the client certificate for health checks.
    pub(crate) probe_credentials: ProbeCredentials,
    /// This node's name, which may appear in the certificate of a service that reuses the agent's.
    node_name: String,
    /// Source addresses for outgoing calls, if the node binds to a specific address.
    lan_source: Option<IpAddr>,
    pub(crate) wan_source: Option<IpAddr>,
}

impl NodeSecurity {
    /// Loads all certificate and key files.
    pub(crate) fn load(settings: &Settings) -> anyhow::Result<Self> {
        let domain = settings.dns.zone.domain.to_string();
        let load =
            |files: &Option<TlsFiles>| files.as_ref().map(|files| TlsCredentials::load(files, &domain)).transpose();
        let rpc = load(&settings.tls.files)?;
        let https = load(&settings.tls.https_files)?;
        let credentials = rpc.iter().chain(&https).cloned().collect();
        let roots = Arc::new(TrustedRoots::load(settings.data_dir.as_deref(), credentials)?);
        let security = Self {
            builtin_ca: BuiltinCa::load(settings, rpc.as_ref(), https.as_ref(), &roots)?.map(Arc::new),
            roots,
            https,
            rpc_client_auth: settings.tls.rpc_auth(&settings.datacenter),
            https_client_auth: settings.tls.https_auth(),
            trust: settings.tls.trust,
            lan_source: specific_address(settings.network.rpc.ip()),
            wan_source: settings.network.wan.and_then(|wan| specific_address(wan.ip())),
            certificate_problem: Arc::new(Mutex::new(settings.tls.certificate_problem.clone())),
            omitted_names: Arc::default(),
            refusals: PeerRefusals::default(),
            verified_servers: Arc::new(VerifiedServers::new(settings.data_dir.as_deref())),
            has_lost_name: watch::Sender::new(false),
            known_servers: Arc::new(KnownServers::load(settings)),
            host_key: load_host_key(settings)?,
            probe_credentials: ProbeCredentials::default(),
            node_name: settings.identity.name.to_string(),
            rpc,
        };
        security.update_probe_credentials(&settings.tls);
        Ok(security)
    }

    /// Returns whether this is a server of a copy from `init -restore -rehearse`. It has the data and probably the
    /// configuration of a datacenter that is still running, so it must not act on anything outside itself.
    pub(crate) fn is_rehearsal(&self) -> bool {
        self.builtin_ca.as_ref().is_some_and(|builtin| builtin.is_rehearsal())
    }

    /// Stops trusting the roots that were retired while this node was stopped. It must precede all listeners and all
    /// other calls, which would accept a departed server until then.
    pub(crate) async fn catch_up_with_ca(&self, settings: &Settings) -> anyhow::Result<()> {
        let Some(survey) = self.root_survey(settings) else { return Ok(()) };
        let histories = survey.collect(STARTUP_SURVEY_WAIT).await;
        let later = CaHistory::prevailing(&histories).filter(|history| history.version > self.roots.version());
        let Some(history) = later else { return Ok(()) };
        debug!(generation = history.version.generation, "the CA was rotated while this agent was stopped");
        if self.builtin_ca.is_some() {
            // A server stores a root only together with its key, which it copies once it runs.
            return Ok(survey.tls.follow_ca(&history)?);
        }
        let roots = Arc::clone(&self.roots);
        spawn_blocking(move || roots.adopt(history)).await?
    }

    fn root_survey(&self, settings: &Settings) -> Option<RootSurvey> {
        Some(RootSurvey {
            tls: self.rpc.clone()?,
            source_address: self.lan_source,
            datacenter: settings.datacenter.clone(),
            known: self.known_servers.clone(),
        })
    }

    /// Makes health checks trust the system's CAs, the agent's, and those in `check_ca_bundle`.
    pub(crate) fn update_probe_credentials(&self, settings: &settings::TlsSettings) {
        let of_host = rustls_native_certs::load_native_certs();
        for error in of_host.errors {
            warn!(%error, "failed to load some system CA certificates; health checks will not trust them");
        }
        let credentials = [&self.rpc, &self.https];
        let mut configured: Vec<_> = credentials.into_iter().flatten().flat_map(TlsCredentials::authorities).collect();
        configured.extend(settings.check_authorities.certificates.iter().cloned());
        let presented = credentials.into_iter().flatten().find_map(TlsCredentials::own_certificate);
        let certificate = settings.shows_certificate_to_checks.then(|| ProbeCertificate {
            certificate: presented,
            agent_name: settings.server_name.clone().unwrap_or_else(|| self.node_name.clone()),
        });
        self.probe_credentials.replace(TrustedAuthorities { of_host: of_host.certs, configured }, certificate);
    }

    /// Sets which certificates this datacenter accepts besides those that name a role. Host names are looked up in
    /// `pool`.
    pub(crate) fn set_datacenter_rules(&self, settings: &Settings, pool: &GossipPool) {
        if let Some(https) = &self.https
            && settings.tls.https_awaits_certificate()
        {
            let datacenter = settings.datacenter.clone();
            https.set_rules(DatacenterRules {
                datacenter,
                issues_certificates: false,
                awaits_certificate: true,
                has_own_ca: false,
                host_role: None,
            });
        }

        let Some(tls) = &self.rpc else { return };
        let pool = pool.clone();
        let host_role: HostRole = Arc::new(move |names: &[String]| membership::role_of_host(&pool.members(), names));
        tls.set_rules(settings.tls.datacenter_rules(&settings.datacenter, host_role));
    }

    /// Returns the task that obtains this client agent's certificate from the servers, if so configured.
    pub(crate) fn certificate_renewal(
        &self,
        settings: &Settings,
        pool: &GossipPool,
        tokens: Arc<AgentTokenStore>,
    ) -> Option<CertificateRenewal> {
        if !settings.tls.trust.awaits_certificate() {
            return None;
        }
        let credentials = self.rpc.clone()?;
        let network = &settings.network;
        let is_served =
            [&network.https, &network.dns_tls, &network.dns_https, &network.xds_tls].iter().any(|it| !it.is_empty())
                || !network.https_sockets.is_empty()
                || network.metrics.is_some();
        Some(CertificateRenewal {
            node: settings.identity.name.clone(),
            trust: self.trust,
            tokens,
            https: if is_served && settings.tls.https_awaits_certificate() { self.https.clone() } else { None },
            roots: self.roots.clone(),
            survey: self.root_survey(settings)?,
            requested_names: settings.tls.requested_names.clone(),
            omitted_names: self.omitted_names.clone(),
            credentials,
            client: self.credential_client(settings, pool),
            refusals: self.refusals.clone(),
        })
    }

    /// Returns the client for the calls that this agent makes without a certificate.
    pub(crate) fn credential_client(&self, settings: &Settings, pool: &GossipPool) -> CredentialClient {
        CredentialClient {
            known: self.known_servers.clone(),
            host_key: if self.trust.is_enrolled() { self.host_key.clone() } else { None },
            has_lost_name: self.has_lost_name.clone(),
            datacenter: settings.datacenter.clone(),
            pool: pool.clone(),
            client: self.lan_client(),
        }
    }

    /// Returns whether connections to other nodes use TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        self.rpc.is_some()
    }

    /// Logs one warning for each unauthenticated port, with instructions for securing it.
    pub(crate) fn warn_of_open_ports(&self, settings: &Settings, gossip_is_encrypted: bool) {
        let network = &settings.network;
        let is_open = |address: SocketAddr| !settings.is_dev && !address.ip().is_loopback();
        if self.rpc.is_none() && settings.cluster.is_server() && is_open(network.rpc) {
            warn!(
                address = %network.rpc,
                "any host in unauthenticated_networks is trusted as a server and can read and write all data; to \
                 secure it, run `tribune tls ca create && tribune tls cert create -server` and set ca_file, \
                 cert_file and key_file"
            );
        }

        if self.rpc.is_none() && settings.cluster.is_server() && settings.acl.enabled && !settings.is_dev {
            warn!(
                "ACLs do not protect the RPC port: without certificates, any program on this host or in \
                 unauthenticated_networks is trusted as a server and has access to all tokens; set ca_file, cert_file \
                 and key_file"
            );
        }

        if !gossip_is_encrypted && is_open(network.lan) {
            warn!(
                address = %network.lan,
                "any host in unauthenticated_networks can join the pool, mark nodes as failed and send user events; \
                 to secure it, run `tribune keygen` and set encrypt to the key on all nodes"
            );
        }

        let denies = settings.acl.enabled && settings.acl.default_policy == DefaultPolicy::Deny;
        if let Some(address) = network.http.iter().find(|address| !denies && is_open(**address)) {
            warn!(
                %address,
                "any host that can reach this address can read and write all services and keys; to secure it, set \
                 client_addr to a loopback address, use a firewall, or require tokens (acl)"
            );
        }
    }

    /// Returns a client for calls to servers of this datacenter.
    pub(crate) fn lan_client(&self) -> NodeClient {
        self.lan_client_with(NodeClientConfig::default())
    }

    /// Like [`NodeSecurity::lan_client`], for a client agent's uplink, whose idle connections send no pings.
    pub(crate) fn uplink_client(&self) -> NodeClient {
        self.lan_client_with(NodeClientConfig::for_client_agent())
    }

    /// Returns a client that always verifies servers with `tls`, and presents no certificate.
    pub(crate) fn client_trusting(&self, tls: TlsCredentials) -> NodeClient {
        uncertified_client(tls, self.lan_source)
    }

    fn lan_client_with(&self, config: NodeClientConfig) -> NodeClient {
        let client = match &self.rpc {
            Some(tls) if self.trust.is_tls_optional() => NodeClient::tls(tls.clone(), true).with_optional_tls(),
            Some(tls) => NodeClient::tls(tls.clone(), true),
            None => NodeClient::plain(),
        };
        let config = NodeClientConfig { source_address: self.lan_source, ..config };
        client.with_config(config).with_refusals(self.refusals.clone())
    }

    /// Returns the credentials for mTLS with other datacenters, or `None` without certificates.
    pub(crate) fn wan_tls(&self) -> Option<TlsCredentials> {
        self.rpc.clone().filter(|tls| tls.has_certificate() && tls.has_authority())
    }

    /// Returns a client for calls to servers of other datacenters. If `is_known`, the peer's certificate must match the
    /// target datacenter; otherwise any is accepted. Links share the connections with requests, so they are pinned to
    /// the calling runtime.
    pub(crate) fn wan_client(&self, tls: TlsCredentials, is_known: bool) -> NodeClient {
        let mut config = NodeClientConfig { source_address: self.wan_source, ..NodeClientConfig::for_wan() };
        if !is_known {
            // These connections serve only to join.
            config.idle_timeout = Duration::from_secs(5);
        }
        let client = NodeClient::tls(tls, is_known).with_refusals(self.refusals.clone());
        client.with_config(config).with_runtime(Handle::current())
    }

    /// Adds TLS to the RPC port.
    pub(crate) fn rpc_acceptor(&self, acceptor: Acceptor) -> Result<Acceptor, TlsError> {
        let acceptor = if self.trust.is_tls_optional() { acceptor.with_optional_tls() } else { acceptor };
        match &self.rpc {
            Some(tls) if tls.has_certificate() => acceptor.with_tls(tls.clone(), self.rpc_client_auth.clone()),
            _ => Ok(acceptor),
        }
    }

    /// Adds TLS to a port for HTTPS.
    pub(crate) fn https_acceptor(&self, acceptor: Acceptor) -> Result<Acceptor, TlsError> {
        match &self.https {
            Some(tls) => acceptor.with_tls(tls.clone(), self.https_client_auth.clone()),
            None => Ok(acceptor),
        }
    }

    /// Adds TLS to a DNS port, using the HTTPS certificate. No client certificate is required, as for DNS over UDP.
    pub(crate) fn dns_acceptor(&self, acceptor: Acceptor) -> Result<Acceptor, TlsError> {
        match &self.https {
            Some(tls) => acceptor.with_tls(tls.clone(), ClientAuth::None),
            None => Ok(acceptor),
        }
    }

    /// Adds TLS to the metrics port. A server keeps to the built-in CA there even if the web UI has a certificate of its
    /// own, so that one root verifies all agents.
    pub(crate) fn metrics_acceptor(&self, acceptor: Acceptor) -> anyhow::Result<Acceptor> {
        let credentials = if self.builtin_ca.is_some() { &self.rpc } else { &self.https };
        let Some(tls) = credentials else { anyhow::bail!("ports.metrics needs a certificate") };
        Ok(acceptor.with_tls(tls.clone(), ClientAuth::None)?)
    }

    /// Reloads the certificate files, whose paths may have changed. New connections use the new contents.
    pub(crate) fn reload(&self, settings: &settings::TlsSettings) -> Result<(), TlsError> {
        for (tls, files) in [(&self.rpc, &settings.files), (&self.https, &settings.https_files)] {
            if let (Some(tls), Some(files)) = (tls, files) {
                tls.reload(files)?;
            }
        }
        self.update_probe_credentials(settings);
        self.certificate_problem.lock().clone_from(&settings.certificate_problem);
        Ok(())
    }

    /// Returns why other nodes will reject this node's certificate, with the remedy.
    pub(crate) fn certificate_problem(&self) -> Option<String> {
        self.certificate_problem.lock().clone()
    }

    /// Returns which configured names the servers have left out of the HTTPS certificate, with the remedy.
    pub(crate) fn omitted_names_problem(&self) -> Option<String> {
        let names = self.omitted_names.lock().join(", ");
        let advice = "If clients connect with these names, set tls.https.cert_file and key_file.";
        (!names.is_empty()).then(|| format!("its HTTPS certificate omits {names}. {advice}"))
    }

    /// Returns the expiry of the certificate presented to other nodes, or of the built-in CA, which renews it.
    pub(crate) fn certificate_expiry(&self) -> Option<SystemTime> {
        match &self.builtin_ca {
            Some(builtin) => builtin.current().validity().ok().map(|[_, end]| end),
            None => self.rpc.as_ref().and_then(TlsCredentials::expiry),
        }
    }

    /// Returns a server's certificate expiry as a gossip tag. A client agent has none: nobody reads it, and each renewal
    /// would be sent to every member.
    pub(crate) fn certificate_end_tag(&self, settings: &Settings) -> Option<(String, String)> {
        if !settings.cluster.is_server() {
            return None;
        }
        let expires_at = self.certificate_expiry()?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        Some((CERTIFICATE_END_TAG.to_owned(), expires_at.as_secs().to_string()))
    }
}

/// Reads the host's key, without which it cannot be part of a datacenter with the built-in CA.
fn load_host_key(settings: &Settings) -> Result<Option<HostKey>, RejectedDataDir> {
    let Some(data_dir) = &settings.data_dir else { return Ok(None) };
    let problem = match HostKeyFile::read(data_dir) {
        Ok(None) if settings.tls.trust.is_enrolled() => format!("{HOST_KEY_FILE} is missing"),
        Ok(host) => return Ok(host.map(|host| host.key)),
        Err(error) => format!("{error:#}"),
    };
    Err(RejectedDataDir(format!(
        "data_dir {}: {problem}, so this host cannot prove who it is. {}",
        data_dir.display(),
        lost_key_advice(settings)
    )))
}

/// Returns the source address for the calls of a node that listens on `ip`, or `None` to let the route decide.
pub(crate) fn specific_address(ip: IpAddr) -> Option<IpAddr> {
    (!ip.is_unspecified()).then_some(ip)
}
