//! The cryptography behind every TLS connection. No other file names the provider.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns AWS-LC, which prefers the post-quantum key exchange X25519MLKEM768 and falls back to the classic ones.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Makes [`crypto_provider`] the default of the process, for libraries that build their own TLS configuration.
pub fn install_crypto_provider() {
    // This fails only if it is installed already.
    let _ = Arc::unwrap_or_clone(crypto_provider()).install_default();
}
