//! What the API needs of the agent's process: configuration, members, logs, metrics, reload, join and leave.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::mpsc;
use tracing::Level;
use tribune_api::agent::{AgentMetrics, AgentSelf, AgentVersion, MemberBody};
use tribune_core::acl::TokenSecret;

/// Operations of the agent's process behind the API; the program implements them.
#[async_trait]
pub trait AgentOperations: Send + Sync + 'static {
    /// The body of `/v1/agent/self`.
    fn agent_self(&self) -> AgentSelf;

    /// The members of the LAN pool, or of the WAN pool.
    fn list_members(&self, wan: bool) -> Vec<MemberBody>;

    /// The CA that signs the HTTPS certificates of client agents; `None` if this node issues none.
    fn agent_ca(&self) -> Option<crate::AgentCaWatch> {
        None
    }

    /// The body of `/v1/agent/version`.
    fn version(&self) -> AgentVersion;

    /// The body of `/v1/agent/host`: facts about the machine.
    fn machine_info(&self) -> BTreeMap<String, Value>;

    /// The metrics of the last whole interval.
    fn metrics(&self) -> AgentMetrics;

    /// The metrics in Prometheus' text format; `None` when that is switched off.
    fn prometheus_metrics(&self) -> Option<String>;

    /// Log lines of this level and worse from now on, each ending in a line feed, until the receiver is dropped. Those
    /// that it does not take in time are dropped and counted, never waited for.
    fn stream_logs(&self, level: Level, json: bool) -> mpsc::Receiver<Bytes>;

    /// Reads the configuration files again and applies what can change at run time.
    async fn reload_config(&self) -> Result<(), OperationError>;

    /// The token of requests that came without one.
    fn default_token(&self) -> Option<TokenSecret>;

    /// Sets one of the tokens that the agent uses itself, by its name in the API, or removes it.
    async fn set_token(&self, name: &str, secret: Option<TokenSecret>) -> Result<(), OperationError>;

    /// Joins the pool that the member at `address` is in.
    async fn join_pool(&self, address: &str, wan: bool) -> Result<(), OperationError>;

    /// Starts the graceful shutdown of this agent, and does not wait for its end.
    async fn leave_pool(&self) -> Result<(), OperationError>;

    /// Marks a failed member as left; with `prune` it is removed from the member list.
    async fn force_leave(&self, node: &str, prune: bool, wan: bool) -> Result<(), OperationError>;
}

/// A log level by Consul's name for it, in any letter case.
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

/// Why an operation of the agent or server was not executed. The text is the body of the response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// The request is invalid (400).
    #[error("{0}")]
    BadRequest(String),
    /// Its subject does not exist (404).
    #[error("{0}")]
    NotFound(String),
    /// It failed, or is not possible on this agent (500).
    #[error("{0}")]
    Failed(String),
}
