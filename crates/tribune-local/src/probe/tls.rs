//! TLS for probes. Verifies against the agent's trusted CAs unless the check sets `tls_skip_verify`.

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

#[derive(Debug, Clone)]
pub(super) struct ProbeTls {
    provider: Arc<CryptoProvider>,
    credentials: Arc<ProbeCredentials>,
}

impl ProbeTls {
    pub(super) fn new(credentials: ProbeCredentials) -> Self {
        Self { provider: Arc::new(rustls::crypto::ring::default_provider()), credentials: Arc::new(credentials) }
    }

    /// Returns a client configuration that offers these ALPN protocols.
    pub(super) fn client_config(&self, any_certificate: bool, protocols: &[&[u8]]) -> Result<ClientConfig, String> {
        let versions = ClientConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let verifier: Arc<dyn ServerCertVerifier> = match any_certificate {
            true => Arc::new(AnyServerVerifier),
            false => self.credentials.clone(),
        };

        let mut config = versions
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(self.credentials.clone());

        // Disable resumption so that every probe verifies the current certificate.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(config)
    }

    /// Completes a handshake using the check's TLS options.
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        definition: &CheckDefinition,
        host: &str,
        protocols: &[&[u8]],
    ) -> Result<TlsStream<TcpStream>, String> {
        let name = match definition.tls_server_name.as_str() {
            "" => host,
            name => name,
        };
        let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
        let config = self.client_config(definition.tls_skip_verify, protocols)?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.map_err(|error| error.to_string())
    }
}

/// Returns the host part of `host:port`, without IPv6 brackets.
pub(super) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
