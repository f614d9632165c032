//! Operator endpoints: the Raft configuration, autopilot and the gossip keyring.

use http::Method;

pub use tribune_api::history::StatusSinceBody;
pub use tribune_api::operator::{
    AclReplicationBody, AutopilotConfiguration, AutopilotRole, AutopilotServer, AutopilotState, CatalogUsage,
    CatalogUsageBody, GossipKeyStage, KeyringPool, RaftConfigurationBody, RaftServerBody,
};
pub use tribune_api::servers::{ServerBody, ServersBody};

use tribune_api::headers::SKIPPED_DATACENTERS;
use tribune_api::operator::KeyringRequest;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the servers in a datacenter's Raft configuration.
pub fn raft_configuration() -> ApiQuery<RaftConfigurationBody> {
    ApiQuery::new(ApiRequest::get(&["operator", "raft", "configuration"]))
}

/// Reads the autopilot configuration.
pub fn autopilot_configuration() -> ApiQuery<AutopilotConfiguration> {
    ApiQuery::new(ApiRequest::get(&["operator", "autopilot", "configuration"]))
}

/// Reads autopilot's view of server health.
pub fn autopilot_state() -> ApiQuery<AutopilotState> {
    ApiQuery::new(ApiRequest::get(&["operator", "autopilot", "state"]))
}

/// Lists the servers whose nodes the token may read, as gossip reports them.
pub fn servers() -> ApiQuery<ServersBody> {
    ApiQuery::new(ApiRequest::get(&["tribune", "servers"]))
}

/// Counts the nodes, services and instances of a datacenter.
pub fn usage() -> ApiQuery<CatalogUsageBody> {
    ApiQuery::new(ApiRequest::get(&["operator", "usage"]))
}

/// Lists the time of the last status change for each non-passing check, as recorded by the responding server.
pub fn status_since() -> ApiQuery<Vec<StatusSinceBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "since"]))
}

/// Reads the status of ACL replication from the primary datacenter.
pub fn acl_replication() -> ApiQuery<AclReplicationBody> {
    ApiQuery::new(ApiRequest::get(&["acl", "replication"]))
}

/// Lists the gossip keys of all pools, or only of the local datacenter's pool.
pub fn keyring(relay_factor: u8, local_only: bool) -> ApiQuery<Vec<KeyringPool>> {
    let request = with_relay_factor(ApiRequest::get(&["operator", "keyring"]), relay_factor);
    ApiQuery::new(request.with_optional("local-only", local_only.then_some("true")))
}

/// Identifies a Raft server by ID or address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerSelector<'a> {
    /// The server's stable ID.
    Id(&'a str),
    /// `ip:port`.
    Address(&'a str),
}

/// A change of the gossip keyring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyringChange {
    /// Adds the key: packets can be decrypted with it.
    Install,
    /// Makes the key primary: packets are encrypted with it.
    Use,
    /// Removes the key.
    Remove,
}

impl Client {
    /// Removes a server from the Raft configuration of this or another datacenter.
    pub async fn remove_peer(&self, peer: PeerSelector<'_>, datacenter: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::new(Method::DELETE, &["operator", "raft", "peer"]);
        let request = match peer {
            PeerSelector::Id(id) => request.with_parameter("id", id),
            PeerSelector::Address(address) => request.with_parameter("address", address),
        };
        self.send_change(&request.in_datacenter(datacenter)).await
    }

    /// Transfers leadership to the server `id`, or to any server if `None`.
    pub async fn transfer_leader(&self, id: Option<&str>, datacenter: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::new(Method::POST, &["operator", "raft", "transfer-leader"]);
        self.send_change(&request.with_optional("id", id).in_datacenter(datacenter)).await
    }

    /// Updates the autopilot configuration. Returns `false` if it has changed since it was read.
    pub async fn set_autopilot(
        &self,
        config: &AutopilotConfiguration,
        datacenter: Option<&str>,
    ) -> Result<bool, Error> {
        let request = ApiRequest::put(&["operator", "autopilot", "configuration"]);
        let request = request.with_parameter("cas", config.modify_index.to_string()).with_json(config)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Changes the gossip keyring on all members of this or another datacenter. The key is given in base64. Returns the
    /// datacenters that the change did not cover.
    pub async fn change_keyring(
        &self,
        change: KeyringChange,
        key: &str,
        relay_factor: u8,
        datacenter: Option<&str>,
    ) -> Result<Vec<String>, Error> {
        let method = match change {
            KeyringChange::Install => Method::POST,
            KeyringChange::Use => Method::PUT,
            KeyringChange::Remove => Method::DELETE,
        };
        let request =
            ApiRequest::new(method, &["operator", "keyring"]).with_json(&KeyringRequest { key: key.to_owned() })?;
        let response =
            self.send_with_retries(&with_relay_factor(request, relay_factor).in_datacenter(datacenter)).await?;
        let skipped = response.headers.get(SKIPPED_DATACENTERS).and_then(|names| names.to_str().ok());
        Ok(skipped.into_iter().flat_map(|names| names.split(',')).map(str::to_owned).collect())
    }
}

fn with_relay_factor(request: ApiRequest, relay_factor: u8) -> ApiRequest {
    request.with_optional("relay-factor", (relay_factor > 0).then(|| relay_factor.to_string()))
}
