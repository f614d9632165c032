//! Services, checks and state of a single agent: `/v1/agent/…`. These queries have no index, and only the query for a
//! single service can be watched.
//!
//! Registrations belong to the agent that receives them, so a client that registers services should be configured with
//! only its local agent.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use serde_json::{Value, json};
use tribune_api::headers::{MEMBER_ALIVE, REGISTERED_NODE};
use tribune_core::NAME_LOOKUP_TIMEOUT;

pub use tribune_api::agent::{
    AgentCheckDefinition, AgentFacts, AgentMetrics, AgentSelf, ForceLeaveOutcome, MemberBody, ServiceDefinition,
};
pub use tribune_api::catalog::{NodeService, TaggedAddress, WeightsBody};
pub use tribune_api::health::HealthCheck;
pub use tribune_core::HealthStatus;

use crate::api_query::ApiQuery;
use crate::api_query_response::ResponseSource;
use crate::client::{Client, decode_response};
use crate::error::Error;
use crate::request::ApiRequest;

/// The response to a reload that has not applied every change.
#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReloadResponse {
    not_applied: BTreeMap<String, String>,
}

/// Reads the agent's configuration, member entry and statistics.
pub fn info() -> ApiQuery<AgentSelf> {
    ApiQuery::new(ApiRequest::get(&["agent", "self"]))
}

/// Lists the members of the agent's datacenter or, with [`ApiQuery::wan`], the servers of all datacenters.
pub fn members() -> ApiQuery<Vec<MemberBody>> {
    ApiQuery::new(ApiRequest::get(&["agent", "members"]))
}

/// Reads the agent's metrics for the last complete interval.
pub fn metrics() -> ApiQuery<AgentMetrics> {
    ApiQuery::new(ApiRequest::get(&["agent", "metrics"]))
}

/// Reads information about the agent's host.
pub fn host() -> ApiQuery<BTreeMap<String, Value>> {
    ApiQuery::new(ApiRequest::get(&["agent", "host"]))
}

/// Lists the services registered with the agent, keyed by ID.
pub fn services() -> ApiQuery<BTreeMap<String, NodeService>> {
    ApiQuery::new(ApiRequest::get(&["agent", "services"]))
}

/// Reads a service registered with the agent by ID. This is the only query in this module that can be watched.
pub fn service(service_id: &str) -> ApiQuery<NodeService> {
    ApiQuery::new(ApiRequest::get(&["agent", "service", service_id]))
}

/// Lists the checks registered with the agent, keyed by ID.
pub fn checks() -> ApiQuery<BTreeMap<String, HealthCheck>> {
    ApiQuery::new(ApiRequest::get(&["agent", "checks"]))
}

/// The purpose of one of an agent's own tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentTokenKind {
    /// Requests and registrations without a token.
    Default,
    /// Internal operations, such as updating the agent's catalog entry.
    Agent,
    /// Access to this agent while no server can be reached.
    Recovery,
    /// ACL replication from the primary datacenter.
    Replication,
    /// Services and checks from configuration files.
    ConfigFileServiceRegistration,
    /// DNS.
    Dns,
}

impl AgentTokenKind {
    /// Returns the name used in the path, and the legacy name for old Consul versions.
    fn path_names(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Default => ("default", None),
            Self::Agent => ("agent", None),
            Self::Recovery => ("agent_recovery", Some("agent_master")),
            Self::Replication => ("replication", None),
            Self::ConfigFileServiceRegistration => ("config_file_service_registration", None),
            Self::Dns => ("dns", None),
        }
    }
}

impl Client {
    /// Sets one of the agent's tokens. An empty secret clears it.
    pub async fn set_agent_token(&self, kind: AgentTokenKind, secret: &str) -> Result<(), Error> {
        let (name, older_name) = kind.path_names();
        let set = async |name: &str| {
            let request = ApiRequest::put(&["agent", "token", name]).with_json(&json!({ "Token": secret }))?;
            self.send_change(&request).await
        };
        match (set(name).await, older_name) {
            (Err(Error::Refused { status: 404, .. }), Some(older_name)) => set(older_name).await,
            (result, _) => result,
        }
    }

    /// Registers a service with the agent, or updates the registration with the same ID.
    ///
    /// ```no_run
    /// # async fn run(client: tribune_client::Client) -> Result<(), tribune_client::Error> {
    /// use tribune_client::agent::ServiceDefinition;
    ///
    /// let web = ServiceDefinition { name: "web".into(), port: 8080, ..ServiceDefinition::default() };
    /// client.register_service(&web).await
    /// # }
    /// ```
    pub async fn register_service(&self, service: &ServiceDefinition) -> Result<(), Error> {
        self.register_service_and_get_node(service).await.map(drop)
    }

