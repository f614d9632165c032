//! Provides reqsign with HTTP, files, timers and hashing, from the libraries that the agent already has.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, Error, FileRead, HttpSend, OsEnv, Sleep};
use tribune_trust_store::{ProxyVariables, TrustedCertificates};

/// Maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Clone)]
struct SigningEnvironment(reqwest::Client);

/// Returns a context that trusts the host's CAs, and follows the proxy variables.
pub(super) async fn signing_context() -> Result<Context, String> {
    // Loading the host's certificates takes disk I/O.
    let client = tokio::task::spawn_blocking(build_client).await.map_err(|error| error.to_string())?;
    let own = SigningEnvironment(client.map_err(|error| format!("failed to set up HTTPS: {error}"))?);
    let context = Context::new().with_env(OsEnv).with_file_read(own.clone()).with_http_send(own.clone());
    Ok(context.with_sleep(own.clone()).with_crypto(own))
}

fn build_client() -> Result<reqwest::Client, Box<dyn std::error::Error + Send + Sync>> {
    let tls = rustls::ClientConfig::builder_with_provider(tribune_trust_store::crypto_provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedCertificates::of_host().into_verifier()?))
        .with_no_client_auth();
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls).proxy(ProxyVariables::of_process().into());
    Ok(builder.redirect(reqwest::redirect::Policy::none()).build()?)
}

impl HttpSend for SigningEnvironment {
    async fn http_send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>, Error> {
        let mut response = self.0.execute(request.try_into().map_err(request_error)?).await.map_err(request_error)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(request_error)? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(Error::unexpected(format!("the response has more than {RESPONSE_BYTES_MAX} bytes")));
            }
        }
        Ok(http::Response::<reqwest::Body>::from(response).map(|_| body.into()))
    }
}

/// Describes a failure by its causes. The URL is omitted, because it can contain a web identity token.
fn request_error(error: reqwest::Error) -> Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    Error::unexpected(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

impl FileRead for SigningEnvironment {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>, Error> {
        tokio::fs::read(path).await.map_err(|error| Error::unexpected(format!("{path}: {error}")))
    }
}

impl Sleep for SigningEnvironment {
    async fn sleep(&self, duration: Duration) -> Result<(), Error> {
        tokio::time::sleep(duration).await;
        Ok(())
    }
}

impl CryptoProvider for SigningEnvironment {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20], Error> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32], Error> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20], Error> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32], Error> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

fn to_array<const N: usize>(hash: impl AsRef<[u8]>) -> Result<[u8; N], Error> {
    hash.as_ref().try_into().map_err(|_| Error::unexpected("a hash has the wrong length"))
}
