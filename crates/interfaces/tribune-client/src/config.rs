//! Client configuration: addresses, credentials, timeouts and retries. Reading files and environment variables is left
//! to the application.

use std::fmt;
use std::time::Duration;

use crate::agent_address::AgentAddress;
use crate::{circuit_breaker, retry};

/// Settings of a [`Client`](crate::Client).
///
/// ```
/// use tribune_client::{Config, SecretString};
///
/// let config = Config {
///     addresses: vec!["http://10.0.0.1:8500".parse()?, "http://10.0.0.2:8500".parse()?],
///     token: Some(SecretString::new("b1gs33cr3t")),
///     ..Config::default()
/// };
/// assert!(!format!("{config:?}").contains("b1gs33cr3t"));
/// # Ok::<(), tribune_client::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct Config {
    /// Agents of one datacenter, in order of preference. The client fails over to the others and starts the next
    /// request with the agent that responded last.
    pub addresses: Vec<AgentAddress>,
    /// ACL token sent with every request.
    pub token: Option<SecretString>,
    /// Username and password for a proxy that requires HTTP basic authentication.
    pub credentials: Option<(String, SecretString)>,
    /// The `User-Agent` of every request, under which `tribune callers` lists this program.
    pub user_agent: Option<String>,
    /// TLS settings for `https` addresses.
    pub tls: ClientTls,
    /// Timeout for establishing a connection. The first lookup of a host name precedes this and the request timeout.
    pub connect_timeout: Duration,
    /// Timeout for the start of a response, and for each further part. For a blocking query, it is added to the wait
    /// time.
    pub request_timeout: Duration,
    /// Further time to wait for the start of a response while the agent responds to pings. Zero by default, which fails
    /// over to the next agent instead.
    pub slow_response_max: Duration,
    /// Wait time of each blocking query of a watch. Agents cap it at ten minutes. A shorter time detects a dead
    /// connection sooner.
    pub watch_wait: Duration,
    /// The retry policy for failed requests.
    pub retry: retry::RetryPolicy,
    /// Thresholds and cool-down of each agent's circuit breaker.
    pub breaker: circuit_breaker::BreakerThresholds,
    /// The datacenter for requests that name none. `None` means the agent's.
    pub datacenter: Option<String>,
    /// Maximum number of responses cached as a fallback for when no agent is reachable. 0 disables the cache.
    pub fallback_responses_max: usize,
    /// Maximum response size in bytes. Larger responses are rejected. Set it to bound this program's memory.
    pub response_bytes_max: usize,
}

impl Config {
    /// Default response size limit: none. The servers limit the size of their state, and whatever they have accepted
    /// must be readable.
    pub const RESPONSE_BYTES_MAX: usize = usize::MAX;
    /// Default capacity of the fallback cache, chosen to exceed the number of services that one application calls.
    pub const FALLBACK_RESPONSES_MAX: usize = 256;
}

impl Default for Config {
    /// Uses the local agent and a 5 s request timeout, with retries, circuit breaker and fallback cache enabled.
    fn default() -> Self {
        Self {
            addresses: vec![AgentAddress::local()],
            token: None,
            credentials: None,
            user_agent: None,
            tls: ClientTls::default(),
            connect_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            slow_response_max: Duration::ZERO,
            watch_wait: Duration::from_secs(60),
            retry: retry::RetryPolicy::default(),
            breaker: circuit_breaker::BreakerThresholds::default(),
            datacenter: None,
            fallback_responses_max: Self::FALLBACK_RESPONSES_MAX,
            response_bytes_max: Self::RESPONSE_BYTES_MAX,
        }
    }
}

/// Certificates for `https` addresses, as the contents of PEM files.
#[derive(Clone, Default)]
pub struct ClientTls {
    /// CA certificates for verifying agents. If empty, the operating system's trust store is used.
    pub authorities: Vec<Vec<u8>>,
    /// Client certificate and chain, for agents that require one.
    pub certificate: Option<Vec<u8>>,
    /// The private key of `certificate`.
    pub key: Option<Vec<u8>>,
    /// The name expected in the agent's certificate, if it is not the host in its address
    /// (`server.dc1.consul`).
    pub server_name: Option<String>,
    /// Accepts any certificate. For testing only: an on-path attacker can read and modify all traffic.
    pub skip_verify: bool,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls")
            .field("authorities", &self.authorities.len())
            .field("certificate", &self.certificate.is_some())
            .field("server_name", &self.server_name)
            .field("skip_verify", &self.skip_verify)
            .finish_non_exhaustive()
    }
}

/// A secret that is redacted when printed.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretString(String);

impl SecretString {
    /// Wraps a secret.
    pub fn new(secret: impl Into<String>) -> Self {
        Self(secret.into())
    }

    pub(crate) fn expose_secret(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for SecretString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}
