//! TLS settings: the certificates that this node presents, and the peers that must present one.
//!
//! The legacy top-level keys apply to all interfaces. The `tls` block sets the same options per interface and takes
//! precedence, with `tls.internal_rpc` and `tls.https` overriding `tls.defaults`.
//!
//! With a CA and a certificate, other nodes must present a certificate unless `verify_incoming` is off. HTTPS clients
//! must present one only if it is on. Client agents can obtain certificates from the servers (`auto_encrypt`).

mod https;
mod rpc;
mod written_flag;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tribune_core::DatacenterName;
use tribune_net::{
    CertificateBundle, ClientAuth, DatacenterRules, HostRole, ISSUED_DAYS, TlsCredentials, TlsFiles, TlsVersion,
};

use self::https::{HttpsCertificate, HttpsTls};
use self::rpc::{BuiltinCaUse, IncomingVerification, RpcTls};
use self::written_flag::{WrittenFlag, is_on};
use super::trust::{AgentCertificates, NodeTrust};
use crate::config::{Config, ConfigType};

/// Startup logs a warning if a certificate expires within this time.
const EXPIRY_NEAR: Duration = Duration::from_secs(30 * 24 * 3600);

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Maximum combined number of entries in `auto_encrypt.dns_san` and `auto_encrypt.ip_san`.
pub(crate) const CERTIFICATE_NAMES_MAX: usize = 64;

/// The default and the bounds of `auto_encrypt.certificate_ttl`.
pub(crate) const CERTIFICATE_TTL: Duration = Duration::from_secs(ISSUED_DAYS as u64 * 24 * 3600);
const CERTIFICATE_TTL_MIN: Duration = Duration::from_secs(10);
const CERTIFICATE_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

const BUILTIN_CA: &str = "auto_encrypt.builtin_ca";

/// The TLS settings of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// How nodes authenticate each other.
    pub trust: NodeTrust,
    /// Certificates for traffic between nodes. `None` if no CA is configured, in which case that traffic is plaintext.
    pub files: Option<TlsFiles>,
    /// Certificates for HTTPS. `None` if there is no certificate to present.
    pub https_files: Option<TlsFiles>,
    /// Whether HTTPS clients must present a certificate.
    pub verify_incoming_https: bool,
    /// Additional DNS names and addresses for the HTTPS certificate that servers issue.
    pub requested_names: Vec<String>,
    /// The CAs that only health checks and other outgoing requests trust.
    pub check_authorities: CertificateBundle,
    /// Whether health checks present this node's certificate to services that request one.
    pub shows_certificate_to_checks: bool,
    /// The name accepted in those services' certificates. `None` means this node's name.
    pub server_name: Option<String>,
    /// Why other nodes will reject this node's certificate, with the remedy.
    pub certificate_problem: Option<String>,
}

impl TlsSettings {
    /// Returns whether `other` differs only in its file paths.
    pub fn changes_files_only(&self, other: &Self) -> bool {
        let kind = |tls: &Self| {
            let purposes = [&tls.files, &tls.https_files];
            let shape = |files: &TlsFiles| (files.cert_file.is_some(), files.min_version, files.cipher_suites.clone());
            let shapes = purposes.map(|files| files.as_ref().map(shape));
            (shapes, tls.trust, tls.verify_incoming_https, tls.requested_names.clone())
        };
        kind(self) == kind(other)
    }

    /// Returns whether HTTPS uses a certificate that the servers issue to this client agent.
    pub fn https_awaits_certificate(&self) -> bool {
        self.trust.awaits_certificate() && self.https_files.as_ref().is_some_and(|files| files.cert_file.is_none())
    }

    /// Returns the client authentication policy of the RPC port.
    pub fn rpc_auth(&self, datacenter: &DatacenterName) -> ClientAuth {
        if self.trust.requires_certificate() {
            ClientAuth::Node(Some(datacenter.clone()))
        } else {
            ClientAuth::Optional
        }
    }

    /// Returns the rules for certificates that name no role. `host_role` applies only if host names are accepted.
    pub(crate) fn datacenter_rules(&self, datacenter: &DatacenterName, host_role: HostRole) -> DatacenterRules {
        DatacenterRules {
            datacenter: datacenter.clone(),
            issues_certificates: self.trust.issues_certificates(),
            awaits_certificate: self.trust.awaits_certificate(),
            has_own_ca: self.trust.has_ca_key(),
            host_role: self.trust.accepts_host_names().then_some(host_role),
        }
    }

    /// Returns the client authentication policy of the HTTPS port.
    pub fn https_auth(&self) -> ClientAuth {
        if self.verify_incoming_https { ClientAuth::Required } else { ClientAuth::None }
    }
}

/// The TLS files configured for one interface.
struct ConfiguredTlsFiles {
    files: TlsFiles,
    /// The full path of the key that set each file, such as `tls.https.ca_file`.
    key_paths: BTreeMap<&'static str, String>,
    /// Whether the built-in CA provides the certificate.
    is_builtin: bool,
}

