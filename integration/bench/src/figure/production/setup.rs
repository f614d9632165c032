//! Starts the datacenters of the production shape: Tribune by invitation, Consul with the equivalent configuration.

use anyhow::Result;
use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Request, eventually, merge_json};

use crate::access::{self, MANAGEMENT};
use crate::figure::{block_on, wan};
use crate::server::{Program, START_LIMIT};
use crate::wire::{Connection, TOKEN};

/// The datacenter of the client agent, which is the primary.
pub(crate) const LOCAL: &str = "dc1";
/// Consul's gossip key. Tribune generates its own.
const GOSSIP_KEY: &str = "dHJpYnVuZS1iZW5jaC1nb3NzaXAta2V5LTAwMDAwMDE=";

/// Starts three servers and a client agent, and a second datacenter of one server. Blocks until both accept [`TOKEN`].
pub(super) fn start(program: &Program) -> Result<Federation> {
    start_with(FederationSettings {
        program: program.under_test(),
        members: vec![Member::new(LOCAL, 3, 1), Member::new(wan::DATACENTER, 1, 0)],
        // The default of both binaries, which the harness would shorten. The harness also raises the connection limits
        // far above the number of clients.
        configuration: json!({"performance": {"raft_multiplier": 5}}),
        linked: false,
    })
}

/// Like `start`, for any two datacenters of which only the first, [`LOCAL`], has client agents.
pub(crate) fn start_with(settings: FederationSettings) -> Result<Federation> {
    let federation = if settings.program.is_consul() { start_consul(settings)? } else { start_tribune(&settings)? };
    federation.wait_joined()?;

    let remote = federation.dc(1);
    let nodes = Request::new("GET", "/v1/catalog/nodes").header("X-Consul-Token", TOKEN);
    eventually("the token and its policy are replicated", START_LIMIT, || {
        let response = nodes.send(remote.http(0))?;
        Ok(response.status == 200 && response.text().contains(&remote.name(0)))
    })?;
    Ok(federation)
}

/// DNS queries use the token that the agent's host received when it joined.
fn start_tribune(settings: &FederationSettings) -> Result<Federation> {
    let federation = Federation::invite(settings)?;
    create_token(&federation, &federation.dc(0).management_token()?)?;
    Ok(federation)
}

/// The harness adds mutual TLS. DNS queries use [`TOKEN`].
fn start_consul(mut settings: FederationSettings) -> Result<Federation> {
    // The servers need a default token, because the harness sends none.
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT, "replication": MANAGEMENT});
    let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens});
    merge_json(&mut settings.configuration, &json!({"primary_datacenter": LOCAL, "encrypt": GOSSIP_KEY, "acl": acl}));
    // A server that has joined itself would not try the other datacenter again.
    settings.members[0].joins = Some(Vec::new());
    settings.members[1].joins = Some(vec![0]);
    let mut federation = Federation::launch(settings)?;

    // A client agent would cache that its token does not exist yet.
    for client in federation.dc(0).clients() {
        federation.dc_mut(0).kill(client)?;
    }
    create_token(&federation, MANAGEMENT)?;
    for client in federation.dc(0).clients() {
        let agent = federation.dc_mut(0).node_mut(client);
        agent.configure(&json!({"acl": {"tokens": {"default": TOKEN}}}))?;
        agent.relaunch()?;
    }

    federation.dc_mut(0).wait_formed()?;
    federation.dc_mut(1).wait_formed()?;
    Ok(federation)
}

fn create_token(federation: &Federation, management: &str) -> Result<()> {
    let primary = federation.dc(0);
    let mut connection = block_on(Connection::open(primary.http(primary.wait_leader()?)))?;
    block_on(access::set_up(&mut connection, management))
}
