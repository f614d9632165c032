//! What the files of a release contain: one record of every kind that a server stores. `alerts` and `shared_keys` add
//! those that need a webhook or another datacenter.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, READ_ALL};

/// The address of a service in another datacenter.
pub(super) const REMOTE_ADDRESS: &str = "10.2.0.1";

/// Reads of the replicated state. They leave out the server's own node, whose address differs in each test.
pub(super) const STATE_READS: [&str; 15] = [
    "/v1/health/service/db",
    "/v1/kv/stored/?recurse",
    "/v1/session/list",
    "/v1/query",
    "/v1/acl/policies",
    "/v1/acl/roles",
    "/v1/acl/tokens?servicename=db",
    "/v1/acl/auth-methods",
    "/v1/acl/binding-rules",
    "/v1/config/sameness-group",
    "/v1/config/exported-services",
    "/v1/config/service-traffic",
    "/v1/operator/autopilot/configuration",
    "/v1/health/service/external",
    "/v1/tribune/kv-replication",
];

/// A sample of those reads. The state in a backup has the format of a snapshot, which is compared in full.
pub(super) const BACKUP_READS: [&str; 4] =
    ["/v1/health/service/db", "/v1/query", "/v1/acl/roles", "/v1/tribune/kv-replication"];

/// Reads of the enrolled hosts, which include the server with its address.
pub(super) const HOST_READS: [&str; 1] = ["/v1/tribune/hosts"];

/// Reads of what a server stores outside the replicated state.
pub(super) const NODE_READS: [&str; 3] = ["/v1/agent/services", "/v1/agent/checks", "/v1/tribune/history?kind=session"];

/// Writes one record of every kind, with this name.
pub(super) fn write(agent: &Agent, name: &str) -> Result<()> {
    write_catalog(agent, name)?;
    write_keys(agent, name)?;
    write_acls(agent, name)?;

    let peers = json!([{"Peer": "dc2"}]);
    let exports = json!([{"Name": name, "Consumers": peers}]);
    agent.ok("PUT", "/v1/config", &json!({"Kind": "sameness-group", "Name": name, "Members": peers}))?;
    agent.ok("PUT", "/v1/config", &json!({"Kind": "exported-services", "Name": "default", "Services": exports}))?;
    let shares = json!([{"Tag": "blue", "Share": 90}, {"Tag": "green", "Share": 0}]);
    agent.ok("PUT", "/v1/config", &json!({"Kind": "service-traffic", "Name": name, "Shares": shares}))?;
    agent.create_query(name, &json!({"Datacenters": ["dc2"]}))?;
    agent.run(&format!("operator autopilot set-config -max-trailing-logs={}", 1000 + name.len())).map(drop)
}

fn write_catalog(agent: &Agent, name: &str) -> Result<()> {
    let node = json!({
        "Node": name, "Address": "10.1.0.1", "TaggedAddresses": {"wan": "192.0.2.1"}, "NodeMeta": {"rack": "a"},
        "Service": {
            "Service": "db", "Address": "10.1.0.2", "Port": 5432, "Tags": ["primary"], "Meta": {"version": "15"},
            "Weights": {"Passing": 10, "Warning": 2},
        },
        "Check": {"CheckID": "ping", "Name": "Ping", "ServiceID": "db", "Status": "warning", "Output": "slow"},
    });
    agent.ok("PUT", "/v1/catalog/register", &node)?;
    agent.ok("PUT", "/v1/catalog/register", &json!({"Node": "removed", "Address": "10.1.0.3"}))?;
    agent.ok("PUT", "/v1/catalog/deregister", &json!({"Node": "removed"}))?;

    let external = json!({
        "Node": format!("external-{name}"), "Address": "10.1.0.5", "NodeMeta": {"external-node": "true"},
        "Service": {"Service": "external", "Meta": {"tribune-priority": "2"}, "Locality": {"Zone": "a"}},
        "Check": {
            "Name": "Port", "ServiceID": "external", "Status": "passing",
            "Definition": {"TCP": "10.1.0.5:443", "TCPUseTLS": true, "Interval": "10s", "Timeout": "2s"},
        },
    });
    agent.ok("PUT", "/v1/catalog/register", &external)?;

    // A healthy status would be discarded when the directory is read after another boot.
    let local = json!({"Name": name, "Port": 80, "Tags": ["v1"], "Check": {"TTL": "876000h", "Status": "critical"}});
    agent.ok("PUT", "/v1/agent/service/register", &local).map(drop)
}

fn write_keys(agent: &Agent, name: &str) -> Result<()> {
    let session = json!({"Name": name, "Node": name, "NodeChecks": [], "LockDelay": "5s"});
    let session = agent.ok("PUT", "/v1/session/create", &session)?.json()?;
    let session = session["ID"].as_str().context("no session ID")?;
    agent.ok("PUT", &format!("/v1/kv/stored/{name}/lock?flags=42&acquire={session}"), &json!(name))?;

    let set = |key: &str| json!({"KV": {"Verb": "set", "Key": format!("stored/{name}/{key}"), "Value": "AP8="}});
    agent.ok("PUT", "/v1/txn", &json!([set("binary"), set("removed")]))?;
    agent.ok("DELETE", &format!("/v1/kv/stored/{name}/removed"), &Value::Null).map(drop)
}

fn write_acls(agent: &Agent, name: &str) -> Result<()> {
    let public_key = include_str!("../../../../crates/cluster/tribune-auth/testdata/rsa_public_key.pem");
    let identities = json!([{"ServiceName": "db"}]);
    for (kind, body) in [
        ("policy", json!({"Name": name, "Rules": READ_ALL, "Datacenters": ["dc1"]})),
        ("role", json!({"Name": name, "Policies": [{"Name": name}]})),
        ("token", json!({"Description": name, "Roles": [{"Name": name}], "ServiceIdentities": identities})),
        ("auth-method", json!({"Name": name, "Type": "jwt", "Config": {"JWTValidationPubKeys": [public_key]}})),
        ("binding-rule", json!({"AuthMethod": name, "BindType": "role", "BindName": name})),
    ] {
        agent.ok("PUT", &format!("/v1/acl/{kind}"), &body)?;
    }
    Ok(())
}
