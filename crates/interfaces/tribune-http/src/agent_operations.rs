//! The API's interface to the agent process: configuration, members, logs, metrics, reload, join and leave.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde_json::Value;
use tokio::sync::watch;
use tracing::Level;
use tribune_api::agent::ForceLeaveOutcome;
use tribune_api::agent::{AgentMetrics, AgentSelf, AgentVersion, MemberBody};
use tribune_api::manual::manual_section;
use tribune_core::Authority;
use tribune_core::acl::TokenSecret;
use tribune_net::AgentCa;

/// The CA of a datacenter with `auto_encrypt`; `None` until the servers have agreed on it.
pub type AgentCaWatch = watch::Receiver<Option<AgentCa>>;

/// Operations on the agent process, implemented by the binary.
pub trait AgentOperations: Send + Sync + 'static {
    /// Returns the body of `/v1/agent/self`.
    fn agent_self(&self) -> AgentSelf;

    /// Returns the members of the LAN or WAN pool.
    fn list_members(&self, wan: bool) -> Vec<MemberBody>;

    /// Returns the CA that signs the HTTPS certificates of client agents, or `None` if this node issues none.
    fn agent_ca(&self) -> Option<AgentCaWatch> {
        None
    }

    /// Returns the body of `/v1/agent/version`.
    fn version(&self) -> AgentVersion;

    /// Returns the body of `/v1/agent/host`: information about the machine.
    fn machine_info(&self) -> BTreeMap<String, Value>;

    /// Returns the metrics of the last complete interval.
    fn metrics(&self) -> AgentMetrics;

    /// Returns a stream that yields whenever an interval of metrics is complete. It ends when the agent stops.
    fn metrics_intervals(&self) -> BoxStream<'static, ()>;

    /// Returns the metrics in Prometheus text format, or `None` if that is disabled.
    fn prometheus_metrics(&self) -> Option<String>;

    /// Streams newline-terminated log lines at `level` or above until the stream is dropped. If its reader falls
    /// behind, lines are dropped and counted; logging never blocks.
    fn stream_logs(&self, level: Level, json: bool) -> BoxStream<'static, Bytes>;

    /// Reloads the configuration files and applies the settings that can change at run time.
    /// Returns the keys and definitions that were not applied, each with the remedy or the reason.
    fn reload_config(&self) -> BoxFuture<'_, Result<BTreeMap<String, String>, OperationError>>;

    /// Posts a test message to `alerts.webhook`, and waits until the receiver has accepted it.
    fn test_alerts(&self) -> BoxFuture<'_, Result<(), OperationError>>;

    /// Returns the token used for requests that carry none.
    fn default_token(&self) -> Option<TokenSecret>;

    /// Sets or removes one of the agent's own tokens, identified by its API name.
    fn set_token<'a>(&'a self, name: &'a str, secret: Option<TokenSecret>)
    -> BoxFuture<'a, Result<(), OperationError>>;

    /// Joins the pool that the member at `address` is in.
    fn join_pool<'a>(&'a self, address: &'a str, wan: bool) -> BoxFuture<'a, Result<(), OperationError>>;

    /// Starts a graceful shutdown of this agent without waiting for it to finish.
    fn leave_pool(&self) -> BoxFuture<'_, Result<(), OperationError>>;

    /// Marks a failed member as left; with `prune` it is removed from the member list. If it is an enrolled host, its
    /// name is freed with the permissions of `caller`.
    fn force_leave<'a>(
        &'a self,
        node: &'a str,
        prune: bool,
        wan: bool,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<ForceLeaveOutcome, OperationError>>;
}

/// Parses a Consul log level name, case-insensitively.
pub fn parse_log_level(name: &str) -> Option<Level> {
    Some(match name.to_ascii_lowercase().as_str() {
        "trace" => Level::TRACE,
        "debug" => Level::DEBUG,
        "info" => Level::INFO,
        "warn" | "warning" => Level::WARN,
        "err" | "error" => Level::ERROR,
        _ => return None,
    })
}

/// An error from an agent or server operation. The message is the response body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// The request is invalid (400).
    #[error("{0}")]
    BadRequest(String),
    /// The target does not exist (404).
    #[error("{0}")]
    NotFound(String),
    /// No leader has responded, for this reason. The request has had no effect (500).
    #[error("{}", tribune_api::error::NO_CLUSTER_LEADER)]
    NoLeader(String),
    /// The operation failed or is not available on this agent (500).
    #[error("{0}")]
    Failed(String),
}

impl OperationError {
    /// Returns the error of a datacenter that has an external PKI, or no TLS.
    pub fn no_builtin_ca() -> Self {
        Self::BadRequest(format!(
            "this datacenter does not have the built-in CA of `tribune init`: to replace your own, see {}",
            manual_section("External PKI")
        ))
    }
}