impl ConfiguredTlsFiles {
    fn has_authority(&self) -> bool {
        self.files.ca_file.is_some() || self.files.ca_path.is_some()
    }

    /// Returns whether either half of a key pair is set. An incomplete pair has its own error and needs no further
    /// ones.
    fn has_certificate(&self) -> bool {
        self.is_builtin || self.files.cert_file.is_some() || self.files.key_file.is_some()
    }

    fn has_credentials(&self) -> bool {
        self.has_authority() && self.has_certificate()
    }
}

/// The use of this node's certificate in health checks.
struct HealthCheckTls {
    shows_certificate: bool,
    /// The name expected of services that share the certificate.
    server_name: Option<String>,
}

/// Resolves the TLS settings. `domain` and `datacenter` are those expected in certificate names.
pub(super) struct TlsResolver<'a> {
    pub(super) config: &'a mut Config,
    pub(super) datacenter: &'a DatacenterName,
    pub(super) domain: &'a str,
    pub(super) is_server: bool,
}

impl TlsResolver<'_> {
    /// Resolves the settings. Diagnostics are recorded in the order of these steps.
    pub(super) fn resolve(&mut self, serves_https: bool) -> TlsSettings {
        let mut rpc_files = self.read_files("internal_rpc");
        let mut https_files = self.read_files("https");
        let builtin_ca = self.resolve_builtin_ca(&mut rpc_files, &mut https_files);
        let [verify_outgoing, verify_server_hostname] = self.read_verify_outgoing(&rpc_files);
        let loaded_for_rpc = self.load_files(&rpc_files);
        // Shared files are loaded once, so that each of their problems is reported once.
        let shares_files = rpc_files.files == https_files.files;
        let loaded_for_https = if shares_files { loaded_for_rpc.clone() } else { self.load_files(&https_files) };

        let verify_incoming = self.read_verify_incoming("internal_rpc", "verify_incoming_rpc");
        let rpc = RpcTls { named: &rpc_files, verify_incoming, verify_outgoing, verify_server_hostname };
        self.warn_of_optional_tls(&rpc);
        let agents = self.resolve_auto_encrypt(&rpc_files);
        if serves_https && shares_files && rpc.is_implied(self.is_server, agents) {
            self.warn_of_implied_tls(&rpc_files);
        }
        let incoming = rpc.incoming(agents);
        self.check_incoming(incoming, &rpc_files);
        self.refuse_plain_federation(&rpc_files);
        let checks = self.resolve_checks(&rpc_files);

        let https = HttpsTls {
            named: &https_files,
            verify_incoming: self.read_verify_incoming("https", "verify_incoming_https"),
            rpc_files: &rpc_files.files,
            agents,
            peers: incoming.peer_check(),
        };
        if serves_https {
            self.check_https(&https);
        }

        TlsSettings {
            trust: rpc.trust(agents, builtin_ca),
            files: if rpc_files.has_authority() { loaded_for_rpc } else { None },
            https_files: https.files(loaded_for_https),
            verify_incoming_https: is_on(https.verify_incoming.as_ref()),
            requested_names: self.read_requested_names(),
            check_authorities: super::checks::read_ca_bundle(self.config),
            shows_certificate_to_checks: checks.shows_certificate,
            server_name: checks.server_name,
            certificate_problem: None,
        }
    }

    /// Returns the values set for `key` with their paths, in order of precedence: the block for `purpose`,
    /// `tls.defaults`, and the top level.
    fn read<T: ConfigType>(
        &mut self,
        purpose: &str,
        key: &str,
        description: &'static str,
    ) -> impl Iterator<Item = (String, T)> + use<T> {
        let paths = [format!("tls.{purpose}.{key}"), format!("tls.defaults.{key}"), key.to_owned()];
        let written = paths.map(|path| self.config.get(&path, None::<T>, description).map(|value| (path, value)));
        written.into_iter().flatten()
    }

    /// Returns the setting of a boolean `key` that takes precedence.
    fn read_flag(&mut self, purpose: &str, key: &str, description: &'static str) -> Option<WrittenFlag> {
        let (key, value) = self.read::<bool>(purpose, key, description).next()?;
        Some(WrittenFlag { key, value })
    }

    fn read_files(&mut self, purpose: &str) -> ConfiguredTlsFiles {
        let mut key_paths = BTreeMap::new();
        let [ca_file, ca_path, cert_file, key_file] = [
            ("ca_file", "CA certificates for verifying peers; whoever they sign for is accepted as one"),
            ("ca_path", "directory of CA certificates for verifying peers"),
            ("cert_file", "certificate of this node"),
            ("key_file", "private key for `cert_file`"),
        ]
        .map(|(key, description)| {
            let (path, file) = self.read::<String>(purpose, key, description).find(|(_, file)| !file.is_empty())?;
            key_paths.insert(key, path);
            Some(PathBuf::from(file))
        });

        let description = "minimum TLS version: `TLSv1_2` (default) or `TLSv1_3`";
        let version = self.read::<String>(purpose, "tls_min_version", description).next();
        let min_version = version.map_or(TlsVersion::default(), |(path, text)| self.parse_version(&path, &text));
        let description = "comma-separated cipher suites for TLS 1.2; defaults to all supported ones (AEAD with ECDHE)";
        let (path, suites) = self.read::<String>(purpose, "tls_cipher_suites", description).next().unwrap_or_default();
        let cipher_suites =
            suites.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let files = TlsFiles { ca_file, ca_path, cert_file, key_file, min_version, cipher_suites };
        if !files.allows_tls12() {
            self.config.warn(&path, "lists no supported cipher suite, so only TLS 1.3 is enabled");
        }
        ConfiguredTlsFiles { files, key_paths, is_builtin: false }
    }

    fn read_requested_names(&mut self) -> Vec<String> {
        let description = "additional names or addresses in the HTTPS certificate that servers issue to this agent";
        let [mut names, mut addresses] =
            ["auto_encrypt.dns_san", "auto_encrypt.ip_san"].map(|key| self.config.get(key, Vec::new(), description));
        addresses.retain(|address| !address.is_empty());
        if let Some(address) = addresses.iter().find(|address| address.parse::<IpAddr>().is_err()) {
            // Consul accepts the configuration as well.
            self.config.warn("auto_encrypt.ip_san", &format!("must contain IP addresses; {address:?} is ignored"));
        }

        names.retain(|name| !name.is_empty());
        names.extend(addresses.into_iter().filter(|address| address.parse::<IpAddr>().is_ok()));
        if names.len() > CERTIFICATE_NAMES_MAX {
            self.config.refuse(
                "auto_encrypt.dns_san",
                &format!("and ip_san may have {CERTIFICATE_NAMES_MAX} entries at most"),
            );
        }
        names
    }

    /// Returns whether callers must present a certificate, and the path of the deciding key. At the top level, either
    /// the general key or `own_key` is enough to require one.
    fn read_verify_incoming(&mut self, purpose: &str, own_key: &str) -> Option<WrittenFlag> {
        let description = "require incoming connections to present a certificate signed by a configured CA; by default \
                           off for HTTPS clients, and on for other nodes if this node has a CA and a certificate";
        let general = self.read_flag(purpose, "verify_incoming", description);
        let own = self.config.get(own_key, None::<bool>, "like `verify_incoming`, for one kind of port");
        if general.as_ref().is_some_and(|flag| flag.key.starts_with("tls.")) {
            return general;
        }
        let own = own.map(|value| WrittenFlag { key: own_key.to_owned(), value });
        general.into_iter().chain(own).max_by_key(|flag| flag.value)
    }

    /// Warns if plaintext is allowed with nodes that lack TLS.
    fn warn_of_optional_tls(&mut self, rpc: &RpcTls<'_>) {
        let Some(key) = rpc.plaintext_key() else { return };
        let reason = "is false, and so is verify_incoming: traffic with nodes that lack certificates is unencrypted, \
                   and any host in unauthenticated_networks is trusted as a server; remove \
                   both keys as soon as all nodes have certificates";
        self.config.warn(key, reason);
    }

    /// Warns that a CA which may be meant for HTTPS cuts this node off from those without TLS, which Consul would reach.
    ///
    /// Falling back to plaintext instead would let an attacker on the path turn off the TLS of such a configuration.
    fn warn_of_implied_tls(&mut self, named: &ConfiguredTlsFiles) {
        let Some(key) = named.key_paths.get("ca_file").or_else(|| named.key_paths.get("ca_path")) else { return };
        let reason = "also requires TLS between agents, unlike in Consul: if the other agents have no certificates, \
                      move it and the other TLS keys to the block tls.https; otherwise, set verify_outgoing = true";
        self.config.warn(key, reason);
    }

    /// Reads `verify_outgoing` and `verify_server_hostname`. With a CA, calls to other nodes use TLS and are verified.
    /// Without one, enabling either key is an error.
    fn read_verify_outgoing(&mut self, named: &ConfiguredTlsFiles) -> [Option<WrittenFlag>; 2] {
        let keys = [
            (
                "verify_outgoing",
                "require a CA; with a CA, calls to other nodes always use verified TLS, unless both this and \
                 `verify_incoming` are false, which also allows nodes without TLS",
            ),
            (
                "verify_server_hostname",
                "accept only certificates named `server.<dc>.<domain>` or `client.<dc>.<domain>`; otherwise, within \
                 the datacenter, a certificate without a role is also accepted for the member whose name or address \
                 it contains",
            ),
        ];
        keys.map(|(key, description)| {
            // The key is also accepted for HTTPS, which makes no outgoing calls.
            drop(self.read::<bool>("https", key, description));
            let written = self.read_flag("internal_rpc", key, description);
            if let Some(flag) = &written
                && flag.value
                && !named.has_authority()
            {
                let reason = "needs a CA to verify servers: set ca_file (`tribune tls ca create` generates one)";
                self.config.refuse(&flag.key, reason);
            }
            written
        })
    }

    /// Returns this node's use of the built-in CA, and marks the files that depend on it.
    fn resolve_builtin_ca(&mut self, rpc: &mut ConfiguredTlsFiles, https: &mut ConfiguredTlsFiles) -> BuiltinCaUse {
        const TTL: &str = "auto_encrypt.certificate_ttl";
        let description = "sign and renew the certificates of this server and of client agents with the CA that \
                           `tribune init` or `tribune join` has stored in the data directory; on a client agent with \
                           `auto_encrypt.tls`, follow the rotations of that CA and of the gossip key";
        let is_enabled = self.config.get(BUILTIN_CA, false, description);
        let description = "lifetime of the certificates of `auto_encrypt.builtin_ca`, from 10s to 8760h";
        let ttl = self.config.get(TTL, CERTIFICATE_TTL, description);
        let is_client = !self.is_server && self.config.peek("auto_encrypt.tls") == Some(true);
        if !is_enabled || is_client {
            if self.config.is_written(TTL) {
                self.config.warn(TTL, &format!("has an effect only on servers with {BUILTIN_CA}"));
            }
            let follows = self.config.peek(BUILTIN_CA) == Some(true);
            return if follows { BuiltinCaUse::Follows } else { BuiltinCaUse::Unused };
        }

        if !(CERTIFICATE_TTL_MIN..=CERTIFICATE_TTL_MAX).contains(&ttl) {
            self.config.refuse(TTL, "must be between 10s and 8760h");
        }
        if !self.is_server || self.config.is_dev || !rpc.has_authority() || rpc.has_certificate() {
            self.config.refuse(BUILTIN_CA, "needs a server with data_dir and ca_file, and cert_file only in tls.https");
        }
        if self.config.peek("bootstrap") == Some(true) || self.config.peek::<usize>("bootstrap_expect") > Some(0) {
            let reason = "excludes bootstrap and bootstrap_expect: `tribune init` has bootstrapped the datacenter";
            self.config.refuse(BUILTIN_CA, reason);
        }

        rpc.is_builtin = true;
        https.is_builtin = !https.has_certificate();
        if https.is_builtin && !https.has_authority() {
            https.files.ca_file.clone_from(&rpc.files.ca_file);
            https.files.ca_path.clone_from(&rpc.files.ca_path);
            https.key_paths.clone_from(&rpc.key_paths);
        }
        BuiltinCaUse::Signs { certificate_ttl: ttl }
    }

    /// Returns this node's part in `auto_encrypt`.
    fn resolve_auto_encrypt(&mut self, named: &ConfiguredTlsFiles) -> AgentCertificates {
        let description = "issue certificates to client agents that have none; they need the gossip key and, with \
                           ACLs, node:write";
        let issues =
            self.config.get("auto_encrypt.allow_tls", false, description) && self.is_server || named.is_builtin;
        let description = "obtain and renew this client agent's certificate from the servers; only `ca_file` is needed";
        let awaits =
            self.config.get("auto_encrypt.tls", false, description) && !self.is_server && !named.has_certificate();
        if awaits && !named.has_authority() {
            let reason = "needs the servers' CA to verify them: set ca_file";
            self.config.refuse("auto_encrypt.tls", reason);
        }

        let can_issue = named.has_credentials();
        if issues && !can_issue {
            let reason = "needs a server certificate: set ca_file, cert_file and key_file (`tribune tls cert create \
                          -server` generates them)";
            self.config.refuse("auto_encrypt.allow_tls", reason);
        } else if issues && !self.config.is_written("encrypt") {
            let reason = "issues a certificate to any host in unauthenticated_networks, which can then \
                       read and write all data; set encrypt (`tribune keygen`) to limit this to agents with the \
                       gossip key";
            self.config.warn("auto_encrypt.allow_tls", reason);
        }
        if awaits {
            AgentCertificates::Requested
        } else if issues && can_issue {
            AgentCertificates::Issued
        } else {
            AgentCertificates::Installed
        }
    }

    fn resolve_checks(&mut self, named: &ConfiguredTlsFiles) -> HealthCheckTls {
        let description = "present `cert_file` in health checks to services that request a client certificate";
        let shows = self.config.get("enable_agent_tls_for_checks", false, description);
        let description = "name accepted in a service's certificate besides its host, with \
                           `enable_agent_tls_for_checks`; defaults to the node name";
        let server_name = self.config.get("server_name", String::new(), description);
        if shows && named.is_builtin {
            self.config.refuse("enable_agent_tls_for_checks", &format!("is not supported with {BUILTIN_CA}"));
        } else if shows && !named.has_certificate() {
            let reason = "needs a certificate: set cert_file and key_file";
            self.config.warn("enable_agent_tls_for_checks", reason);
        }
        HealthCheckTls { shows_certificate: shows, server_name: Some(server_name).filter(|name| !name.is_empty()) }
    }

    /// Rejects WAN join addresses without certificates, because traffic between datacenters requires mTLS.
    fn refuse_plain_federation(&mut self, named: &ConfiguredTlsFiles) {
        if !self.is_server || named.has_credentials() {
            return;
        }
        for key in ["start_join_wan", "retry_join_wan"] {
            let addresses = self.config.peek::<Vec<String>>(key).unwrap_or_default();
            if addresses.iter().any(|address| !address.is_empty()) {
                let reason = format!(
                    "needs certificates, because traffic between datacenters requires mutual TLS: remove this key, \
                     set up the first datacenter with `tribune init`, and add each other one with `tribune invite \
                     -datacenter=NAME` and `tribune join -wan -invite-file=FILE`; or, for an external PKI, run \
                     `tribune tls ca create && tribune tls cert create -server -dc={}`, set ca_file, cert_file and \
                     key_file to the generated files, and use the same CA in all datacenters",
                    self.datacenter
                );
                self.config.refuse(key, &reason);
            }
        }
    }

    /// Reports a `verify_incoming` for other nodes that cannot work, or that leaves a server unprotected.
    fn check_incoming(&mut self, incoming: IncomingVerification<'_>, named: &ConfiguredTlsFiles) {
        match incoming {
            IncomingVerification::EnabledBy(key) => self.require_certificates(key, named),
            IncomingVerification::DisabledBy(key) if self.is_server && named.has_credentials() => {
                let reason = "is false: any host in unauthenticated_networks is trusted as a client \
                              agent without a certificate, and can read and write all data regardless of \
                              http_config; remove the key to require certificates";
                self.config.warn(key, reason);
            }
            _ => {}
        }
    }

    /// Reports the files that the HTTPS port lacks.
    fn check_https(&mut self, https: &HttpsTls<'_>) {
        if let Some(key) = https.unchecked_key() {
            self.require_certificates(key, https.named);
        }
        if https.certificate() == HttpsCertificate::Missing {
            let reason = "is not served: it needs a certificate; set cert_file and key_file (`tribune tls cert create` \
                 generates them)";
            self.config.warn("ports.https", reason);
        }
    }

    /// Rejects a key that requires client certificates if this node has no CA or no certificate.
    fn require_certificates(&mut self, key: &str, named: &ConfiguredTlsFiles) {
        if !named.has_authority() {
            let reason = "needs a CA to verify certificates: set ca_file (`tribune tls ca create` generates one)";
            self.config.refuse(key, reason);
        } else if !named.has_certificate() {
            let reason = "needs a certificate for this node: set cert_file and key_file (`tribune tls cert create` \
                       generates them)";
            self.config.refuse(key, reason);
        }
    }

    fn parse_version(&mut self, path: &str, text: &str) -> TlsVersion {
        match text.to_lowercase().replace('_', ".").as_str() {
            "tls12" | "tlsv1.2" | "tls.auto" | "" => TlsVersion::V1_2,
            "tls13" | "tlsv1.3" => TlsVersion::V1_3,
            "tls10" | "tls11" | "tlsv1.0" | "tlsv1.1" => {
                let reason = "specifies an insecure TLS version; the minimum supported version is 1.2";
                self.config.warn(path, reason);
                TlsVersion::V1_2
            }
            _ => {
                self.config.refuse(path, &format!("must be \"TLSv1_2\" or \"TLSv1_3\", not {text:?}"));
                TlsVersion::V1_2
            }
        }
    }

    /// Validates and returns the files, if any. Unusable files are reported but still returned, to avoid follow-on
    /// errors.
    fn load_files(&mut self, named: &ConfiguredTlsFiles) -> Option<TlsFiles> {
        if named.key_paths.is_empty() {
            return None;
        }
        let loaded = if self.config.text_only {
            named.files.check_pair().map(|()| None)
        } else {
            TlsCredentials::load(&named.files, self.domain).map(Some)
        };
        match loaded {
            Ok(None) => {}
            Ok(Some(tls)) => {
                self.warn_of_clock(named, &tls);
                self.warn_of_expiry(named, &tls);
            }
            Err(error) => {
                let reason = format!("{}: {}", error.path.display(), error.reason);
                self.config.refuse(named.key_paths.get(error.key).map_or(error.key, String::as_str), &reason);
            }
        }
        Some(named.files.clone())
    }

    /// Warns about certificates that are not valid yet, which almost always means that this host's clock is behind.
    fn warn_of_clock(&mut self, named: &ConfiguredTlsFiles, tls: &TlsCredentials) {
        let now = SystemTime::now();
        let Some((key, from)) = tls.valid_from(now) else { return };
        let time = |time: SystemTime| {
            let time = jiff::Timestamp::try_from(time).unwrap_or_default();
            time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
        };
        let reason = format!(
            "contains a certificate that is not valid yet: it is valid from {}, and this host's clock reads {}; \
             correct the clock, or this node cannot connect to any other",
            time(from),
            time(now)
        );
        let path = named.key_paths.get(key).or_else(|| named.key_paths.get("ca_path"));
        self.config.warn(path.map_or(key, String::as_str), &reason);
    }

    /// Warns about a certificate that has expired or is about to.
    fn warn_of_expiry(&mut self, named: &ConfiguredTlsFiles, tls: &TlsCredentials) {
        let (Some(path), Some(file)) = (named.key_paths.get("cert_file"), &named.files.cert_file) else { return };
        let file = file.display();
        let left = tls.expiry().map(|expiry| expiry.duration_since(SystemTime::now()));
        match left {
            Some(Err(_)) => {
                self.config.warn(path, &format!("{file}: the certificate has expired; renew it and reload"));
            }
            Some(Ok(left)) if left < EXPIRY_NEAR => {
                let days = left.as_secs() / DAY.as_secs();
                self.config.warn(path, &format!("{file}: expires in {days} days; renew it and reload"));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tribune_net::ca::{self, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};

    use super::*;
    use crate::config::settings::Settings;
    use crate::config::{ConfigError, ConfigSource, ConfigSources, Diagnostic};

    fn resolve(text: &str) -> Result<(TlsSettings, Vec<Diagnostic>), ConfigError> {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        let read = Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() });
        read.map(|(settings, warnings)| (settings.tls, warnings))
    }

    fn refuse(text: &str, expected: &str) {
        let refused = resolve(text).unwrap_err().to_string();
        assert!(refused.contains(expected), "{text}: {refused}");
    }

    impl ConfiguredTlsFiles {
        /// Names these files, which need not exist.
        pub(super) fn with(ca_file: Option<&str>, cert_file: Option<&str>) -> Self {
            let ca_file = ca_file.map(PathBuf::from);
            let cert_file = cert_file.map(PathBuf::from);
            let files = TlsFiles { ca_file, cert_file, ..TlsFiles::default() };
            Self { files, key_paths: BTreeMap::new(), is_builtin: false }
        }
    }

    struct TestDir(tempfile::TempDir);

    impl TestDir {
        fn new() -> Self {
            let dir = Self(tempfile::tempdir().unwrap());
            let ca = ca::create_ca(&CaRequest::default()).unwrap();
            dir.put("ca", &ca);
            let of = |holder, dc: &str| {
                let dc = DatacenterName::new(dc).unwrap();
                ca::issue_certificate(&ca, &CertificateRequest::new(holder, dc, "consul")).unwrap()
            };
            dir.put("server", &of(CertificateHolder::Server, "dc1"));
            dir.put("client", &of(CertificateHolder::Client, "dc1"));
            dir.put("other", &of(CertificateHolder::Server, "dc2"));
            dir
        }

        fn put(&self, name: &str, pem: &CertificateAndKey) {
            fs::write(self.0.path().join(format!("{name}.pem")), &pem.certificate).unwrap();
            fs::write(self.0.path().join(format!("{name}-key.pem")), &pem.key).unwrap();
        }

        /// Returns the text with `@` standing for the directory.
        fn text(&self, text: &str) -> String {
            text.replace('@', self.0.path().to_str().unwrap())
        }
    }

    const FLAT: &str = "ca_file = \"@/ca.pem\" cert_file = \"@/server.pem\" key_file = \"@/server-key.pem\" ";

    #[test]
    fn tls_is_disabled_by_default() {
        assert_eq!(resolve("").unwrap(), (TlsSettings::default(), Vec::new()));
    }

    #[test]
    fn top_level_tls_keys_apply_to_all_interfaces() {
        let dir = TestDir::new();
        let text = format!("{FLAT} verify_incoming = true verify_server_hostname = true ports {{ https = 8501 }}");
        let (tls, warnings) = resolve(&dir.text(&text)).unwrap();
        assert_eq!(warnings, []);
        assert!(tls.trust.requires_certificate() && tls.verify_incoming_https);
        assert!(tls.files.is_some() && tls.files == tls.https_files);
        let dc1 = DatacenterName::new("dc1").unwrap();
        assert_eq!(tls.rpc_auth(&dc1), ClientAuth::Node(Some(dc1.clone())));
        assert_eq!(tls.https_auth(), ClientAuth::Required);
        let (tls, _) = resolve(&dir.text(&format!("{FLAT} verify_incoming_rpc = true"))).unwrap();
        assert_eq!((tls.trust.requires_certificate(), tls.verify_incoming_https), (true, false));
    }

    #[test]
    fn certificate_enables_incoming_rpc_verification() {
        let dir = TestDir::new();
        let resolve = |text: &str| resolve(&dir.text(&format!("{FLAT} {text}"))).unwrap();
        for text in ["", "verify_incoming_https = false", "verify_incoming = false verify_incoming_rpc = true"] {
            let (tls, warnings) = resolve(text);
            let dc1 = DatacenterName::new("dc1").unwrap();
            assert_eq!(tls.rpc_auth(&dc1), ClientAuth::Node(Some(dc1.clone())), "{text}");
            assert_eq!((tls.https_auth(), warnings), (ClientAuth::None, Vec::new()), "{text}");
        }
        for (text, key) in [
            ("verify_incoming = false", "verify_incoming"),
            ("verify_incoming_rpc = false", "verify_incoming_rpc"),
            ("verify_incoming = false verify_incoming_rpc = false", "verify_incoming_rpc"),
            ("tls { defaults { verify_incoming = false } }", "tls.defaults.verify_incoming"),
        ] {
            let (tls, warnings) = resolve(text);
            assert!(!tls.trust.requires_certificate(), "{text}");
            let [warning] = &warnings[..] else { panic!("{warnings:?}") };
            assert!(warning.text.starts_with(&format!("{key} is false: any host")), "{warning}");
        }
    }

    /// A datacenter gets certificates host by host, as HashiCorp's guide has it.
    #[test]
    fn rpc_tls_is_optional_only_if_both_verifications_are_off() {
        let dir = TestDir::new();
        let resolve = |text: &str| resolve(&dir.text(&format!("{FLAT} {text}"))).unwrap();
        let one_side = "verify_incoming = false verify_outgoing = true";
        for text in ["", "verify_incoming = false", "verify_outgoing = false", one_side] {
            assert!(!resolve(text).0.trust.is_tls_optional(), "{text}");
        }
        let (tls, warnings) = resolve("verify_incoming = false verify_outgoing = false");
        assert!(tls.trust.is_tls_optional() && !tls.trust.requires_certificate());
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.text.contains("traffic with nodes that lack certificates is unencrypted"), "{warning}");
    }

    #[test]
    fn specific_tls_keys_override_general_ones() {
        let dir = TestDir::new();
        let text = format!(
            "{FLAT} verify_incoming = true tls {{ defaults {{ verify_outgoing = true tls_min_version = \"TLSv1_3\" }} \
             https {{ verify_incoming = false cert_file = \"@/other.pem\" key_file = \"@/other-key.pem\" \
             tls_min_version = \"tls12\" }} }}"
        );
        let (tls, warnings) = resolve(&dir.text(&text)).unwrap();
        assert!(tls.trust.requires_certificate() && !tls.verify_incoming_https);

        let files = tls.files.unwrap();
        let https = tls.https_files.unwrap();
        assert!(files.cert_file.unwrap().ends_with("server.pem") && https.cert_file.unwrap().ends_with("other.pem"));
        assert_eq!((files.min_version, https.min_version), (TlsVersion::V1_3, TlsVersion::V1_2));
        assert_eq!(warnings, [], "a certificate for HTTPS needs no role");
    }

    #[test]
    fn client_certificate_on_a_server_causes_a_warning() {
        let dir = TestDir::new();
        let text = "ca_file = \"@/ca.pem\" cert_file = \"@/client.pem\" key_file = \"@/client-key.pem\"";
        let (_, warnings) = resolve(&dir.text(text)).unwrap();
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.text.contains("`tribune tls cert create -server -dc dc1`"), "{warning}");
    }

    #[test]
    fn a_certificate_alone_serves_https_only() {
        let dir = TestDir::new();
        let alone = "ports { https = 8501 } cert_file = \"@/server.pem\" key_file = \"@/server-key.pem\"";
        let (tls, _) = resolve(&dir.text(alone)).unwrap();
        assert_eq!((tls.files.is_some(), tls.https_files.is_some()), (false, true));
        assert_eq!(tls.https_auth(), ClientAuth::None);
    }

    #[test]
    fn invalid_tls_settings_are_rejected_with_key_and_file() {
        let dir = TestDir::new();
        let refuse = |text: &str, expected: &str| refuse(&dir.text(text), expected);
        refuse("cert_file = \"@/server.pem\"", "server.pem: requires a key: also set key_file");
        refuse("key_file = \"@/server-key.pem\"", "server-key.pem: requires a certificate: also set cert_file");
        refuse("\n ca_file = \"@/no.pem\"", "-hcl:2:2: ca_file ");
        refuse("ca_file = \"@/no.pem\"", "no.pem: cannot be read");
        refuse("tls { defaults { ca_file = \"@/no.pem\" } }", "tls.defaults.ca_file ");
        refuse("ca_file = \"@/ca-key.pem\"", "contains no certificate");
        refuse("ca_file = \"@/server.pem\"", "contains no CA certificate");
        refuse("ca_path = \"@/ca.pem\"", "ca_path ");

        let mismatched = "cert_file = \"@/server.pem\" key_file = \"@/other-key.pem\"";
        refuse(mismatched, "does not match the key in key_file");
        refuse("cert_file = \"@/server.pem\" key_file = \"@/other.pem\"", "contains no private key");
        refuse("verify_incoming = true", "verify_incoming needs a CA to verify certificates");
        refuse("verify_incoming = true ca_file = \"@/ca.pem\"", "verify_incoming needs a certificate for this node");
        refuse("verify_incoming_rpc = true", "verify_incoming_rpc needs a CA");
        refuse("tls { internal_rpc { verify_incoming = true } }", "tls.internal_rpc.verify_incoming needs a CA");
        refuse("verify_outgoing = true", "verify_outgoing needs a CA to verify servers");
        refuse("verify_server_hostname = true", "verify_server_hostname needs a CA");
        refuse("tls_min_version = \"ssl3\"", "tls_min_version must be \"TLSv1_2\" or \"TLSv1_3\", not \"ssl3\"");
    }

    #[test]
    fn unusable_tls_file_causes_a_single_error() {
        let dir = TestDir::new();
        let more = "verify_incoming = true retry_join_wan = [\"10.0.0.1\"] ports { https = 8501 dns_tls = 853 dns_https = 8443 }";
        for files in ["key_file = \"@/no.pem\"", "key_file = \"@/other-key.pem\"", ""] {
            let text = format!("ca_file = \"@/ca.pem\" cert_file = \"@/server.pem\" {files} {more}");
            let refused = resolve(&dir.text(&text)).unwrap_err().to_string();
            assert_eq!(refused.lines().count(), 1, "{refused}");
        }
    }

    /// Test suites of many clients name the port and have no certificate.
    #[test]
    fn https_port_without_a_certificate_is_skipped_with_a_warning() {
        let (tls, warnings) = resolve("ports { https = 8501 }").unwrap();
        assert_eq!(tls.https_files, None);
        assert!(warnings[0].text.starts_with("ports.https is not served: it needs a certificate"), "{warnings:?}");
    }

    #[test]
    fn text_only_validation_does_not_read_certificates() {
        let text = "ca_file = \"/no/ca.pem\" cert_file = \"/no/cert.pem\" verify_incoming = true";
        let check = |text: String| {
            let files = vec![ConfigSource::Fragment(text)];
            Settings::read(&ConfigSources { files, is_dev: true, text_only: true, ..ConfigSources::default() })
        };
        let (settings, warnings) = check(format!("{text} key_file = \"/no/key.pem\"")).unwrap();
        assert_eq!((settings.tls.trust.requires_certificate(), warnings), (true, Vec::new()));
        let refused = check(text.to_owned()).unwrap_err().to_string();
        assert!(refused.contains("requires a key: also set key_file"), "{refused}");
    }

    #[test]
    fn wan_join_requires_certificates() {
        let dir = TestDir::new();
        refuse("retry_join_wan = [\"10.0.0.1\"]", "retry_join_wan needs certificates");
        refuse("retry_join_wan = [\"10.0.0.1\"]", "`tribune invite -datacenter=NAME`");
        refuse("start_join_wan = [\"10.0.0.1\"]", "`tribune tls ca create && tribune tls cert create -server -dc=dc1`");
        refuse(&dir.text("retry_join_wan = [\"10.0.0.1\"] ca_file = \"@/ca.pem\""), "retry_join_wan needs");
        resolve(&dir.text(&format!("{FLAT} retry_join_wan = [\"10.0.0.1\"]"))).unwrap();
        resolve("retry_join_wan = []").unwrap();
    }

    #[test]
    fn auto_encrypt_client_needs_only_the_ca() {
        let dir = TestDir::new();
        let resolve = |is_dev, text: &str| {
            let files = vec![ConfigSource::Fragment(dir.text(text))];
            let read = Settings::read(&ConfigSources { files, is_dev, ..ConfigSources::default() });
            read.map(|(settings, warnings)| (settings.tls, warnings)).map_err(|refused| refused.to_string())
        };
        let agent = "data_dir = \"@\" bind_addr = \"127.0.0.1\" auto_encrypt { tls = true } verify_incoming = true ";
        let (tls, warnings) = resolve(false, &format!("{agent} ca_file = \"@/ca.pem\"")).unwrap();
        assert_eq!(
            (tls.trust.awaits_certificate(), tls.trust.issues_certificates(), warnings),
            (true, false, Vec::new())
        );
        assert!(resolve(false, agent).unwrap_err().contains("auto_encrypt.tls needs the servers' CA"));

        let server = format!("{FLAT} auto_encrypt {{ allow_tls = true }}");
        let (tls, warnings) = resolve(true, &server).unwrap();
        assert!(tls.trust.issues_certificates() && !tls.trust.awaits_certificate());
        assert!(warnings[0].text.contains("limit this to agents with the gossip key"), "{warnings:?}");
        let (_, warnings) = resolve(true, &format!("{server} encrypt = \"cg8StVXbQJ0gPvMd9o7yrg==\"")).unwrap();
        assert_eq!(warnings, []);
        let refused = resolve(true, "auto_encrypt { allow_tls = true }").unwrap_err();
        assert!(refused.contains("auto_encrypt.allow_tls needs a server certificate"), "{refused}");
    }

    #[test]
    fn obsolete_tls_version_causes_a_warning() {
        let (_, warnings) = resolve("tls_min_version = \"tls10\"").unwrap();
        assert!(warnings[0].text.contains("the minimum supported version is 1.2"), "{warnings:?}");
    }
}
