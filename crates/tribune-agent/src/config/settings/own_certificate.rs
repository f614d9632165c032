//! Reports a certificate with which this node could not connect to others.
//!
//! Such a certificate fails `tribune validate`. The agent still starts, with a warning, because it may have no peers,
//! may be the proxy of a Consul agent, and can load a new certificate without a restart.

use std::sync::Arc;

use tribune_net::{ClientAuth, DatacenterRules, HostRole, PeerRole, SelfCheckError, TlsCredentials, names_host};

use super::Settings;
use crate::config::Config;

/// The keys that name the certificate for traffic between nodes, in order of precedence.
const KEYS: [&str; 3] = ["tls.internal_rpc.cert_file", "tls.defaults.cert_file", "cert_file"];

struct ExpectedRejection {
    /// The nodes that reject the certificate.
    peers: &'static str,
    error: SelfCheckError,
    /// False if it depends on settings of those nodes, or on whether they exist.
    is_certain: bool,
}

/// Records a diagnostic if peers would reject the certificate. Returns its text if the rejection is certain.
pub(super) fn check_own_certificate(config: &mut Config, settings: &Settings) -> Option<String> {
    if config.text_only {
        return None;
    }
    let files = settings.tls.files.as_ref()?;
    let file = files.cert_file.as_ref()?.display();
    let key = KEYS.into_iter().find(|key| config.peek::<String>(key).is_some_and(|path| !path.is_empty()))?;
    // Unusable files have been reported already.
    let tls = TlsCredentials::load(files, &settings.dns.zone.domain.to_string()).ok()?;

    let role = if settings.cluster.is_server() { PeerRole::Server } else { PeerRole::Client };
    tls.set_rules(rules_of_peers(settings, role));
    let ExpectedRejection { peers, error, is_certain } = match role {
        PeerRole::Server => check_server(&tls, settings),
        PeerRole::Client => check_client(&tls, settings),
    }?;

    let reason = format!(
        "{file} will be rejected by {peers}: {error}; replace it with one from `tribune tls cert create -{} -dc {}`, \
         or, if it is meant only for HTTPS, move ca_file, cert_file and key_file to the block tls.https",
        role.as_str(),
        settings.datacenter
    );
    if !is_certain {
        config.warn(key, &reason);
        return None;
    }
    config.fail_validation(key, &reason);
    Some(format!("{key} {reason}"))
}

/// Returns the rules of a peer that has this node's settings and knows it as a member.
fn rules_of_peers(settings: &Settings, role: PeerRole) -> DatacenterRules {
    let node = settings.identity.name.to_string();
    let address = settings.network.advertise;
    let host_role: HostRole = Arc::new(move |names: &[String]| names_host(names, &node, address).then_some(role));
    settings.tls.datacenter_rules(&settings.datacenter, host_role)
}

fn check_server(tls: &TlsCredentials, settings: &Settings) -> Option<ExpectedRejection> {
    let datacenter = &settings.datacenter;
    let check = |auth| tls.check_own_certificate(PeerRole::Server, datacenter, &auth).err();
    if let Some(error) = check(settings.tls.rpc_auth(datacenter)) {
        return Some(ExpectedRejection { peers: "the other nodes", error, is_certain: true });
    }

    let error = match check(ClientAuth::Server(None)) {
        // Other datacenters reach only a server with a WAN port.
        Some(error) if settings.network.wan.is_some() => error,
        _ => return None,
    };
    let is_federated = !settings.cluster.wan.retry_join.is_empty()
        || !settings.takeover.datacenters.is_empty()
        || settings.primary_datacenter != *datacenter
        || tls.names_several_datacenters();
    Some(ExpectedRejection { peers: "other datacenters", error, is_certain: is_federated })
}

