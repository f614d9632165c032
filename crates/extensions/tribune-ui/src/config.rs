//! The settings that the agent gives the web UI.

use std::net::SocketAddr;
use std::time::Duration;

use crate::{AgentDns, LoginSessions};

/// The agent settings that the web UI needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// The path at which the UI is served, with a leading and a trailing slash (`ui_config.content_path`).
    pub content_path: String,
    /// The agent's datacenter.
    pub datacenter: String,
    /// The agent's node name.
    pub node: String,
    /// The DNS domain, without leading or trailing dots.
    pub dns_domain: String,
    /// The agent's DNS server, or `None` if it has no port for plain DNS.
    pub dns: Option<AgentDns>,
    /// An address on which the agent serves plain HTTP, if one is known.
    pub http_address: Option<SocketAddr>,
    /// Whether DNS omits instances in the warning state (`dns_config.only_passing`).
    pub dns_only_passing: bool,
    /// The sessions of logged-in users.
    pub sessions: LoginSessions,
    /// Lifetime of a login session (`ui_config.session_ttl`).
    pub session_ttl: Duration,
}
