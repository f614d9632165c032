//! The credentials of a server with the built-in CA, for the tests of services. No port is opened.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tribune_net::{AgentCa, HostKey, KeyHolders};

use super::ca::builtin_ca::BuiltinCa;
use super::security::NodeSecurity;
use crate::config::settings::Settings;
use crate::config::{ConfigSource, ConfigSources};
use crate::data_dir::host_file::HostKeyFile;
use crate::data_dir::{CA_FILE, HOST_KEY_FILE};
use crate::supervisor::fixtures::node;

/// The lifetime of the server's certificates.
pub(crate) const TEST_CERTIFICATE_TTL: Duration = Duration::from_secs(600);

const DOMAIN: &str = "consul";

/// Node 1 with the keys that `tribune init` creates.
pub(crate) struct TestCredentials {
    pub(crate) security: NodeSecurity,
    pub(crate) builtin: Arc<BuiltinCa>,
    pub(crate) data_dir: TempDir,
}

impl TestCredentials {
    pub(crate) fn generate() -> Self {
        let data_dir = tempfile::tempdir().unwrap();
        let dir = data_dir.path();
        let ca = generate_ca();
        let ca_file = dir.join("first-root.pem");
        fs::write(&ca_file, &ca.certificate).unwrap();
        fs::write(dir.join(CA_FILE), serde_json::to_vec(&ca).unwrap()).unwrap();
        let host = HostKeyFile { key: HostKey::generate().unwrap(), node: node(1).name, domain: DOMAIN.to_owned() };
        fs::write(dir.join(HOST_KEY_FILE), serde_json::to_vec(&host).unwrap()).unwrap();

        let seconds = TEST_CERTIFICATE_TTL.as_secs();
        let text = format!(
            r#"node_name = "n1"
            server = true
            bind_addr = "127.0.0.1"
            data_dir = {dir:?}
            ca_file = {ca_file:?}
            acl {{ enabled = true default_policy = "deny" }}
            auto_encrypt {{ builtin_ca = true certificate_ttl = "{seconds}s" }}"#
        );
        let sources = ConfigSources { files: vec![ConfigSource::Fragment(text)], ..ConfigSources::default() };
        let (settings, _) = Settings::read(&sources).unwrap();
        let security = NodeSecurity::load(&settings).unwrap();
        Self { builtin: security.builtin_ca.clone().unwrap(), security, data_dir }
    }

    /// Returns the successor of the current CA, without adopting it.
    pub(crate) fn next_ca(&self) -> AgentCa {
        self.builtin.current().rotate(DOMAIN, &[], &[], KeyHolders::default()).unwrap()
    }

    /// Returns the certificate that the server presents to other nodes, in DER.
    pub(crate) fn certificate(&self) -> Vec<u8> {
        self.security.rpc.as_ref().unwrap().own_certificate().unwrap().cert[0].to_vec()
    }
}

/// Generates the CA of a new datacenter.
pub(crate) fn generate_ca() -> AgentCa {
    AgentCa::generate_builtin(uuid::Uuid::new_v4().to_string(), DOMAIN, &[], &[]).unwrap()
}
