//! TLS for probes. Verifies against the agent's trusted CAs unless the check sets `tls_skip_verify`.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tribune_core::CheckDefinition;
use tribune_trust_store::AnyServerVerifier;

use super::credentials::ProbeCredentials;
use super::dial::split_host_port;

#[derive(Debug, Clone)]
pub(super) struct ProbeTls {
    provider: Arc<CryptoProvider>,
    credentials: Arc<ProbeCredentials>,
    presents_certificate: bool,
}

impl ProbeTls {
    pub(super) fn new(credentials: ProbeCredentials) -> Self {
        Self {
            provider: tribune_trust_store::crypto_provider(),
            credentials: Arc::new(credentials),
            presents_certificate: true,
        }
    }

    /// Returns a copy that trusts the same CAs but presents no client certificate.
    pub(super) fn without_certificate(&self) -> Self {
        Self { presents_certificate: false, ..self.clone() }
    }

    /// Returns a client configuration that offers these ALPN protocols.
    pub(super) fn client_config(&self, any_certificate: bool, protocols: &[&[u8]]) -> Result<ClientConfig, String> {
        let versions = ClientConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let verifier: Arc<dyn ServerCertVerifier> =
            if any_certificate { Arc::new(AnyServerVerifier) } else { self.credentials.clone() };

        let builder = versions.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = if self.presents_certificate {
            builder.with_client_cert_resolver(self.credentials.clone())
        } else {
            builder.with_no_client_auth()
        };

        // Disable resumption so that every probe verifies the current certificate.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(config)
    }

    /// Completes a handshake with the server at `host:port`, using the check's TLS options.
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        definition: &CheckDefinition,
        address: &str,
        protocols: &[&[u8]],
    ) -> Result<Box<TlsStream<TcpStream>>, String> {
        let name = match definition.tls_server_name.as_str() {
            // Certificates do not name the zone of an IPv6 address.
            "" => split_host_port(address).0.split('%').next().unwrap_or_default(),
            name => name,
        };
        let name = match ServerName::try_from(name.to_owned()) {
            Ok(name) => name,
            // The name would only be sent as SNI, which is omitted for any IP address.
            Err(_) if definition.tls_skip_verify => ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            Err(error) => return Err(format!("{error}: set tls_server_name to a name in the server's certificate")),
        };
        let config = self.client_config(definition.tls_skip_verify, protocols)?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map(Box::new).map_err(|error| error.to_string())
    }
}
