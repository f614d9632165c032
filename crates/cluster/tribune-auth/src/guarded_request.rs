//! HTTP requests to the URLs in auth methods.
//!
//! Operators set these URLs, but a server can reach more than they can, such as files and host-local addresses. To
//! prevent server-side request forgery, only HTTP and HTTPS are supported, addresses are validated before use, and
//! redirects are not followed. A proxy resolves the name of an HTTPS server itself, so its own rules apply there.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, Method, RequestBuilder, StatusCode, Url, redirect};
use rustls::ClientConfig;
use tribune_core::NAME_LOOKUP_TIMEOUT;
use tribune_trust_store::{ProxyVariables, TrustedCertificates};
use x509_parser::pem::Pem;

/// The IPv6 counterpart of 169.254.169.254, the cloud metadata service that gives machines their credentials.
const CLOUD_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Timeout for one request, not counting the lookup of a name. A login blocks for this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a request to a server that has a certificate from `authorities`, or from the host's CAs if that is empty.
pub(crate) async fn guarded_request(method: Method, url: &str, authorities: &str) -> Result<RequestBuilder, String> {
    guarded_request_within(method, url, authorities, REQUEST_TIMEOUT).await
}

/// Like [`guarded_request`], with another timeout.
pub(crate) async fn guarded_request_within(
    method: Method,
    url: &str,
    authorities: &str,
    timeout: Duration,
) -> Result<RequestBuilder, String> {
    let parsed = Url::parse(url).map_err(|error| format!("{url:?} is not a valid URL: {error}"))?;
    let is_encrypted = match parsed.scheme() {
        "https" => true,
        "http" => false,
        other => return Err(format!("unsupported protocol scheme {other:?}")),
    };

    let host = parsed.host_str().ok_or("the URL has no host")?.to_owned();
    let proxies = ProxyVariables::of_process();
    let is_proxied = proxies.proxy_for(parsed.as_str()).is_some();
    let looks_up_proxy = is_proxied && proxies.needs_lookup(parsed.as_str());
    let lookup_time = if looks_up_proxy { NAME_LOOKUP_TIMEOUT } else { Duration::ZERO };
    let mut client =
        Client::builder().redirect(redirect::Policy::none()).proxy(proxies.into()).timeout(timeout + lookup_time);
    // A host behind a proxy often cannot resolve outside names. No metadata service speaks TLS.
    let leaves_name_to_proxy = is_proxied && is_encrypted && parsed.domain().is_some();
    if !leaves_name_to_proxy {
        let addresses = resolve(&host, parsed.port_or_known_default().unwrap_or_default(), is_encrypted).await?;
        client = client.resolve_to_addrs(&host, &addresses);
    }
    let client = client.tls_backend_preconfigured(tls_config(authorities.to_owned()).await?);
    let client = client.build().map_err(|error| error.to_string())?;
    Ok(client.request(method, parsed))
}

/// Sends a request and returns the response, whose body must not exceed `bytes_max`.
pub(crate) async fn read_response(request: RequestBuilder, bytes_max: usize) -> Result<(StatusCode, Vec<u8>), String> {
    let mut response = request.send().await.map_err(|error| error_chain(&error))?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| error_chain(&error))? {
        body.extend_from_slice(&chunk);
        if body.len() > bytes_max {
            return Err(format!("{} returned more than {bytes_max} bytes", response.url()));
        }
    }
    Ok((response.status(), body))
}

/// Resolves a host to its allowed addresses. The connection is pinned to these to prevent DNS rebinding.
async fn resolve(host: &str, port: u16, is_encrypted: bool) -> Result<Vec<SocketAddr>, String> {
    let name = host.trim_matches(['[', ']']);
    let found = tokio::net::lookup_host((name, port)).await.map_err(|error| format!("lookup {name}: {error}"))?;
    select_addresses(name, found.collect(), is_encrypted)
}