fn check_client(tls: &TlsCredentials, settings: &Settings) -> Option<ExpectedRejection> {
    let auth = ClientAuth::Node(Some(settings.datacenter.clone()));
    let error = tls.check_own_certificate(PeerRole::Client, &settings.datacenter, &auth).err()?;
    // Servers may trust a separate CA for client agents.
    if error == SelfCheckError::UnknownIssuer {
        return Some(ExpectedRejection { peers: "servers with the same ca_file", error, is_certain: false });
    }
    let is_certain = settings.tls.trust.requires_certificate();
    Some(ExpectedRejection { peers: "servers that require a certificate", error, is_certain })
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
    use rcgen::{CertificateParams, Issuer, KeyPair};
    use tribune_net::ca::{self, CaRequest};

    use super::Settings;
    use crate::config::{ConfigSource, ConfigSources};

    const BOTH: &[ExtendedKeyUsagePurpose] = &[ServerAuth, ClientAuth];
    const SERVER: &str = "server = true";
    const FEDERATED: &str = "server = true retry_join_wan = [\"10.0.1.1\"]";

    /// Validates the node `one` of `dc1` with a certificate for `names`. Returns the errors or the warnings about it.
    fn validate(names: &str, usages: &[ExtendedKeyUsagePurpose], more: &str) -> Result<String, String> {
        let ca = ca::create_ca(&CaRequest::default()).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key).unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(names.split(' ').map(str::to_owned).collect::<Vec<_>>()).unwrap();
        params.extended_key_usages = usages.to_vec();
        let certificate = params.signed_by(&key, &issuer).unwrap().pem();

        let dir = tempfile::tempdir().unwrap();
        let mut text = format!("data_dir = \"data\" node_name = \"one\" bind_addr = \"10.0.0.1\" {more}");
        text.push_str("\nunauthenticated_networks = [\"10.0.0.0/8\"]");
        for (name, pem) in
            [("ca_file", &ca.certificate), ("cert_file", &certificate), ("key_file", &key.serialize_pem())]
        {
            let path = dir.path().join(name);
            std::fs::write(&path, pem).unwrap();
            text.push_str(&format!(" {name} = {path:?}"));
        }

        let sources = ConfigSources { files: vec![ConfigSource::Fragment(text)], ..ConfigSources::default() };
        let (settings, warnings) = Settings::read(&sources).expect("the agent starts");
        let warning: String = warnings.into_iter().map(|it| it.text).filter(|it| it.starts_with("cert_file")).collect();
        let validated = Settings::read(&ConfigSources { refuses_faults: true, ..sources });
        assert_eq!(settings.tls.certificate_problem, validated.is_err().then(|| warning.clone()));
        validated.map(|_| warning).map_err(|error| error.to_string())
    }

    #[test]
    fn certificates_that_peers_reject_fail_validation() {
        for (names, usages, more, expected) in [
            ("server.dc1.consul server.dc2.consul", BOTH, SERVER, "rejected by other datacenters"),
            ("server.dc1.consul server.dc2.consul", BOTH, "server = true verify_incoming = false", "the other nodes"),
            ("one two three", BOTH, FEDERATED, "rejected by other datacenters"),
            ("one two three", BOTH, "server = true verify_server_hostname = true", "the other nodes"),
            ("*.dc1.consul", BOTH, "server = true primary_datacenter = \"dc2\"", "rejected by other datacenters"),
            ("*.example.com", BOTH, "server = true verify_server_hostname = false", "wildcards do not match"),
            ("*.example.com", BOTH, "", "-client -dc dc1"),
            ("consul.example.com", BOTH, SERVER, "tls.https"),
            ("server.dc1.consul", &[ServerAuth], SERVER, "both extended key usages"),
            ("server.dc1.consul", &[ClientAuth], SERVER, "both extended key usages"),
            ("client.dc1.consul", BOTH, SERVER, "-server -dc dc1"),
            ("server.dc2.consul", BOTH, SERVER, "the other nodes"),
        ] {
            let result = validate(names, usages, more);
            assert!(result.as_ref().is_err_and(|it| it.contains(expected)), "{names}, {more}: {result:?}");
        }
    }

    #[test]
    fn rejections_that_depend_on_other_nodes_are_warnings() {
        for (names, more, expected) in [
            ("one.example.com", SERVER, "other datacenters"),
            ("*.dc1.consul", SERVER, "other datacenters"),
            ("client.dc2.consul", "verify_incoming = false", "servers that require a certificate"),
        ] {
            let result = validate(names, BOTH, more);
            assert!(result.as_ref().is_ok_and(|it| it.contains(expected)), "{names}, {more}: {result:?}");
        }
    }

    #[test]
    fn certificates_that_peers_accept_cause_no_warning() {
        for (names, more) in [
            ("server.dc1.consul", FEDERATED),
            ("one two three", "server = true ports { serf_wan = -1 }"),
            ("client.dc1.consul", ""),
            ("10.0.0.1", ""),
        ] {
            assert_eq!(validate(names, BOTH, more), Ok(String::new()), "{names}, {more}");
        }
    }
}
