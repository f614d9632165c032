//! Every copy of a service, at a client agent or in another datacenter, converges to its token's view at the source.
//!
//! Each write gives its instance a new port, so a set of ports identifies the healthy instances and their versions.

pub(crate) mod equality;
mod lagging_source;
pub(crate) mod readers;

use serde_json::{Value, json};
use tribune_integration::{
    Federation, FederationSettings, Member, Request, Response, TestCluster, XDS_PORT, eventually, long_election_timeout,
};

use crate::LIMIT;

/// Sets up datacenters by invitation. Requests without a token use the global management token, and no reader can
/// converge by waiting for `token_ttl`.
pub(crate) fn start(members: Vec<Member>) -> Federation {
    let mut configuration = long_election_timeout();
    configuration["acl"] = json!({"token_ttl": "1h"});
    configuration["telemetry"] = json!({"prometheus_retention_time": "24h"});
    configuration["ports"] = json!({"xds": XDS_PORT});
    let settings = FederationSettings { configuration, ..FederationSettings::linked(members) };
    Federation::start_invited(settings).unwrap()
}

/// Creates a token with a policy of its own, and returns its secret once every server has it.
pub(crate) fn create_token(federation: &Federation, policy: &str, rules: &str) -> String {
    let token = federation.dc(0).node(0).token(policy, rules).unwrap();
    let own = get("/v1/acl/token/self", &token);
    for server in federation.dcs().iter().flat_map(TestCluster::server_addresses) {
        eventually("the token is replicated", LIMIT, || Ok(own.send(server)?.status == 200)).unwrap();
    }
    token
}

fn get(target: &str, token: &str) -> Request {
    Request::new("GET", target).header("X-Consul-Token", token)
}

pub(crate) fn put(target: &str, body: &Value) -> Request {
    Request::new("PUT", target).body(body.to_string())
}

/// Returns the registration of a service's only instance on a node.
pub(crate) fn register(node: &str, service: &str, port: u16) -> Request {
    let instance = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Port": port}});
    put("/v1/catalog/register", &instance)
}

/// Sends an idempotent request to the first running server until it succeeds.
pub(crate) fn send(cluster: &TestCluster, request: &Request) -> Response {
    let server = cluster.servers().find(|server| cluster.node(*server).running()).unwrap();
    cluster.send_until_ok(server, request).unwrap()
}