/// Returns the allowed ones among the addresses of `name`. Fails if there are none.
fn select_addresses(name: &str, mut allowed: Vec<SocketAddr>, is_encrypted: bool) -> Result<Vec<SocketAddr>, String> {
    allowed.retain(|address| is_allowed_address(address.ip(), is_encrypted));
    match (allowed.is_empty(), is_encrypted) {
        (false, _) => Ok(allowed),
        (true, true) => Err(format!("{name} resolves to an address from which keys may not be fetched")),
        (true, false) => {
            Err(format!("keys must be fetched from {name} over https: http is only allowed for private addresses"))
        }
    }
}

/// Returns whether keys may be fetched from an address. Metadata service addresses are never allowed. Without TLS, only
/// loopback and private addresses (where Nomad and similar issuers run) are allowed, because an attacker who can modify
/// the response in transit can log in as anyone.
fn is_allowed_address(address: IpAddr, is_encrypted: bool) -> bool {
    match address.to_canonical() {
        IpAddr::V4(it) => {
            let is_usual = !it.is_link_local() && !it.is_multicast() && !it.is_broadcast() && it.octets()[0] != 0;
            is_usual && (is_encrypted || it.is_loopback() || it.is_private())
        }
        IpAddr::V6(it) => {
            let is_usual = !it.is_unicast_link_local() && !it.is_multicast() && !it.is_unspecified();
            is_usual && it != CLOUD_METADATA && (is_encrypted || it.is_loopback() || it.is_unique_local())
        }
    }
}

/// Builds a TLS configuration that trusts only the given CAs or, if there are none, the host's.
async fn tls_config(authorities: String) -> Result<ClientConfig, String> {
    // Loading a few hundred certificates takes milliseconds and disk I/O.
    let trusted = tokio::task::spawn_blocking(move || trusted_certificates(&authorities)).await;
    let verifier = trusted.map_err(|error| error.to_string())??.into_verifier().map_err(|error| error.to_string())?;
    let provider = tribune_trust_store::crypto_provider();
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let versions = versions.map_err(|error| error.to_string())?;
    let builder = versions.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(builder.with_no_client_auth())
}

fn trusted_certificates(authorities: &str) -> Result<TrustedCertificates, String> {
    if authorities.is_empty() {
        return Ok(TrustedCertificates::of_host());
    }
    let blocks = Pem::iter_from_buffer(authorities.as_bytes()).map_while(Result::ok);
    let certificates = blocks.filter(|block| block.label == "CERTIFICATE").map(|block| block.contents.into());
    let mut trusted = TrustedCertificates::default();
    match trusted.add(certificates) {
        0 => Err("could not parse CA PEM value successfully".to_owned()),
        _ => Ok(trusted),
    }
}

/// Formats an error with its chain of causes, which hold the details.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_an_allowed_address_is_refused_with_the_reason() {
        let [metadata, public, private]: [SocketAddr; 3] =
            ["169.254.169.254:80", "203.0.113.1:80", "10.1.2.3:80"].map(|address| address.parse().unwrap());
        let refusal = |address, is_encrypted| select_addresses("issuer", vec![address], is_encrypted).unwrap_err();
        assert!(refusal(metadata, true).contains("from which keys may not be fetched"));
        assert!(refusal(metadata, false).contains("http is only allowed for private addresses"));
        assert!(refusal(public, false).contains("over https"));
        assert_eq!(select_addresses("issuer", vec![metadata, public, private], false), Ok(vec![private]));
    }

    #[test]
    fn outbound_requests_are_restricted_by_address_and_scheme() {
        for (address, by_https, by_http) in [
            ("93.184.215.14", true, false),
            ("2606:2800::1", true, false),
            ("10.1.2.3", true, true),
            ("127.0.0.1", true, true),
            ("::1", true, true),
            ("fd12::1", true, true),
            ("::ffff:192.168.1.1", true, true),
            ("100.100.100.200", true, false),
            ("169.254.169.254", false, false),
            ("::ffff:169.254.169.254", false, false),
            ("fe80::1", false, false),
            ("fd00:ec2::254", false, false),
            ("0.0.0.0", false, false),
            ("::", false, false),
            ("255.255.255.255", false, false),
            ("224.0.0.1", false, false),
        ] {
            let ip: IpAddr = address.parse().unwrap();
            assert_eq!((is_allowed_address(ip, true), is_allowed_address(ip, false)), (by_https, by_http), "{address}");
        }
    }
}