    /// Like [`Self::register_service`], and returns the name of the agent's node. Consul and version 0.1 do not send it.
    pub async fn register_service_and_get_node(&self, service: &ServiceDefinition) -> Result<Option<String>, Error> {
        let request = ApiRequest::put(&["agent", "service", "register"]).with_json(service)?;
        let response = self.send_with_retries(&request).await?;
        Ok(response.headers.get(REGISTERED_NODE).map(|node| String::from_utf8_lossy(node.as_bytes()).into_owned()))
    }

    /// Removes a service and its checks from the agent.
    pub async fn deregister_service(&self, service_id: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["agent", "service", "deregister", service_id])).await
    }

    /// Registers a check with the agent, or updates the check with the same ID.
    pub async fn register_check(&self, check: &AgentCheckDefinition) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["agent", "check", "register"]).with_json(check)?).await
    }

    /// Removes a check from the agent.
    pub async fn deregister_check(&self, check_id: &str) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["agent", "check", "deregister", check_id])).await
    }

    /// Renews a TTL check with a status and a human-readable note.
    pub async fn update_ttl_check(&self, check_id: &str, status: HealthStatus, note: &str) -> Result<(), Error> {
        let verb = match status {
            HealthStatus::Passing => "pass",
            HealthStatus::Warning => "warn",
            HealthStatus::Critical => "fail",
        };
        self.send_change(&ApiRequest::put(&["agent", "check", verb, check_id]).with_parameter("note", note)).await
    }

    /// Puts the agent's node into maintenance mode with a reason, which may be empty. `None` ends maintenance.
    pub async fn set_node_maintenance(&self, reason: Option<&str>) -> Result<(), Error> {
        self.send_change(&with_maintenance(ApiRequest::put(&["agent", "maintenance"]), reason)).await
    }

    /// Puts a service into maintenance mode with a reason, which may be empty. `None` ends maintenance.
    pub async fn set_service_maintenance(&self, service_id: &str, reason: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::put(&["agent", "service", "maintenance", service_id]);
        self.send_change(&with_maintenance(request, reason)).await
    }

    /// Has the agent post a test message to its `alerts.webhook`. Fails unless the receiver accepts it.
    pub async fn test_alerts(&self) -> Result<(), Error> {
        let mut request = ApiRequest::put(&["tribune", "alerts", "test"]);
        // The agent looks up the receiver's name, and waits for its response.
        request.extra_timeout = NAME_LOOKUP_TIMEOUT + Duration::from_secs(5);
        self.send_with_retries(&request).await.map(drop)
    }

    /// Reloads the agent's configuration files. Returns the keys and definitions that were not applied, each with the
    /// remedy or the reason.
    pub async fn reload_agent(&self) -> Result<BTreeMap<String, String>, Error> {
        let reply = self.send_with_retries(&ApiRequest::put(&["agent", "reload"])).await?;
        if reply.body.is_empty() {
            return Ok(BTreeMap::new());
        }
        Ok(decode_response::<ReloadResponse>(&reply, ResponseSource::Agent)?.value.not_applied)
    }

    /// Makes the agent leave its datacenter and shut down.
    pub async fn leave_datacenter(&self) -> Result<(), Error> {
        self.send_change(&ApiRequest::put(&["agent", "leave"])).await
    }

    /// Joins the agent to the gossip pool of the member at `address`: the WAN pool if `wan` is set.
    pub async fn join_pool(&self, address: &str, wan: bool) -> Result<(), Error> {
        let request = ApiRequest::put(&["agent", "join", address]);
        self.send_change(&request.with_optional("wan", wan.then_some("1"))).await
    }

    /// Marks a failed member as left. With `prune`, also removes it from the member list.
    pub async fn force_leave(&self, node: &str, prune: bool, wan: bool) -> Result<ForceLeaveOutcome, Error> {
        let request = ApiRequest::put(&["agent", "force-leave", node]);
        let request = request.with_optional("prune", prune.then_some("1"));
        let response = self.send_with_retries(&request.with_optional("wan", wan.then_some("1"))).await?;
        let is_alive = response.headers.contains_key(MEMBER_ALIVE);
        Ok(if is_alive { ForceLeaveOutcome::StillAlive } else { ForceLeaveOutcome::Left })
    }

    /// Streams the agent's new log output in chunks until the connection closes. `level` is the minimum level: `trace`,
    /// `debug`, `info`, `warn` or `error`.
    pub async fn stream_log(
        &self,
        level: &str,
        json: bool,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let request = ApiRequest::get(&["agent", "monitor"]).with_parameter("loglevel", level);
        self.open_stream(&request.with_optional("logjson", json.then_some("true"))).await
    }
}

fn with_maintenance(request: ApiRequest, reason: Option<&str>) -> ApiRequest {
    request.with_parameter("enable", reason.is_some().to_string()).with_parameter("reason", reason.unwrap_or_default())
}
