//! The rustls configuration for verifying agents and presenting a client certificate.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, WantsVerifier};
use tribune_trust_store::{AnyServerVerifier, TrustedCertificates, crypto_provider};

use crate::config::ClientTls;
use crate::error::Error;

/// Returns the builder that every configuration starts from.
pub(crate) fn builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::InvalidConfig(format!("failed to set up TLS: {error}")))
}

impl ClientTls {
    /// Builds the rustls configuration, without application protocols. It does not include `server_name`.
    pub fn to_rustls(&self) -> Result<ClientConfig, Error> {
        let mut config = client_config(self)?;
        config.alpn_protocols.clear();
        Ok(config)
    }
}

/// Builds the configuration for TLS connections.
pub(crate) fn client_config(tls: &ClientTls) -> Result<ClientConfig, Error> {
    let verifier: Arc<dyn ServerCertVerifier> = if tls.skip_verify {
        Arc::new(AnyServerVerifier)
    } else {
        let verifier = trusted_certificates(&tls.authorities)?.into_verifier();
        Arc::new(verifier.map_err(|error| Error::InvalidConfig(error.to_string()))?)
    };
    let builder = builder()?.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match (&tls.certificate, &tls.key) {
        (Some(certificate), Some(key)) => {
            let unusable = |reason: String| Error::InvalidConfig(format!("client certificate or key: {reason}"));
            let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<_, _>>();
            let chain = chain.map_err(|error| unusable(error.to_string()))?;
            let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| unusable(error.to_string()))?;
            builder.with_client_auth_cert(chain, key).map_err(|error| unusable(error.to_string()))?
        }
        (None, None) => builder.with_no_client_auth(),
        _ => return Err(Error::InvalidConfig("a client certificate and its key must be given together".into())),
    };
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Returns the certificates in `files`, or the system trust store if `files` is empty.
fn trusted_certificates(files: &[Vec<u8>]) -> Result<TrustedCertificates, Error> {
    if files.is_empty() {
        return Ok(TrustedCertificates::of_host());
    }
    let mut trusted = TrustedCertificates::default();
    for file in files {
        let found = CertificateDer::pem_slice_iter(file).collect::<Result<Vec<_>, _>>();
        let found = found.map_err(|error| Error::InvalidConfig(format!("CA certificate: {error}")))?;
        trusted.add(found);
    }

    if trusted.is_empty() {
        return Err(Error::InvalidConfig("no CA certificate found; a PEM file with at least one is needed".into()));
    }
    Ok(trusted)
}
